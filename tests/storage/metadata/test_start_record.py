"""The ``starts`` file: its byte format, and its behaviour after crashes and on a full disk."""

from __future__ import annotations

import errno
import random

import attrs
import pytest

from ayder.model.errors import CorruptLog
from ayder.storage.filesystem.files import Poison
from ayder.storage.metadata import start_record
from ayder.storage.metadata.start_record import HighWater, PeerRecord, StartFile, StartRecord, begin_start
from tests.support.disks import FaultFiles
from tests.system.sim.volatile_files import VolatileFiles

PEER = PeerRecord(9, HighWater(1, 2, 3, 4), HighWater(1, 1, 2, 3))
RECORD = StartRecord(7, 3, 2**63 + 1, 42, 6, 5, (("node-2", PEER),))
GOLDEN = (
    "415953546acbbb590100010088000000"
    "05000000000000000700000000000000030000000000000001000000000000802a0000000000000006000000000000000500000000000000"
    "06006e6f64652d320900000000000000"
    "0100000000000000020000000000000003000000000000000400000000000000"
    "0100000000000000010000000000000002000000000000000300000000000000"
)


def begin(files: VolatileFiles, run_id: int, incarnation: int = 7) -> tuple[StartRecord, StartFile | None]:
    return begin_start("/data", incarnation=incarnation, run_id=run_id, files=files)


def test_the_bytes_are_those_of_the_first_version() -> None:
    assert StartFile.encode(RECORD, 5).hex() == GOLDEN
    assert StartFile.decode(bytes.fromhex(GOLDEN) + b"of a longer record") == (5, RECORD)


def test_a_record_of_a_later_release_is_rejected_with_its_version(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as later:
        later.setattr(start_record, "FORMAT_VERSION", 77)
        written = StartFile.encode(RECORD, 5)
    with pytest.raises(CorruptLog, match="version 77"):
        StartFile.decode(written)


def test_the_maximum_number_of_peers_fits_a_slot_and_no_more_are_written() -> None:
    many = attrs.evolve(RECORD, peers=tuple((f"{number:0128}", PEER) for number in range(100)))
    encoded = StartFile.encode(many, 1)
    assert len(encoded) <= StartFile.slot_bytes
    found = StartFile.decode(encoded)
    assert found is not None and found[1].peers == many.peers[:64]


@pytest.mark.slow
def test_each_start_has_a_distinct_number_despite_power_failures() -> None:
    for seed in range(60):
        choose, files, last = random.Random(seed), VolatileFiles(), 0
        for run_id in range(1, 6):
            record, file = begin(files, run_id)
            assert record.starts > last and file is not None
            last = record.starts
            updated = attrs.evolve(record, peers=(("b", attrs.evolve(PEER, run_id=run_id)),))
            file.remember(updated)
            file.remember(attrs.evolve(updated, committed_index=run_id))
            files = files.power_cut(choose, torn=True)
            again = StartFile.open(files, "/data", Poison()).state
            assert again.peers == updated.peers, "a start that was written down counts"
            assert again.committed_index in (record.committed_index, run_id)


def test_the_committed_index_applies_only_to_its_incarnation() -> None:
    files = VolatileFiles()
    record, file = begin(files, 1)
    assert file is not None
    file.remember(attrs.evolve(record, committed_index=5, committed_term=2))
    assert begin(files, 2)[0].committed_index == 5
    later, _ = begin(files, 3, incarnation=8)
    assert (later.starts, later.committed_index, later.incarnation) == (3, 0, 8)


def test_a_full_disk_does_not_prevent_a_start() -> None:
    files = VolatileFiles()
    files.full = True
    record, file = begin(files, 1)
    assert (record.starts, file) == (0, None)
    files.full = False
    begin(files, 2)
    files.full = True
    assert begin(files, 3)[0].starts == 2, "it is written over in place"


def test_a_full_copy_on_write_disk_does_not_prevent_a_start() -> None:
    files = VolatileFiles()
    begin(files, 1)
    full = FaultFiles(files)
    full.fail("pwrite", 2, errno.ENOSPC)  # the first write only rewrites the existing record
    record, file = begin_start("/data", incarnation=7, run_id=2, files=full)
    assert (record.starts, record.run_id, file, full.bitten) == (0, 2, None, 1)


def test_a_file_that_fails_its_checksum_is_recreated() -> None:
    files = VolatileFiles()
    begin(files, 1)
    begin(files, 2)
    files = files.power_cut(random.Random(1), torn=False)
    for slot in (0, StartFile.slot_step):
        files.flip("/data/starts", slot + 30, 3)
    assert begin(files, 3)[0].starts == 1
