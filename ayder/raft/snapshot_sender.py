"""The leader's side of a snapshot transfer: offers a snapshot to followers, and reads the chunks that they request.

A snapshot is a set of files, called *parts*, which its *manifest* lists. The leader *pins* the set, which keeps the files
available during the transfer. ``snapshot_stream.py`` describes the protocol.

To *withdraw* a snapshot is to release its files even though a follower may be reading them. The follower is then offered a new
one. This happens when the snapshot has become useless or too costly to keep (``broker/cleaning/catching_up.py``), and when a
user asks to erase records from every file. The *log cleaner* is the background task that deletes old data.

A leader holds one chunk per peer, and one pinned set. A set that is unused for ``PIN_IDLE_S`` is released.
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import trio
from crc32c import crc32c

from ayder.model.entries import LogIndex, NodeId
from ayder.model.errors import AyderError, CorruptLog
from ayder.raft.consensus import Consensus
from ayder.raft.interfaces import Network
from ayder.raft.messages import InstallSnapshot, Snapshot, SnapshotChunk, SnapshotRequest
from ayder.raft.progress import SendSnapshot
from ayder.raft.snapshot_transfer import CHUNK_BYTES, SnapshotHolder, TransferCounts, snapshot_meta
from ayder.raft.snapshot_window import MAX_WINDOW
from ayder.storage.snapshots.snapshot_set import Manifest, Part, PinnedSet

logger = logging.getLogger("ayder.raft.snapshot_stream")

PIN_IDLE_S = 60.0
"""Seconds after which a leader releases the files of a snapshot that no follower is reading."""
_PIN_RETRY_S = 5.0
"""Seconds between attempts to pin a snapshot, while none is available."""
_CLEANING_S = 10.0
"""Maximum time that a new snapshot waits for the log cleaner to finish a pass."""


class _PrefixChecksum(NamedTuple):
    """The CRC-32C of the first ``length`` bytes of a part."""

    length: int = 0
    crc: int = 0


class SnapshotSender:
    """The leader's side of snapshot transfers. A former leader keeps serving the snapshot that it has offered.

    Pinning and releasing files is slow, so only the ``run`` task does it. The other methods set a flag that ``run`` acts on:

    * ``_pin_wanted``: a follower needs a snapshot, and there is no suitable one. ``run`` pins the newest.
    * ``_is_pinned_damaged`` or ``_is_withdrawn``: the pinned snapshot must not be offered any more. ``run`` releases it.
    """

    def __init__(self, consensus: Consensus, holder: SnapshotHolder, network: Network, counts: TransferCounts) -> None:
        self._consensus = consensus
        self._holder = holder
        self._network = network
        self._counts = counts
        self._pin_wanted = trio.Event()
        """Set to make ``run`` pin a new snapshot."""
        self._pinned: PinnedSet | None = None
        """The snapshot held for followers, if any."""
        self._used_at = 0.0
        """The Trio time at which the pinned snapshot was last offered or read."""
        self._requests: dict[NodeId, deque[SnapshotRequest]] = {}
        """Each follower's requests for chunks that have not been read yet."""
        self._offered_indexes: dict[NodeId, LogIndex] = {}
        """The log index of the snapshot last offered to each peer."""
        self._checksums: dict[int, _PrefixChecksum] = {}
        """For each part of the pinned snapshot, the checksum of the bytes that have been read in sequence from its start."""
        self._is_pinned_damaged = False
        """Whether a pinned file may be damaged. If so, the snapshot is no longer offered, and ``run`` releases it."""
        self._damage_count_at_pin = 0
        """The holder's count of damaged files just before the pinned snapshot was verified."""
        self._is_withdrawn = False
        """Whether ``withdraw`` was called, and ``run`` has yet to release the snapshot."""
        self._idle_scope = trio.CancelScope()
        """The scope in which ``run`` waits for work. Cancelling it wakes that task."""
        self.is_preparing = False
        """Whether a snapshot is being verified. Its index is not known until that is done, which may take minutes."""
        self.sent_bytes: Counter[NodeId] = Counter()
        """The total size of the chunks sent to each peer."""

    @property
    def manifest(self) -> Manifest | None:
        """The manifest of the snapshot held for followers, or ``None`` if there is none."""
        return self._pinned.manifest if self._pinned else None

    @property
    def pinned_index(self) -> LogIndex | None:
        """The log index of the snapshot held for followers, or ``None`` if there is none."""
        return self._pinned.manifest.index if self._pinned else None

    def withdraw(self) -> None:
        """Release the files of the pinned snapshot soon, and those of one that is being prepared, even if they are in use."""
        self._is_withdrawn = True
        self._idle_scope.cancel()

    def offer(self, plan: SendSnapshot) -> InstallSnapshot | None:
        """Return the offer for a follower that needs a snapshot, or ``None`` if no suitable one is pinned yet.

        ``plan`` names the follower, and the oldest entry that is still in this node's log.
        """
        # Damage that was found since the verification may be in this snapshot. It must not be offered then, because a follower
        # may delete its own files to make space for it.
        if self._holder.damage_found != self._damage_count_at_pin:
            self._is_pinned_damaged = True

        manifest = self.manifest
        if manifest is None or not self._can_offer(manifest, plan):
            self._pin_wanted.set()
            return None

        self._used_at = trio.current_time()
        snapshot = Snapshot(snapshot_meta(manifest), manifest.encode())
        message = self._consensus.snapshot_message(plan, snapshot)
        is_first_offer = self._offered_indexes.get(plan.peer) != manifest.index
        if message is not None and is_first_offer:
            self._offered_indexes[plan.peer] = manifest.index
            logger.info("offering a snapshot", extra={"peer": plan.peer, "index": manifest.index, "bytes": manifest.size_bytes})
        return message

    def _can_offer(self, manifest: Manifest, plan: SendSnapshot) -> bool:
        """Return whether the pinned snapshot, which has this manifest, suits the follower."""
        if self._is_pinned_damaged or self._is_withdrawn:
            return False
        # After an older snapshot, the follower would still lack entries that the log no longer has.
        reaches_log = manifest.index >= plan.first_index - 1
        # A follower treats everything in a snapshot as committed.
        is_committed = manifest.index <= self._consensus.commit_index
        return reaches_log and is_committed

    def queue_request(self, peer: NodeId, request: SnapshotRequest) -> None:
        """Queue a follower's request for a chunk. If ``2 * MAX_WINDOW`` requests are queued already, the oldest is dropped."""
        self._used_at = trio.current_time()
        requests = self._requests.setdefault(peer, deque(maxlen=2 * MAX_WINDOW))
        if request not in requests:  # after a stall on this node, a repeated request would send the chunk twice
            requests.append(request)
        self._consensus.snapshot_progress(peer)
        self._network.wake(peer)

    def peer_lost(self, peer: NodeId) -> None:
        """Drop the requests of a disconnected follower, which will repeat them."""
        self._requests.pop(peer, None)

    def has_requests(self, peer: NodeId) -> bool:
        return bool(self._requests.get(peer))

    async def next_chunk(self, peer: NodeId) -> SnapshotChunk | None:
        """Read and return the next chunk that this peer requested, or ``None`` if there is no request."""
        requests = self._requests.get(peer)
        if not requests:
            return None
        request = requests.popleft()
        self._used_at = trio.current_time()
        data = await self._read(request)
        self._counts.sent_bytes += len(data)
        self.sent_bytes[peer] += len(data)
        return SnapshotChunk(
            term=self._consensus.current_term,
            sender=self._consensus.node_id,
            index=request.index,
            part=request.part,
            offset=request.offset,
            data=data,
        )

    async def _read(self, request: SnapshotRequest) -> bytes:
        """Return the requested bytes. An empty result tells the follower that this node does not have that snapshot."""
        pinned = self._pinned
        if pinned is None or pinned.manifest.index != request.index:
            return b""
        if not 0 < request.length <= CHUNK_BYTES:  # a peer must not be able to make this node read a whole file into memory
            return b""

        # Another snapshot may be pinned during the read. An error in the old one must not mark the new one as damaged.
        try:
            data = await trio.to_thread.run_sync(pinned.read, request.part, request.offset, request.length)
        except (LookupError, OSError) as error:
            logger.error("cannot read a snapshot part", extra={"index": request.index, "reason": str(error)})
            if pinned is self._pinned and isinstance(error, OSError):
                self._is_pinned_damaged = True
            return b""
        if pinned is self._pinned:
            self._verify(pinned.manifest.parts[request.part], request, data)
        return data

    def _verify(self, part: Part, request: SnapshotRequest, data: bytes) -> None:
        """Checksum a snapshot file as it is sent, and discard the snapshot if the file has become corrupt.

        A follower would otherwise reject the file and request it again forever, so the snapshot would never be replaced.
        """
        prefix = _PrefixChecksum()
        if request.offset != 0:  # at offset 0, a follower is starting the part afresh
            prefix = self._checksums.get(request.part, prefix)
        if request.offset != prefix.length:  # only data that is read in sequence from the start can be checksummed
            return

        prefix = _PrefixChecksum(length=prefix.length + len(data), crc=crc32c(data, prefix.crc))
        self._checksums[request.part] = prefix
        is_whole_part = prefix.length == part.size
        if is_whole_part and prefix.crc != part.crc:
            logger.error("a file of the snapshot that is being sent is damaged", extra={"part": part.name})
            self._is_pinned_damaged = True
            self._pin_wanted.set()

    async def run(self) -> None:
        """Pin a snapshot's files when a follower needs them, and release them when unused. Runs until cancelled."""
        while True:
            if not self._is_withdrawn:
                # The timeout makes this loop check regularly whether the snapshot is still in use.
                with trio.move_on_after(PIN_IDLE_S / 4) as self._idle_scope:
                    await self._pin_wanted.wait()

            if self._is_pinned_damaged or self._is_withdrawn:
                self._is_withdrawn = False
                await self._release()

            if self._pin_wanted.is_set():
                has_pinned = await self._pin()
                self._pin_wanted = trio.Event()  # the new snapshot also serves the followers that asked meanwhile
                if not has_pinned:
                    await self._recover_from_failed_pin()
            elif self._pinned is not None and trio.current_time() - self._used_at > PIN_IDLE_S:
                await self._release()

    async def _recover_from_failed_pin(self) -> None:
        """Try to write a checkpoint because no snapshot was available, and pause before the next attempt.

        A checkpoint needs a committed log, and committing may need the follower that is waiting for the snapshot. To break that
        deadlock, a leader that cannot commit its log during the pause transfers leadership.
        """
        consensus = self._consensus
        last_index = consensus.last_index
        retry_at = trio.current_time() + _PIN_RETRY_S
        with trio.move_on_after(_PIN_RETRY_S):
            await self._holder.catch_up()
        await trio.sleep_until(retry_at)

        cannot_commit = consensus.commit_index < last_index
        is_transferring_leadership = consensus.transfer_to is not None
        if cannot_commit and not is_transferring_leadership:
            with suppress(AyderError):  # this node no longer leads, or there is no other voter
                successor = consensus.transfer_leadership()
                logger.warning("transferring leadership to a node that may be able to send a snapshot", extra={"peer": successor})

    async def _pin(self) -> bool:
        """Verify and pin the newest snapshot, in place of the current one. Return whether that succeeded."""
        # The log cleaner may be deleting the segments that it had kept for a follower that then fell too far behind. Without
        # this wait, the new snapshot would pin those segments, and each attempt would be larger than the one before.
        with trio.move_on_after(_CLEANING_S):
            await self._holder.finish_cleaning()

        damage_found = self._holder.damage_found  # read first, so that damage found during the verification is noticed later
        self.is_preparing = True
        try:
            pinned = await trio.to_thread.run_sync(partial(self._holder.pin, reread=True))
        except (LookupError, CorruptLog, OSError) as error:
            logger.error("a follower needs compacted entries, but no snapshot is available", extra={"reason": str(error)})
            return False
        finally:
            self.is_preparing = False

        self._damage_count_at_pin = damage_found
        self._counts.pinned += 1
        self._used_at = trio.current_time()
        await self._replace(pinned)
        for name in self._consensus.membership.members:
            self._network.wake(name)
        return True

    async def _release(self) -> None:
        """Release the files of the pinned snapshot, if there is one."""
        await self._replace(None)

    async def _replace(self, pinned: PinnedSet | None) -> None:
        """Make ``pinned`` the snapshot for followers. Forget all about the previous one, and release its files."""
        previous = self._pinned
        self._pinned = pinned
        self._requests.clear()
        self._offered_indexes.clear()
        self._checksums.clear()
        self._is_pinned_damaged = False
        if previous is not None:
            await trio.to_thread.run_sync(previous.release)
