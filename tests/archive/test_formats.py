"""Archive objects in the first format version stay readable, and objects in a later format are rejected."""

from __future__ import annotations

import pytest

pytest.importorskip("obstore", reason="the libraries of the extra `archive` are not installed")

import msgspec

from ayder.archive import envelope, snapshot_manifest
from ayder.archive.envelope import DamagedObject, Envelope
from ayder.archive.layout import EntryId
from ayder.archive.log_object import LogObject
from ayder.archive.snapshot_manifest import SnapshotManifest
from ayder.model.entries import EntryKind, LogEntry
from ayder.model.errors import CorruptLog
from tests.archive.fakes import Log, World, entry

NAME = "a/log/7"
OBJECT = LogObject(
    EntryId(6, 2, 1000),
    [LogEntry(7, 3, EntryKind.NOOP, 1001, b""), LogEntry(8, 3, EntryKind.BLOCK, 1002, b"payload")],
    written_ms=5000,
    correction_ms=-3,
)
CONTENT = "19000000960702cd03e8cd1388fd929403cd03e902009403cd03ea01077061796c6f6164"
PLAIN = (
    "4159415255a09e350100010000000000240000000000000028b52ffd005821010019000000960702cd03e8cd1388fd929403cd03e902009403cd03ea01"
    "077061796c6f6164"
)
ENCRYPTED = (
    "41594152efc24b8a01000101000000002400000000000000366f295381ab5bcf55db83d18a99049691df9c98b92683d643bbaaacf3b60b9bf470eed9be"
    "c1121a5a02dfc4f14a20f8224279befd918e9d603f3527d1e6bb6cae8465323a70bd0c32"
)


def test_objects_of_the_first_version_are_read() -> None:
    assert b"".join(OBJECT.encode()).hex() == CONTENT
    assert LogObject.decode(NAME, bytes.fromhex(CONTENT)) == OBJECT
    assert Envelope().decode(NAME, bytes.fromhex(PLAIN)).hex() == CONTENT
    assert Envelope(bytes(range(32))).decode(NAME, bytes.fromhex(ENCRYPTED)).hex() == CONTENT


def test_every_changed_or_missing_byte_of_an_object_is_detected() -> None:
    data = bytes.fromhex(PLAIN)
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            with pytest.raises(DamagedObject, match=f"^{NAME}: "):
                Envelope().decode(NAME, damaged)
    for at in range(len(CONTENT) // 2):
        with pytest.raises(CorruptLog, match=f"^{NAME}: "):
            LogObject.decode(NAME, bytes.fromhex(CONTENT)[:at])


def test_objects_of_a_later_release_are_rejected_with_its_version(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    log = Log([entry(1, 1, world.now_ms)])
    writer = world.writer(log)
    log.applied = 1
    writer.write_next(log.position)
    assert writer.cursor is not None
    copy = world.copy(writer.cursor.history_id, log)
    while copy.step():
        pass
    manifest = world.archived.read_snapshot(writer.cursor.history_id, copy.name)
    assert SnapshotManifest.decode(NAME, manifest.encode()) == manifest
    with pytest.raises(CorruptLog, match=f"{NAME}: has format version 77"):
        SnapshotManifest.decode(NAME, msgspec.structs.replace(manifest, format=77).encode())
    with monkeypatch.context() as later:
        later.setattr(envelope, "FORMAT_VERSION", 77)
        written = Envelope().encode(NAME, b"x")
    with pytest.raises(DamagedObject, match=f"{NAME}: has format version 77"):
        Envelope().decode(NAME, written)
    assert snapshot_manifest.FORMAT_VERSION == 1
