"""Keeps the log that a follower needs in order to catch up, within limits, and warns if it cannot catch up.

A *hold* keeps the entries after some index from being packed or deleted. The segments before it are cleaned as usual. A follower
with an empty disk is covered by three holds in turn:

1. While the leader verifies a snapshot, whose index is not known yet, it keeps all the entries that it still has.
2. While the snapshot is pinned, it keeps the entries after the snapshot.
3. While the follower is catching up (``raft/follower_pace.py``), it keeps the entries that the follower lacks.

A follower that receives faster than clients write never lacks more log than the size of its snapshot. A hold therefore lapses
when it keeps twice that size plus ``storage.follower_lag_bytes``. It also lapses when it keeps more than the disk can spare.
Erasures ignore holds. Once the entries after a snapshot are gone, the snapshot is useless, and is withdrawn.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Final, NamedTuple

import attrs
import trio

from ayder.broker.cleaning.full_disk import DiskSpace
from ayder.broker.cleaning.sealing import Sealer
from ayder.config.settings import Config
from ayder.model.clocks import next_wake
from ayder.model.entries import LogIndex, NodeId
from ayder.raft.driver import Driver
from ayder.raft.follower_pace import FollowerPace, Sample
from ayder.raft.leader import Leader
from ayder.raft.snapshot_sender import SnapshotSender
from ayder.raft.snapshot_stream import SnapshotStreams
from ayder.storage.interface import LogStore
from ayder.storage.snapshots.snapshot_set import Manifest

logger = logging.getLogger("ayder.log_cleaner")

_SAMPLE_INTERVAL_S = 0.5
SNAPSHOT_FACTOR: Final = 2
"""A hold may keep this multiple of the snapshot's size. The margin covers bursts of writes, and the time to install it."""
MIN_ALLOWANCE_BYTES = 16 << 20
"""The least that is added for ``storage.follower_lag_bytes``. Even a tiny snapshot takes seconds to offer and install."""


class _Hold(NamedTuple):
    after: LogIndex
    """Segments that end after this index are kept."""
    snapshot_bytes: int
    """The size of the snapshot that the follower receives, or would need instead."""


