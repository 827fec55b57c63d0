"""A follower has received a snapshot but has no disk space left to install it. The ballast file provides that space."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from ayder.raft.consensus import Consensus
from ayder.raft.disk_calls import WriteCalls
from ayder.raft.driver import Driver
from ayder.raft.membership import Membership
from ayder.raft.messages import InstallSnapshot, Snapshot, SnapshotMeta
from ayder.storage.interface import StorageFull
from ayder.storage.memory import MemoryLogStore
from tests.support.brokers import broker_on

SNAPSHOT = Snapshot(SnapshotMeta(50, 1, Membership(voters=("a", "b")), 0), b"")


class Streams:
    """Installs a snapshot only if the disk has space."""

    def __init__(self, log: FullLog) -> None:
        self.log = log
        self.installed: list[Snapshot] = []

    def install(self, snapshot: Snapshot) -> None:
        if not self.log.has_room:
            raise StorageFull("no room")
        self.installed.append(snapshot)


class FullLog(MemoryLogStore):
    """A disk that is full until its ballast, if it has any, is released."""

    ballast = True
    has_room = False

    def release_reserve(self) -> bool:
        released, self.ballast = self.ballast, False
        self.has_room |= released
        return released


def driver_of(path: Path) -> tuple[Driver, FullLog, Streams]:
    log = FullLog.open(path, monotonic_ns=time.monotonic_ns)
    assert isinstance(log, FullLog)
    broker = broker_on(log)
    consensus = Consensus(node_id="b", voters=("a", "b"), log=log, election_ticks=10, spread=lambda _: 0)
    driver = Driver(consensus=consensus, log=log, source=broker.proposals, applier=broker, tick_s=1, clock_ms=lambda: 0)
    streams = Streams(log)
    driver.exchange_snapshots(streams)  # type: ignore[arg-type]
    return driver, log, streams


@pytest.mark.parametrize("ballast", [True, False])
def test_installing_uses_the_ballast_and_fails_without_it(tmp_path: Path, ballast: bool) -> None:
    driver, log, streams = driver_of(tmp_path)
    log.ballast = ballast
    driver.consensus.step(InstallSnapshot(1, "a", SNAPSHOT))
    ready = driver.consensus.take_ready()
    assert ready is not None and ready.snapshot is SNAPSHOT
    calls = WriteCalls(log)
    if ballast:
        calls.append(ready, driver.snapshots, True)
        assert streams.installed == [SNAPSHOT] and not log.ballast
        return
    with pytest.raises(StorageFull):
        calls.append(ready, driver.snapshots, True)
    assert driver.consensus.write_failed() == ()
    again = driver.consensus.take_ready()
    assert again is not None and again.snapshot is SNAPSHOT, "it is tried again"
    log.has_room = True
    calls.append(again, driver.snapshots, True)
    calls.append(again, driver.snapshots, True)
    assert streams.installed == [SNAPSHOT], "and not a second time"
