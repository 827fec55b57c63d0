"""The follower's side of a snapshot transfer: downloads an offered snapshot, verifies it, and passes it to consensus.

A snapshot is a set of files, called *parts*. The leader's *offer* contains their list, the *manifest*, and the follower requests
each part in *chunks*. ``snapshot_stream.py`` describes the protocol.

At most ``MAX_WINDOW`` chunks are requested at a time, and at most that many are buffered.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import attrs
import trio

from ayder.model.entries import LogIndex, NodeId
from ayder.model.errors import CorruptLog
from ayder.raft.consensus import Consensus
from ayder.raft.interfaces import Network
from ayder.raft.messages import InstallSnapshot, SnapshotChunk, SnapshotRequest
from ayder.raft.snapshot_transfer import CHUNK_BYTES, SnapshotHolder, TransferCounts, snapshot_meta
from ayder.raft.snapshot_window import MAX_WINDOW, ChunkWindow
from ayder.storage.interface import StorageFull
from ayder.storage.snapshots.install import DamagedParts, IncomingSet
from ayder.storage.snapshots.snapshot_set import Manifest, is_segment

logger = logging.getLogger("ayder.raft.snapshot_stream")

CHUNK_TIMEOUT_S = 2.0
"""Seconds without data after which a chunk is requested again, on the assumption that its connection broke."""
KEEP_S = 600.0
"""Seconds for which a follower keeps the files of an interrupted transfer, so that it can be resumed."""
_MAX_TIMEOUTS = 5
"""Number of consecutive timeouts after which a transfer is abandoned."""
_SMALL_FILES_BYTES = 256 << 10
"""Disk space for the small files that an installation writes."""
_STATE_COPIES = 2
"""An installation rebuilds the key-value store. That takes about this many times the size of the parts that are not segments."""


class _SpaceShortage(NamedTuple):
    """The index of a snapshot that did not fit on the disk, and an explanation for the operator."""

    snapshot_index: LogIndex
    explanation: str


class _TransferFailed(Exception):
    """Abandons the current transfer, for the reason in the message. The leader will offer the snapshot again."""


def _is_same_snapshot(first: InstallSnapshot, second: InstallSnapshot) -> bool:
    """Return whether two offers have the same manifest, even if they come from different leaders."""
    return first.snapshot.data == second.snapshot.data


@attrs.define(eq=False, repr=False, slots=False)
class SnapshotReceiver:
    """The follower's side of snapshot transfers, one at a time. ``step`` passes a snapshot offer to consensus.

    The ``run`` task is in one of three states:

    * *Idle* (``installing`` is false): it waits for an offer. After ``KEEP_S``, it deletes the files of an interrupted transfer.
    * *Downloading* (``installing`` is true): it fetches and verifies the parts. An offer of another snapshot cancels this.
    * *Replacing the log* (``_passed_to_consensus`` is true as well): it waits for ``installed``. No offer interrupts this.
    """

    _consensus: Consensus
    _holder: SnapshotHolder
    _incoming: IncomingSet
    """The files of the snapshot that is being received."""
    _network: Network
    _counts: TransferCounts
    _step: Callable[[InstallSnapshot], None]

    def __attrs_post_init__(self) -> None:
        self._offer: InstallSnapshot | None = None
        """The newest snapshot offer from a leader, if any."""
        self._offer_arrived = trio.Event()
        """Set when an offer arrives, to wake ``run``."""
        self._transfer_scope = trio.CancelScope()
        """The scope of the current transfer. An offer of a different snapshot cancels it."""
        self._idle_scope = trio.CancelScope()
        """The scope in which ``run`` waits for an offer. If it is cancelled or times out, partial files are deleted."""
        self._chunk_scope = trio.CancelScope()
        """The scope in which the transfer waits for its next chunk."""
        self._log_replaced = trio.Event()
        """Set once the received snapshot has replaced the log."""
        self._passed_to_consensus = False
        """Whether the offer has been passed to consensus and the log is being replaced."""
        self._arriving, self._chunks = trio.open_memory_channel[SnapshotChunk](MAX_WINDOW)
        """The sending and the receiving end of the queue of chunks that have arrived."""
        self.installing = False
        """Whether a snapshot is being downloaded or installed."""
        self.before_transfer: Callable[[], None] = lambda: None
        """Called at the start of each transfer."""
        self._space_shortage: _SpaceShortage | None = None
        """Set from the time that a snapshot does not fit until one does."""

    @property
    def lack_of_space(self) -> str:
        """Why the snapshot that this node needs does not fit on its disk, or an empty string."""
        shortage = self._space_shortage
        if shortage is None:
            return ""
        is_still_needed = shortage.snapshot_index > self._consensus.commit_index
        return shortage.explanation if is_still_needed else ""

    def offered(self, message: InstallSnapshot) -> bool:
        """Handle a snapshot offer. Return ``True`` if the offer is kept here until its files have been downloaded.

        Return ``False`` if this node does not need the snapshot. The caller then passes the offer to consensus, which replies.
        """
        if not self._consensus.wants_snapshot(message):
            return False
        previous = self._offer
        self._offer = message
        is_other_snapshot = previous is not None and not _is_same_snapshot(previous, message)
        # Once consensus has the earlier offer, the log is being replaced with its files, and that must not be interrupted.
        if is_other_snapshot and not self._passed_to_consensus:
            self._transfer_scope.cancel()  # parts that both snapshots have are kept
        self._offer_arrived.set()
        return True

    def chunk(self, message: SnapshotChunk) -> None:
        """Queue a received snapshot chunk. If a full window is already queued, it was not requested and is dropped."""
        try:
            self._arriving.send_nowait(message)
        except trio.WouldBlock:
            logger.debug("dropped a snapshot chunk that was not requested", extra={"peer": message.sender})

    def receiving(self, peer: NodeId) -> None:
        """Restart the chunk timeout, because more bytes of an incomplete message have arrived from ``peer``.

        On a slow link, a chunk can take longer than ``CHUNK_TIMEOUT_S`` to arrive, and would otherwise count as lost.
        """
        if self._offer is not None and peer == self._offer.sender:
            self._chunk_scope.deadline = trio.current_time() + CHUNK_TIMEOUT_S

    def discard_partial(self) -> None:
        """Delete the files of an interrupted snapshot transfer now, unless a transfer is in progress."""
        self._idle_scope.cancel()

    def installed(self) -> None:
        """Record that the snapshot last passed to consensus has replaced the log."""
        self._counts.installed += 1
        self._log_replaced.set()

    async def run(self) -> None:
        """Receive and install offered snapshots, one at a time, until cancelled.

        An error while replacing the log on disk is raised in the driver and stops the node.
        """
        while True:
            with trio.move_on_after(KEEP_S) as self._idle_scope:
                await self._offer_arrived.wait()
            if self._idle_scope.cancelled_caught:  # the interrupted transfer was not offered again, so free its space
                await trio.to_thread.run_sync(self._incoming.discard)
                continue

            offer = self._offer
            self._offer_arrived = trio.Event()
            assert offer is not None
            if self._consensus.wants_snapshot(offer):
                self.installing = True
                self.before_transfer()
                with trio.CancelScope() as self._transfer_scope:
                    await self._try_to_install()
                self.installing = False
            else:
                self._step(offer)  # the offer is stale or no longer needed, so consensus replies

            # The leader may have repeated its offer meanwhile. Drop such a repeat, but keep an offer of a different snapshot.
            if self._offer is not None and _is_same_snapshot(self._offer, offer):
                self._offer = None
                self._offer_arrived = trio.Event()

    async def _try_to_install(self) -> None:
        """Run one transfer. If it fails in a way that another attempt may overcome, count and log the failure."""
        try:
            await self._receive_and_install()
        except (_TransferFailed, CorruptLog, StorageFull, OSError) as error:
            self._counts.failed += 1
            logger.warning("a snapshot could not be received; it will be offered again", extra={"reason": str(error)})

    async def _receive_and_install(self) -> None:
        """Download, verify and install the offered snapshot. A newer offer may replace ``_offer`` during any ``await``."""
        assert self._offer is not None
        encoded_manifest = self._offer.snapshot.data
        manifest = await trio.to_thread.run_sync(Manifest.decode, encoded_manifest)
        # Consensus takes the snapshot's index and term from the offer, and storage takes them from the manifest. If the two
        # differed, consensus would be wrong about what the log contains.
        meta = self._offer.snapshot.meta
        if snapshot_meta(manifest) != meta:
            raise CorruptLog(f"the manifest (index {manifest.index}) does not match the offer (index {meta.index})")

        # An earlier transfer may have left some of the data on disk.
        sizes_on_disk = await self._begin(self._offer, manifest)
        bytes_on_disk = sum(sizes_on_disk)
        await self._require_space(self._offer, manifest, missing_bytes=manifest.size_bytes - bytes_on_disk)
        logger.info("receiving a snapshot", extra={"index": manifest.index, "bytes": manifest.size_bytes, "here": bytes_on_disk})
        try:
            await self._receive_parts(manifest, sizes_on_disk)
            error = await trio.to_thread.run_sync(self._try_prepare, manifest)
        except StorageFull as full:  # the estimate was too low
            text = f"this node has too little disk space to install a snapshot, so enlarge its disk: {full}"
            self._space_shortage = _SpaceShortage(manifest.index, text)
            raise
        self._space_shortage = None
        if error is not None:
            # If the damage is confined to certain parts, only those are fetched again. Otherwise no file can be trusted.
            if not isinstance(error, DamagedParts):
                await trio.to_thread.run_sync(self._incoming.discard)
            raise error
        await self._pass_to_consensus(encoded_manifest)

    async def _begin(self, offer: InstallSnapshot, manifest: Manifest) -> list[int]:
        """Save the manifest, and return how much of each part is on disk. Free space first if not even the manifest fits."""
        with suppress(StorageFull):
            return await trio.to_thread.run_sync(self._incoming.begin, manifest)
        await self._require_space(offer, manifest, missing_bytes=manifest.size_bytes)
        return await trio.to_thread.run_sync(self._incoming.begin, manifest)

    async def _require_space(self, offer: InstallSnapshot, manifest: Manifest, missing_bytes: int) -> None:
        """Free disk space if the snapshot needs it. Raises ``StorageFull`` if not even its files would fit."""
        state_bytes = sum(part.size for part in manifest.parts if not is_segment(part.name))
        wanted_bytes = missing_bytes + _STATE_COPIES * state_bytes + _SMALL_FILES_BYTES
        free_bytes = await trio.to_thread.run_sync(self._incoming.free_bytes)
        if free_bytes >= wanted_bytes:
            return

        obstacle = await self._holder.make_space(offer, wanted_bytes)
        # ``wanted_bytes`` is an estimate, so the transfer is refused only if not even the download would fit.
        if obstacle and free_bytes < missing_bytes:
            text = f"this node needs {wanted_bytes} bytes of disk space for a snapshot, but has {free_bytes}; {obstacle}"
            self._space_shortage = _SpaceShortage(manifest.index, text)
            raise StorageFull(text)

    def _try_prepare(self, manifest: Manifest) -> CorruptLog | None:
        """Verify and decode a fully received snapshot, in a worker thread. Return the error if it is invalid."""
        try:
            self._incoming.check(manifest)
            self._holder.prepare(self._incoming, manifest)
        except CorruptLog as error:
            return error
        return None

    async def _pass_to_consensus(self, encoded_manifest: bytes) -> None:
        """Pass the offer for a received snapshot to consensus, and wait until the log is replaced.

        Another offer cannot interrupt the installation.
        """
        async with self._holder.exclusive():
            message = self._offer
            assert message is not None
            # A newer offer may have arrived too late to cancel this task. Its files are not the ones on disk.
            if message.snapshot.data != encoded_manifest:
                raise _TransferFailed("a different snapshot has been offered")

            # If consensus no longer wants the snapshot, it only replies, and there is no installation to wait for.
            self._log_replaced = trio.Event()
            self._passed_to_consensus = self._consensus.wants_snapshot(message)
            self._step(message)
            if self._passed_to_consensus:
                await self._log_replaced.wait()
                self._passed_to_consensus = False
                logger.info("a snapshot was installed", extra={"index": message.snapshot.meta.index})

    async def _receive_parts(self, manifest: Manifest, sizes_on_disk: Sequence[int]) -> None:
        """Download what is missing of each part. A part that fails its checksum is downloaded once more, from its start."""
        is_complete = await trio.to_thread.run_sync(self._check_completeness, manifest)
        starts = {number: size for number, size in enumerate(sizes_on_disk) if not is_complete[number]}
        corrupt = await self._download(manifest, starts)
        if not corrupt:
            return

        still_corrupt = await self._download(manifest, starts=dict.fromkeys(corrupt, 0))
        if still_corrupt:
            await trio.to_thread.run_sync(self._incoming.discard)
            part = manifest.parts[still_corrupt[0]]
            raise _TransferFailed(f"{part.name} failed its checksum twice")

    def _check_completeness(self, manifest: Manifest) -> list[bool]:
        """Return, for each part, whether it has been received and verified. Runs in a worker thread."""
        return [self._incoming.is_complete(part) for part in manifest.parts]

    async def _download(self, manifest: Manifest, starts: Mapping[int, int]) -> list[int]:
        """Download parts, and return the numbers of those that fail their checksum.

        A part's number is its position in the manifest. ``starts`` maps the number of each wanted part to the offset to begin at.
        """
        sizes = [part.size for part in manifest.parts]
        window = ChunkWindow(starts, sizes, CHUNK_BYTES)
        corrupt = []
        for number, start in starts.items():
            part = manifest.parts[number]
            offset = start
            while offset < part.size:
                data = await self._fetch_next_chunk(manifest.index, window)
                await trio.to_thread.run_sync(self._incoming.write, part, offset, data)
                offset += len(data)
                self._counts.received_bytes += len(data)

            is_intact = await trio.to_thread.run_sync(self._incoming.complete, part)
            if not is_intact:
                logger.error("a snapshot part failed its checksum", extra={"index": manifest.index, "part": part.name})
                corrupt.append(number)
        return corrupt

    async def _fetch_next_chunk(self, index: LogIndex, window: ChunkWindow) -> bytes:
        """Keep the window of requests full, and return the data of the next chunk."""
        timeouts = 0
        while timeouts < _MAX_TIMEOUTS:
            self._send_requests(index, window)
            chunk = await self._wait_for_chunk()
            if chunk is None:
                timeouts += 1
                window.start_over()
                continue

            # A repeated request can get two replies. Taking the second for the next chunk would corrupt the file.
            expected = window.in_flight[0]
            is_expected = chunk.index == index and chunk.part == expected.part and chunk.offset == expected.offset
            if not is_expected:
                continue
            if len(chunk.data) != expected.length:  # the sender replies with an empty chunk if it cannot read the part
                raise _TransferFailed("the sender no longer has this snapshot")
            window.arrived(trio.current_time())
            return chunk.data
        raise _TransferFailed(f"no chunk arrived for {CHUNK_TIMEOUT_S * timeouts:g} s")

    def _send_requests(self, index: LogIndex, window: ChunkWindow) -> None:
        """Request as many chunks as the window allows, from the node that last offered the snapshot."""
        assert self._offer is not None
        leader = self._offer.sender
        for wanted in window.refill(trio.current_time()):
            request = SnapshotRequest(
                term=self._consensus.current_term,
                sender=self._consensus.node_id,
                index=index,
                part=wanted.part,
                offset=wanted.offset,
                length=wanted.length,
            )
            self._network.send(leader, request)

    async def _wait_for_chunk(self) -> SnapshotChunk | None:
        """Return the next chunk that arrives, or ``None`` after a timeout."""
        with trio.move_on_after(CHUNK_TIMEOUT_S) as self._chunk_scope:
            return await self._chunks.receive()
        return None