@attrs.define(eq=False, repr=False, slots=False)
class CatchUpWatch:
    """Watches the followers that are behind, and tells the log cleaner what to keep for them."""

    _config: Config
    _driver: Driver
    _store: LogStore
    _sealer: Sealer
    _disk: DiskSpace

    def __attrs_post_init__(self) -> None:
        self._lead: Leader | None = None
        """The leadership in which ``_paces`` were measured."""
        self._paces: dict[NodeId, FollowerPace] = {}
        self._snapshot_bytes: dict[NodeId, int] = {}
        """For each follower that is catching up, the size of a snapshot at the time when it began."""

    # -- for the log cleaner --------------------------------------------------------------------------------------
    def limit(self) -> LogIndex:
        """Return the log index after which entries must be kept for the followers that are catching up."""
        affordable = [hold.after for hold in self._holds() if self._is_affordable(hold)]
        return min(affordable, default=self._store.last_index)

    def kept_bytes(self) -> int:
        """Return the size of the segments that only a follower still needs."""
        return self._covered_bytes_after(self.limit())

    def _holds(self) -> Iterator[_Hold]:
        if self._driver.snapshots is None:
            return
        sender = self._driver.snapshots.sender
        if sender.is_preparing:
            yield _Hold(self._store.first_index - 1, self._log_bytes())
        if sender.manifest is not None:
            yield _Hold(sender.manifest.index, sender.manifest.size_bytes)
        lead = self._driver.consensus.leadership
        if lead is None or lead is not self._lead:
            return
        for name, snapshot_bytes in self._snapshot_bytes.items():
            if name in lead.progress and not self._needs_snapshot(lead, name):
                # The follower's last entry is kept too, because the next append includes its term.
                yield _Hold(lead.progress[name].match_index - 1, snapshot_bytes)

    def _is_affordable(self, hold: _Hold) -> bool:
        allowance = max(self._config.storage.follower_lag_bytes, MIN_ALLOWANCE_BYTES)
        max_bytes = SNAPSHOT_FACTOR * hold.snapshot_bytes + allowance
        kept_bytes = self._covered_bytes_after(hold.after)
        return kept_bytes <= max_bytes and kept_bytes <= self._disk.follower_bytes()

    def _covered_bytes_after(self, index: LogIndex) -> int:
        covered_index = self._sealer.covered_index
        if index >= covered_index:
            return 0
        return sum(info.size_bytes for info in self._store.segments() if index < info.end_index <= covered_index)

    def _needs_snapshot(self, lead: Leader, name: NodeId) -> bool:
        return lead.progress[name].match_index < self._store.first_index - 1

    # -- the task -------------------------------------------------------------------------------------------------
    async def run(self) -> None:
        while True:
            await trio.sleep_until(next_wake(trio.current_time(), _SAMPLE_INTERVAL_S))
            streams = self._driver.snapshots
            if streams is not None:
                self._check_snapshot(streams.sender)
                self._sample_followers(streams)

    def _check_snapshot(self, sender: SnapshotSender) -> None:
        """Withdraw the pinned snapshot if no follower could continue from it, or if the disk cannot spare its files."""
        manifest = sender.manifest
        if manifest is None or sender.is_preparing:  # the one that is being prepared will replace it
            return
        if manifest.index < self._store.first_index - 1:
            reason = "the entries after it have been removed"
        elif manifest.replaced_bytes(self._store.segments()) > self._disk.follower_bytes():
            reason = "it keeps more deleted files than the disk has free space"
        elif self._disk.lacks_space() and self._is_snapshot_unneeded():
            reason = "the disk is full, and no follower needs it any more"
        else:
            return
        logger.info("withdrawing a snapshot, because %s", reason, extra={"index": manifest.index})
        sender.withdraw()

    def _is_snapshot_unneeded(self) -> bool:
        lead = self._driver.consensus.leadership  # a former leader cannot tell
        return lead is not None and not any(self._needs_snapshot(lead, name) for name in lead.progress)

    def _log_bytes(self) -> int:
        return sum(info.size_bytes for info in self._store.segments())

    def _sample_followers(self, streams: SnapshotStreams) -> None:
        consensus = self._driver.consensus
        lead = consensus.leadership
        if lead is not self._lead:
            self._lead = lead
            self._paces.clear()
            self._snapshot_bytes.clear()
        if lead is None:
            return
        for name in self._paces.keys() - lead.progress.keys():
            del self._paces[name]
            self._snapshot_bytes.pop(name, None)
        for name, progress in lead.progress.items():
            sample = Sample(
                time_s=trio.current_time(),
                match_index=progress.match_index,
                needs_snapshot=self._needs_snapshot(lead, name),
                received_bytes=progress.stored_bytes + streams.sender.sent_bytes[name],
                written_bytes=consensus.log.appended_bytes,
            )
            self._observe(name, sample, streams.sender.manifest)

    def _observe(self, name: NodeId, sample: Sample, manifest: Manifest | None) -> None:
        if name not in self._paces:
            self._paces[name] = FollowerPace(sample)
        pace = self._paces[name]
        pace.observe(sample, self._driver.consensus.commit_index)
        if not pace.is_catching_up:
            self._snapshot_bytes.pop(name, None)
        elif name not in self._snapshot_bytes:
            # After a snapshot, the log includes what was kept during the transfer, which must not raise the limit.
            self._snapshot_bytes[name] = self._log_bytes() if manifest is None else manifest.size_bytes

    # -- reporting ------------------------------------------------------------------------------------------------
    def warnings(self) -> list[str]:
        """Name the followers that receive no faster than clients write."""
        return [
            f"{name} cannot catch up: it receives {rates.received / 1e6:.3f} MB/s, but clients write "
            f"{rates.written / 1e6:.3f} MB/s; give it a faster link or disk, or write less"
            for name, pace in self._paces.items()
            if (rates := pace.rates) is not None and not rates.is_gaining
        ]
