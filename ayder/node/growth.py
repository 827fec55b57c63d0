"""Makes a node that runs alone the first member of a cluster, while it serves.

Owns: the order in which a running node gets what a member has beside the rules, and the file ``member`` from then on. Must not
know: HTTP, which nodes are added (``raft/membership_change.py``).

Invariants: what can be refused is refused before anything is changed; a crash leaves a node alone until the log names another
member; from then on the file ``member`` is there. Source: ADR 0035, which lists the steps.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final

import attrs
import msgspec
import trio

from ayder.broker.broker import Broker
from ayder.model.errors import AyderError, ErrorCode, LostBytes
from ayder.node.joining import Joining
from ayder.node.member_directory import MemberDirectory
from ayder.node.members import OwnPlace, located
from ayder.node.snapshots import NodeSnapshots
from ayder.raft.membership import MemberAddress
from ayder.raft.peers.frames import ProtocolError
from ayder.raft.peers.network import PeerNetwork, PeerTls
from ayder.storage.capabilities import can_join_cluster, serves_member
from ayder.storage.files import NO_SPACE
from ayder.storage.interface import MemberLogStore, StorageFull
from ayder.storage.member_file import MemberFile, OtherMember, save_member
from ayder.storage.snapshots.install import IncomingSet
from ayder.storage.start_record import StartFile, StartRecord, begin_start

__all__ = ["Growth"]

_RETRY_S: Final = 5.0
_LAST_ANSWERS_S: Final = 0.2
"""Between the discovery of damage and the end of the node: answers that are complete leave."""
logger = logging.getLogger("ayder.node")


class Growth:
    """The step from a node alone to a member. ``kept`` is the file ``member``, if the log names other members.

    ``connected`` are called when the node has become a member, for the parts that use its network.
    """

    def __init__(
        self,
        broker: Broker,
        directory: MemberDirectory,
        snapshots: NodeSnapshots | None,
        kept: MemberFile | None,
        connected: Sequence[Callable[[PeerNetwork], None]],
    ) -> None:
        self._broker = broker
        self._directory = directory
        self._snapshots = snapshots
        self._kept = kept
        self._connected = connected
        self._data_directory = broker.config.storage.data_dir
        self._nursery: trio.Nursery | None = None
        self._files = ExitStack()
        self._begins = trio.Lock()
        self._changed = trio.Event()
        """Wakes ``_keep_file``: other members may vote now."""

    @property
    def place(self) -> OwnPlace | None:
        """Where this node listens for the other members; ``None`` while it is alone."""
        return self._directory.place

    @property
    def address(self) -> MemberAddress | None:
        """What the other members must know of this node, where only its file ``member`` says it."""
        kept = self._kept
        return None if kept is None else MemberAddress(self._broker.config.raft.node_id, kept.advertise_addr, kept.http_url)

    async def start(self, nursery: trio.Nursery, files: ExitStack) -> None:
        """Start the tasks of a member, if the node is one. ``nursery`` gets them if it becomes one; ``files`` closes its files.

        Raises ``OSError`` when the address for the other members cannot be bound.
        """
        self._nursery, self._files = nursery, files
        if self._directory.network is not None:
            nursery.start_soon(Joining(self._broker, self._directory).run)
            await nursery.start(self._directory.network.run)
            self._start_tasks(nursery)

    def _start_tasks(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self._directory.run)
        log = self._broker.store
        assert serves_member(log), log
        nursery.start_soon(_stop_on_rot, log)
        if self._kept is not None:
            self._broker.driver.membership_listeners.append(self._members_changed)
            self._members_changed()
            nursery.start_soon(self._keep_file)

    # -- becoming a member ------------------------------------------------------------------------------------------
    async def begin(self, place: OwnPlace, address: MemberAddress) -> None:
        """Make this node a member, the only one so far; nothing happens if it is one.

        ``address`` is what the others are going to know of it. Raises ``AyderError``: not_supported, invalid_request,
        storage_full. Then this node is alone as before.
        """
        async with self._begins:
            if self._directory.network is not None:
                return
            self._demand_able()
            network = await self._listen(place)
            try:
                incoming = await trio.to_thread.run_sync(IncomingSet, self._data_directory)
                record, starts = await self._prepare(place, address)
            except BaseException:
                network.stop()
                raise
            self._become_member(place, network, incoming, record, starts)

    def _demand_able(self) -> None:
        """Raise ``AyderError`` when the log of this node cannot be a member's."""
        store, driver = self._broker.store, self._broker.driver
        if not store.survives_restart:
            reason = "it keeps its log in memory, and would begin anew beside the cluster when it is started again"
            raise AyderError(ErrorCode.NOT_SUPPORTED, f"this node cannot become a member of a cluster: {reason}")
        if self._snapshots is None or not can_join_cluster(store):
            reason = f"the log store {self._broker.config.storage.log!r} cannot serve one that was alone"
            raise AyderError(ErrorCode.NOT_SUPPORTED, f"this node cannot become a member of a cluster: {reason}")
        if driver.refuse_until_ns:
            raise AyderError(ErrorCode.STORAGE_FULL, "the disk is full: make room before you add nodes")

    async def _listen(self, place: OwnPlace) -> PeerNetwork:
        """Bind the address for the other members."""
        assert self._nursery is not None, "the node does not run"
        host, port = place.bind
        try:
            if place.tls is not None:
                files = PeerTls(**attrs.asdict(place.tls))
                await trio.to_thread.run_sync(files.verified_contexts, self._broker.config.raft.node_id)
            network = self._directory.new_network(place)
        except (OSError, ProtocolError) as error:
            raise AyderError(ErrorCode.INVALID_REQUEST, f"the certificate files of this node cannot be used: {error}") from error
        try:
            await self._nursery.start(network.run)
        except OSError as error:
            reason = f"this node cannot listen on {host}:{port} for the other members: {error.strerror or error}"
            raise AyderError(ErrorCode.INVALID_REQUEST, reason) from error
        return network

    async def _prepare(self, place: OwnPlace, address: MemberAddress) -> tuple[StartRecord, StartFile | None]:
        """Write down what the next start needs. Until the log names another member, it is not used."""
        store, tls = self._broker.store, place.tls
        assert can_join_cluster(store), store
        kept = MemberFile(
            cluster_id=store.cluster_id,
            advertise_addr=address.advertise_addr,
            http_url=address.http_url,
            tls_ca=tls.ca if tls else "",
            tls_certificate=tls.certificate if tls else "",
            tls_key=tls.key if tls else "",
        )
        run_id = int.from_bytes(os.urandom(8), "little")
        begin = partial(begin_start, self._data_directory, incarnation=store.incarnation, run_id=run_id)
        try:
            await self._broker.driver.between_writes(partial(store.record_founders, self._broker.config.raft.node_id))
            await trio.to_thread.run_sync(save_member, self._data_directory, kept)
            record, starts = await trio.to_thread.run_sync(begin)
        except StorageFull as full:
            raise AyderError(ErrorCode.STORAGE_FULL, str(full)) from full
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            raise AyderError(ErrorCode.STORAGE_FULL, f"no room in {self._data_directory}: {error.strerror}") from error
        self._kept = kept
        return record, starts

    def _become_member(
        self, place: OwnPlace, network: PeerNetwork, incoming: IncomingSet, record: StartRecord, starts: StartFile | None
    ) -> None:
        """In one step of the event loop, so no part sees another one half connected."""
        driver, nursery = self._broker.driver, self._nursery
        assert nursery is not None and self._snapshots is not None
        if starts is not None:
            self._files.callback(starts.close)
        driver.consensus.begin_reports(record)
        driver.connect(network, has_polled_peers=network.is_polled, starts=starts)
        nursery.start_soon(self._snapshots.exchange(network, incoming).run)
        self._directory.connected(place, network)
        for tell in self._connected:
            tell(network)
        self._start_tasks(nursery)
        logger.info("ready for other members", extra={"listens": f"{place.bind[0]}:{place.bind[1]}"})

    # -- the file -----------------------------------------------------------------------------------------------------
    def _members_changed(self) -> None:
        self._changed.set()

    def _others(self) -> tuple[OtherMember, ...]:
        consensus = self._broker.driver.consensus
        known = located(self._broker.config, consensus.membership).addresses
        return tuple(OtherMember(*attrs.astuple(one)[:3]) for one in known if one.node_id != consensus.node_id)

    async def _keep_file(self) -> None:
        """Keep in the file ``member`` who the others are, and whether they vote and so could repair this log. Until cancelled."""
        consensus, store = self._broker.driver.consensus, self._broker.store
        assert self._kept is not None and can_join_cluster(store)
        while True:
            await self._changed.wait()
            self._changed = trio.Event()
            while consensus.membership.is_joint or consensus.membership_index > consensus.commit_index:
                await self._broker.driver.wait_moved()
            others_vote = any(name != consensus.node_id for name in consensus.voters)
            kept = msgspec.structs.replace(self._kept, others_vote=others_vote, others=self._others())
            if kept == self._kept or not consensus.membership.members:
                continue
            try:
                await trio.to_thread.run_sync(save_member, self._data_directory, kept)
            except OSError as error:
                logger.warning("the file member was not written", extra={"reason": str(error)})
                await trio.sleep(_RETRY_S)
                self._members_changed()
                continue
            self._kept = kept
            store.serve_member(others_vote)


async def _stop_on_rot(log: MemberLogStore) -> None:
    """End the node when a reader finds bytes that do not verify: at its next start it cuts its log there and is repaired."""
    token, found = trio.lowlevel.current_trio_token(), trio.Event()
    log.on_rot(lambda: token.run_sync_soon(found.set))
    await found.wait()
    await trio.sleep(_LAST_ANSWERS_S)
    raise LostBytes("the disk lost bytes that had been synced. Start this node again: it repairs itself from the other nodes")
