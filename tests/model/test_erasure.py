"""Erasure empties the matching records and leaves all others unchanged."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ayder.model import erasure
from ayder.model.erasure import ERASED_HEADER, Erasure, Mask
from ayder.model.owners import digest_of
from ayder.model.records import Record, partition_uid
from ayder.model.runs import Run, decode_headers, encode_headers, encode_records, encode_values
from tests.support.drawn import drawn

UID = partition_uid(1, 2)
SALTS = (b"s" * 16, b"t" * 16)

keys = st.sampled_from([b"", b"a", b"b", b"c"])
records = st.builds(Record, st.binary(max_size=4), keys, st.sampled_from([(), (("h", b"v"),)]), st.none() | st.integers(0, 2**40))
erasures = st.builds(
    lambda salt, names, end, uid: Erasure(9, 0, salt, tuple(digest_of(salt, name) for name in names), {uid: end}),
    st.sampled_from(SALTS), st.lists(st.sampled_from([b"a", b"b"]), max_size=2), st.integers(0, 12),
    st.sampled_from([UID, UID, UID, UID + 1]),
)  # fmt: skip


def shown(data: bytes) -> list[tuple[bytes, bytes, list[tuple[str, bytes]], int | None]]:
    run = Run(data)
    run.verify()
    times = run.timestamps(0, run.count) or [-1] * run.count
    columns = zip(run.values(0, run.count), run.keys(0, run.count), run.headers(0, run.count), times, strict=True)
    return [(value, key, decode_headers(headers), None if at == -1 else at) for value, key, headers, at in columns]


def check(given_records: list[Record], base: int, several: list[Erasure]) -> None:
    data = encode_records(1, 2, given_records, retry_identity=b"d" * 16 + b"once")
    expected = []
    for offset, record in enumerate(given_records, base):
        is_erased = bool(record.key) and any(
            digest_of(one.salt, record.key) in one.digests and offset < one.ends.get(UID, 0) for one in several
        )
        headers = decode_headers(encode_headers(record.headers))
        own = (record.value, record.key, headers, record.timestamp_ms)
        expected.append((b"", b"", [(ERASED_HEADER, b"")], record.timestamp_ms) if is_erased else own)
    mask = Mask(several)
    found = mask.applied(UID, base, data)
    assert shown(found) == expected
    assert (found is data) == (expected == shown(data)), "a run that has nothing of it stays the same object"
    assert mask.applied(UID, base, found) is found, "once is enough"


@pytest.mark.slow
@drawn(200)
@given(st.lists(records, min_size=1, max_size=6), st.integers(0, 9), st.lists(erasures, max_size=3))
def test_exactly_the_matching_records_are_emptied(given_records: list[Record], base: int, several: list[Erasure]) -> None:
    check(given_records, base, several)


def test_a_mask_that_ignores_the_end_offset_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(erasure._Extent, "has", lambda self, uid, _offset, _scope: uid in self.key_ends)
    later = [Record(b"v", b"a"), Record(b"w", b"a")]
    with pytest.raises(AssertionError):
        check(later, 0, [Erasure(9, 0, SALTS[0], (digest_of(SALTS[0], b"a"),), {UID: 1})])


def test_nothing_of_the_key_or_value_is_left_in_the_bytes() -> None:
    data = encode_records(1, 2, [Record(b"in elm street", b"customer")], retry_identity=b"d" * 16 + b"customer-once")
    left = Mask([Erasure(9, 0, SALTS[0], (digest_of(SALTS[0], b"customer"),), {UID: 1})]).applied(UID, 0, data)
    assert b"customer" not in left and b"elm" not in left and b"d" * 16 not in left


def test_runs_without_keys_are_not_scanned() -> None:
    data = encode_values(1, 2, [b"a", b"b"])
    assert Mask([Erasure(9, 0, SALTS[0], (digest_of(SALTS[0], b"a"),), {UID: 9})]).applied(UID, 0, data) is data
