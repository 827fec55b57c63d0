"""Runs round-trip through every accessor, corruption is always detected, and the version 1 encoding is stable."""

import struct
from itertools import accumulate
from pathlib import Path

import crc32c
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ayder.model.erasure import emptied
from ayder.model.errors import CorruptLog
from ayder.model.records import Record
from ayder.model.runs import (
    HEADERS,
    KEYS,
    RUN_HEADER_BYTES,
    TIMESTAMPS,
    Run,
    decode_headers,
    encode_fields,
    encode_headers,
    encode_one,
    encode_records,
    encode_run,
    encode_values,
    has_retry_identity,
    merge_runs,
)
from tests.support.drawn import drawn

GOLDEN = Path(__file__).parent / "golden"

values = st.lists(st.binary(max_size=12), min_size=1, max_size=20)
header_lists = st.lists(st.tuples(st.text(min_size=1, max_size=6), st.binary(max_size=6)), max_size=3).map(tuple)
record_lists = st.lists(
    st.builds(
        Record,
        value=st.binary(max_size=12),
        key=st.binary(max_size=6),
        headers=header_lists,
        timestamp_ms=st.none() | st.integers(0, 2**53),
    ),
    min_size=1,
    max_size=20,
)
lines_of_one_body = values.map(lambda found: [line.replace(b"\n", b" ") for line in found])
retry_identities = st.just(b"") | st.binary(min_size=17, max_size=40)


def gapped(lines: list[bytes]) -> bytes:
    """Encode lines as one run that keeps the LFs between them."""
    ends = [end + i for i, end in enumerate(accumulate(map(len, lines)))]
    return encode_run(3, 2, len(lines), struct.pack(f"<{len(ends)}I", *ends), b"\n".join(lines), gap=1)


@pytest.mark.slow
@drawn(60)
@given(record_lists, retry_identities | st.just(bytes(256)))
def test_all_encoders_produce_the_same_bytes(given_records: list[Record], retry_identity: bytes) -> None:
    rows = [(one.value, one.key, encode_headers(one.headers)) for one in given_records]
    records = [Record(*row) for row in rows]
    assert encode_fields(3, 2, [field for row in rows for field in row]) == encode_records(3, 2, records)
    single = encode_one(3, 2, *rows[0], retry_identity)
    assert single == encode_records(3, 2, records[:1], retry_identity=retry_identity)
    assert has_retry_identity(single) == bool(retry_identity)


def assert_holds(run: Run, records: list[Record]) -> None:
    """Check that every accessor of the run agrees with the list of records, for every slice."""
    run.verify()
    assert run.count == len(records)
    assert run.record_bytes == sum(len(r.value) + len(r.key) for r in records)
    assert [run.value(i) for i in range(run.count)] == [r.value for r in records]
    for i in range(run.count + 1):
        assert run.bytes_until(i) == sum(len(r.value) + len(r.key) for r in records[:i])
    for first in range(run.count):
        for last in range(first + 1, run.count + 1):
            part = records[first:last]
            assert run.values(first, last) == [r.value for r in part]
            assert run.keys(first, last) == [r.key for r in part]
            assert [tuple(decode_headers(blob)) for blob in run.headers(first, last)] == [r.headers for r in part]
            assert_columns_hold(run, first, last, part)


def assert_columns_hold(run: Run, first: int, last: int, part: list[Record]) -> None:
    ends, blob, start = run.value_columns(first, last)
    assert cut(ends, blob, start, run.gap) == [r.value for r in part]
    if run.flags & KEYS:
        assert cut(*run.blob_columns(KEYS, first, last), 0) == [r.key for r in part]
    if run.flags & HEADERS:
        assert cut(*run.blob_columns(HEADERS, first, last), 0) == run.headers(first, last)
    stamps = [-1 if r.timestamp_ms is None else r.timestamp_ms for r in part]
    assert (run.timestamps(first, last) or [-1] * len(part)) == stamps
    assert list(run.timestamp_column(first, last).cast("q") if run.flags & TIMESTAMPS else stamps) == stamps


def cut(ends: memoryview, blob: memoryview, start: int, gap: int) -> list[bytes]:
    """Read a column as the docstring of ``http/encoding/pages.py`` tells clients to."""
    found, at = [], 0
    for end in ends.cast("I"):
        found.append(bytes(blob[at : end - start]))
        at = end - start + gap
    return found


@pytest.mark.slow
@drawn(60)
@given(values, retry_identities)
def test_bare_values(given_values: list[bytes], retry_identity: bytes) -> None:
    run = Run(encode_values(3, 2, given_values, retry_identity=retry_identity))
    assert (run.uid, run.flags, run.gap, run.retry_identity) == (3 << 16 | 2, 0, 0, retry_identity)
    assert_holds(run, [Record(value) for value in given_values])


@pytest.mark.slow
@drawn(80)
@given(record_lists, retry_identities)
def test_records_with_keys_headers_and_timestamps(records: list[Record], retry_identity: bytes) -> None:
    run = Run(encode_records(3, 2, records, retry_identity=retry_identity))
    assert run.retry_identity == retry_identity
    assert bool(run.flags & KEYS) == any(r.key for r in records)
    assert bool(run.flags & HEADERS) == any(r.headers for r in records)
    assert bool(run.flags & TIMESTAMPS) == any(r.timestamp_ms is not None for r in records)
    assert_holds(run, records)


