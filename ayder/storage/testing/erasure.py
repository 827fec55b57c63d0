"""The conformance tests for ``ErasingLogStore``. They search the data directory for the erased bytes, while the store is open."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from ayder.model.commands import KV_PUT, encode_block
from ayder.model.erasure import Erasure
from ayder.model.owners import digest_of
from ayder.model.records import Record
from ayder.model.runs import Run, encode_records
from ayder.storage.interface import EntryKind, ErasingLogStore, LogEntry, Mask
from ayder.storage.testing.model import make_entry, partition, replay, seal_all
from ayder.storage.testing.opening import LogStoreFixtures, Opener, kill, skip_unless

_SALT = bytes(16)
_ERASED = Record(b"the erased value", b"the erased key", b"", None)
_KEPT = Record(b"another value", b"another key", b"", None)
_UID = partition(0)
_RUNS = 12
_RECORDS = 2 * _RUNS


class ErasureTests(LogStoreFixtures):
    @pytest.fixture
    def erasing(self, store: Any) -> Any:
        skip_unless(store, ErasingLogStore)
        return store

    def test_the_open_segment_can_be_ended_for_an_erasure(self, erasing: Any) -> None:
        erasing.append([make_entry(1, 1, [])], None)
        for _ in range(2):  # the second time, it is empty
            _end_segment(erasing)
            assert [info.last_index for info in erasing.segments()] == [1, 0]

    def test_erased_records_keep_only_their_offsets(self, erasing: Any, open_store: Opener, data_directory: Path) -> None:
        _write_records(erasing)
        _erase(erasing, _mask(end_offset=_RECORDS), log_starts={_UID: 0})
        assert _files_with_erased_data(data_directory) == []
        assert _values(erasing) == [b"", _KEPT.value] * _RUNS
        kill(erasing, data_directory)

        reopened = open_store()
        assert _values(reopened) == [b"", _KEPT.value] * _RUNS
        assert reopened.verify() == []

    def test_records_written_after_an_erasure_are_kept(self, erasing: Any) -> None:
        _write_records(erasing)
        _erase(erasing, _mask(end_offset=2), log_starts={_UID: 0})
        assert _values(erasing) == [b"", _KEPT.value] + [_ERASED.value, _KEPT.value] * (_RUNS - 1)

    def test_records_that_retention_has_deleted_are_erased(self, erasing: Any, data_directory: Path) -> None:
        _write_records(erasing)
        _erase(erasing, _mask(end_offset=_RECORDS), log_starts={_UID: _RECORDS - 1})
        assert _files_with_erased_data(data_directory) == []

    def test_a_dropped_segment_leaves_nothing_to_erase(self, erasing: Any, data_directory: Path) -> None:
        _write_records(erasing)
        for segment_id in _sealed_ids(erasing):
            erasing.drop_segment(segment_id)
        assert _files_with_erased_data(data_directory) == []

    @pytest.mark.parametrize("place", ["a rejected write", "a replaced entry", "a KV command"])
    def test_data_outside_the_offset_index_is_erased(self, erasing: Any, data_directory: Path, place: str) -> None:
        if place == "a KV command":
            entry = LogEntry(1, 1, EntryKind.BLOCK, 1, encode_block([(KV_PUT, _ERASED.key + _ERASED.value)]))
        else:
            entry = make_entry(1, 1, [encode_records(1, 0, [_ERASED])])
        erasing.append([entry], None)
        if place == "a replaced entry":
            erasing.append([make_entry(1, 2, [])], None)
        _end_segment(erasing)
        erasing.seal(erasing.segments()[0].segment_id, {})

        _erase(erasing, _mask(end_offset=1, has_kv_keys=place == "a KV command"), log_starts={})
        assert _files_with_erased_data(data_directory) == []


def _mask(end_offset: int, *, has_kv_keys: bool = False) -> Mask:
    return Mask([Erasure(1, 0, _SALT, (digest_of(_SALT, _ERASED.key),), {_UID: end_offset}, has_kv_keys)])


def _end_segment(store: Any) -> None:
    store.end_segment()
    store.idle()


def _sealed_ids(store: Any) -> list[int]:
    return [info.segment_id for info in store.segments() if info.sealed]


def _write_records(store: Any) -> None:
    """Fill several sealed segments with records, of which every other has the erased key."""
    entries = [make_entry(index, 1, [encode_records(1, 0, [_ERASED, _KEPT])]) for index in range(1, _RUNS + 1)]
    for entry in entries:
        store.append([entry], None)
    _end_segment(store)
    seal_all(store, replay(store, entries))


def _erase(store: Any, mask: Mask, log_starts: Mapping[int, int]) -> None:
    """Rewrite the segments in which the store finds erased data, as a node does."""
    affected = [segment_id for segment_id in _sealed_ids(store) if store.holds_erased(segment_id, mask)]
    assert affected, "holds_erased finds nothing"
    for segment_id in affected:
        store.erase_records(segment_id, log_starts, mask)
    assert [segment_id for segment_id in _sealed_ids(store) if store.holds_erased(segment_id, mask)] == []


def _values(store: Any) -> list[bytes]:
    values: list[bytes] = []
    for read in store.read_runs(_UID, 0, max_records=_RECORDS, max_bytes=1 << 20):
        assert read.entry.base_offset == len(values)
        values += Run(read.data).values(0, read.entry.count)
    return values


def _files_with_erased_data(directory: Path) -> list[Path]:
    contents = {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}
    return [path for path, data in contents.items() if _ERASED.key in data or _ERASED.value in data]