@drawn(60)
@given(lines_of_one_body)
def test_values_that_kept_their_line_feeds(lines: list[bytes]) -> None:
    assert_holds(Run(gapped(lines)), [Record(line) for line in lines])


def test_long_values_that_kept_their_line_feeds() -> None:
    lines = [b"a" * 1000, b"", b"b", b"c" * 2000]
    assert_holds(Run(gapped(lines)), [Record(line) for line in lines])


@pytest.mark.slow
@drawn(40)
@given(st.lists(st.tuples(lines_of_one_body, st.booleans(), st.integers(0, 2**42)), min_size=1, max_size=4))
def test_merging_keeps_values_and_times(parts: list[tuple[list[bytes], bool, int]]) -> None:
    runs = [(Run(gapped(lines) if kept else encode_values(3, 2, lines)), time_ms) for lines, kept, time_ms in parts]
    merged = Run(merge_runs(runs))
    assert merged.uid == 3 << 16 | 2
    assert_holds(merged, [Record(line, timestamp_ms=time_ms) for lines, _, time_ms in parts for line in lines])


SAMPLE = [
    Record(b"alpha", b"k1", (("h", b"v"), ("h2", b"\xff")), 1_700_000_000_123),
    Record(b"", b"", (), None),
    Record("ü\n".encode(), b"\x00", (("ä", b""),), 0),
]


@pytest.mark.parametrize(
    "data", [encode_records(7, 1023, SAMPLE, retry_identity=b"d" * 16 + b"key"), gapped([b"a", b"", b"ccc"])]
)
def test_every_truncation_and_bit_flip_is_detected(data: bytes) -> None:
    for length in range(len(data)):
        with pytest.raises(CorruptLog):
            Run(data[:length]).verify()
    for bit in range(8 * len(data)):
        damaged = bytearray(data)
        damaged[bit // 8] ^= 1 << bit % 8
        with pytest.raises(CorruptLog):
            Run(bytes(damaged)).verify()
    with pytest.raises(CorruptLog):
        Run(data + b"\0").verify()


BEFORE_ERASURE = [Record(b"home", b"ann"), Record(b"shop", b"bob"), Record(b"checkout", b"ann", timestamp_ms=5)]
GOLDEN_RUNS = {
    "run-values.bin": encode_values(1, 0, [b"a", b"", b"\x00\xff", b"longer"]),
    "run-lines.bin": gapped([b"one", b"", b"three"]),
    "run-producer.bin": encode_values(1, 3, [b"x"], retry_identity=bytes(range(16)) + b"retry-1"),
    "run-records.bin": encode_records(7, 1023, SAMPLE, retry_identity=b"d" * 16 + b"key"),
    "run-erased.bin": emptied(Run(encode_records(7, 1, BEFORE_ERASURE, retry_identity=b"d" * 16 + b"key")), {0, 2}),
    "run-erased-without-keys.bin": emptied(Run(encode_records(7, 1, BEFORE_ERASURE[:1])), {0}),
}


@pytest.mark.parametrize("name", GOLDEN_RUNS)
def test_version_1_matches_the_golden_files(name: str) -> None:
    """Released versions have written these bytes to disk, so a new layout needs a new version number."""
    stored = (GOLDEN / name).read_bytes()
    assert GOLDEN_RUNS[name] == stored
    Run(stored).verify()


def test_golden_records_read_back() -> None:
    assert_holds(Run((GOLDEN / "run-records.bin").read_bytes()), SAMPLE)
    assert Run((GOLDEN / "run-lines.bin").read_bytes()).values(0, 3) == [b"one", b"", b"three"]


def test_golden_erased_records_keep_their_sizes() -> None:
    run = Run((GOLDEN / "run-erased.bin").read_bytes())
    assert (run.keys(0, 3), run.values(0, 3)) == ([b"", b"bob", b""], [b"", b"shop", b""])
    assert (run.erased_sizes(), run.record_bytes) == ({0: 7, 2: 11}, 25)
    assert Run((GOLDEN / "run-erased-without-keys.bin").read_bytes()).erased_sizes() == {0: 7}


def test_another_version_is_rejected() -> None:
    data = bytearray(encode_values(1, 0, [b"a"]))
    data[4] = 2
    data[:4] = crc32c.crc32c(data[4:]).to_bytes(4, "little")
    with pytest.raises(CorruptLog, match="version 2"):
        Run(bytes(data))


@pytest.mark.parametrize("filler", [b"\0", b"\xaa"])
def test_an_overwritten_run_is_reported_as_damage_not_as_another_version(filler: bytes) -> None:
    with pytest.raises(CorruptLog, match="fails its checksum"):
        Run(filler * 100)


def test_a_run_with_no_records_is_rejected() -> None:
    with pytest.raises(CorruptLog):
        Run(encode_run(1, 0, 0, b"", b""))
    assert len(encode_run(1, 0, 0, b"", b"")) == RUN_HEADER_BYTES


def test_the_limits_of_a_header() -> None:
    """The format can hold the largest header that HTTP accepts: a name of 255 bytes and a value of 65535."""
    record = Record(b"v", headers=(("n" * 255, b"v" * 0xFFFF),))
    assert decode_headers(Run(encode_records(1, 0, [record])).headers(0, 1)[0]) == list(record.headers)
