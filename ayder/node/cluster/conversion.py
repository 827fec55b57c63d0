"""Converts a running standalone node into the first member of a cluster, and maintains its ``member`` file.

The ``member`` file holds the cluster settings that the configuration of a standalone node lacks: its peer address, its TLS
files and the other members. A node passes through these states (ADR 0035):

* *Standalone*: it has no peer network. ``begin`` runs all checks before it changes anything, and a failure leaves it here.
* *Listening*: ``begin`` has written the ``member`` file and started the peer network, but the log names no other member. A
  restart removes the file and makes the node *standalone* again.
* *Member*: the caller of ``begin`` has added another node to the log. The file is updated after each membership change.

Invariant: if the log of a converted node names another member, the ``member`` file exists.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

import attrs
import msgspec
import trio

from ayder.config.settings import Config
from ayder.model.clocks import next_wake
from ayder.model.errors import AyderError, CorruptLog, ErrorCode, LostBytes
from ayder.node.cluster.catch_up_space import CatchUpSpace
from ayder.node.cluster.joining import ClusterIdLearner
from ayder.node.cluster.member_directory import MemberDirectory
from ayder.node.cluster.members import PeerEndpoint, with_known_addresses
from ayder.node.cluster.snapshots import NodeSnapshots
from ayder.raft.driver import Driver
from ayder.raft.membership import MemberAddress
from ayder.raft.peers.frames import ProtocolError
from ayder.raft.peers.network import PeerNetwork, PeerTls
from ayder.storage.filesystem.directory_lock import LOCK_FILE
from ayder.storage.filesystem.files import NO_SPACE
from ayder.storage.interface import LogStore, MemberLogStore, StorageFull
from ayder.storage.log_capabilities import LogCapabilities
from ayder.storage.metadata.json_files import MemberFile, OtherMember, load_member, save_member
from ayder.storage.metadata.start_record import StartFile, StartRecord, begin_start
from ayder.storage.snapshots.install import IncomingSet
from ayder.supervision import Policy, Supervisor, Task

_CHECK_INTERVAL_S = 5.0
_RETRY_S: Final = 5.0
_EXIT_DELAY_S: Final = 0.2
"""Delay, in seconds, between detecting corruption and exiting, so that finished responses can still be sent."""
logger = logging.getLogger("ayder.node")


@attrs.define(eq=False, slots=False)
class ClusterConversion:
    """Starts the tasks of a cluster member, either at start-up or when a standalone node is converted."""

    _config: Config
    _driver: Driver
    _store: LogStore
    _capabilities: LogCapabilities
    _members: MemberDirectory
    _snapshots: NodeSnapshots | None
    _member_file: MemberFile | None
    """The contents of the ``member`` file, or ``None`` unless this node was converted."""
    _supervisor: Supervisor
    network_listeners: list[Callable[[PeerNetwork], None]] = attrs.field(factory=list, init=False)
    """Callbacks that receive the new peer network after a conversion."""
    _nursery: trio.Nursery | None = attrs.field(default=None, init=False)
    _files: ExitStack = attrs.field(factory=ExitStack, init=False)
    _converting: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _changed: trio.Event = attrs.field(factory=trio.Event, init=False)
    """Wakes ``_maintain_member_file`` after a membership change."""

    @property
    def endpoint(self) -> PeerEndpoint | None:
        """The endpoint on which this node listens for peers, or ``None`` while it is standalone."""
        return self._members.endpoint

    @property
    def address(self) -> MemberAddress | None:
        """This node's addresses according to its ``member`` file, or ``None`` if it has no such file."""
        if self._member_file is None:
            return None
        return MemberAddress(self._config.raft.node_id, self._member_file.advertise_addr, self._member_file.http_url)

    async def start(self, nursery: trio.Nursery, files: ExitStack) -> None:
        """Start the peer network and related tasks in ``nursery`` if this node is a cluster member.

        ``nursery`` and ``files`` are kept for a later conversion. Raises ``OSError`` if the peer address cannot be bound.
        """
        self._nursery = nursery
        self._files = files
        if self._members.network is not None:
            learner = ClusterIdLearner(self._config, self._driver, self._capabilities.growing, self._members)
            self._supervisor.start_soon(nursery, Task("cluster_id", Policy.FATAL, learner.run))
            await self._supervisor.start(nursery, Task("peer_network", Policy.FATAL, self._members.network.run))
            self._start_tasks(nursery)

    def _start_tasks(self, nursery: trio.Nursery) -> None:
        store = self._capabilities.member
        assert store is not None
        self._supervisor.start_soon(
            nursery,
            Task("member_directory", Policy.RESTART, self._members.run),
            Task("corruption_watch", Policy.FATAL, partial(_stop_on_corruption, store)),
        )
        if self._snapshots is not None:
            directory = Path(self._config.storage.data_dir)
            space = CatchUpSpace(directory, self._driver, store, self._capabilities.repairing, self._members.peer_status)
            self._snapshots.space = space
            self._supervisor.start_soon(nursery, Task("catch_up_space", Policy.RESTART, space.run))
        if self._member_file is not None:
            self._driver.membership_listeners.append(self._members_changed)
            self._supervisor.start_soon(nursery, Task("member_file", Policy.RESTART, self._maintain_member_file))

    # -- becoming a member ------------------------------------------------------------------------------------------
    async def begin(self, endpoint: PeerEndpoint, address: MemberAddress) -> None:
        """Convert this node into the only member of a cluster. Does nothing if it is already a member.

        ``address`` is advertised to the other members. Raises ``AyderError`` (not_supported, invalid_request or
        storage_full), in which case the node remains standalone.
        """
        async with self._converting:
            if self._members.network is not None:
                return
            self._require_convertible()
            network = await self._listen(endpoint)
            try:
                incoming = await trio.to_thread.run_sync(IncomingSet, self._config.storage.data_dir)
                record, starts = await self._prepare(endpoint, address)
            except BaseException:
                network.stop()
                raise
            self._become_member(endpoint, network, incoming, record, starts)

    def _require_convertible(self) -> None:
        """Raise ``AyderError`` if this node's storage is unsuitable for a cluster member."""
        if not self._store.survives_restart:
            reason = "it keeps its log in memory, so after a restart it would come back as an empty standalone node"
            raise AyderError(ErrorCode.NOT_SUPPORTED, f"this node cannot become a member of a cluster: {reason}")
        if self._snapshots is None or self._capabilities.growing is None:
            reason = f"the log store {self._config.storage.log!r} does not support converting a standalone node"
            raise AyderError(ErrorCode.NOT_SUPPORTED, f"this node cannot become a member of a cluster: {reason}")
        if self._driver.refuse_until_ns:
            raise AyderError(ErrorCode.STORAGE_FULL, "the disk is full: free some space before adding nodes")

    async def _listen(self, endpoint: PeerEndpoint) -> PeerNetwork:
        assert self._nursery is not None, "the node is not running"
        host, port = endpoint.bind
        try:
            if endpoint.tls is not None:
                files = PeerTls(**attrs.asdict(endpoint.tls))
                await trio.to_thread.run_sync(files.verified_contexts, self._config.raft.node_id)
            network = self._members.new_network(endpoint)
        except (OSError, ProtocolError) as error:
            raise AyderError(ErrorCode.INVALID_REQUEST, f"this node's certificate files cannot be used: {error}") from error
        try:
            await self._supervisor.start(self._nursery, Task("peer_network", Policy.FATAL, network.run))
        except OSError as error:
            reason = f"this node cannot listen on {host}:{port} for the other members: {error.strerror or error}"
            raise AyderError(ErrorCode.INVALID_REQUEST, reason) from error
        return network

    async def _prepare(self, endpoint: PeerEndpoint, address: MemberAddress) -> tuple[StartRecord, StartFile | None]:
        """Write the files that a member needs at its next start. They are ignored until the log names another member."""
        store = self._capabilities.growing
        tls = endpoint.tls
        assert store is not None
        member_file = MemberFile(
            cluster_id=store.cluster_id,
            advertise_addr=address.advertise_addr,
            http_url=address.http_url,
            tls_ca=tls.ca if tls else "",
            tls_certificate=tls.certificate if tls else "",
            tls_key=tls.key if tls else "",
        )
        run_id = int.from_bytes(os.urandom(8), "little")
        begin = partial(begin_start, self._config.storage.data_dir, incarnation=store.incarnation, run_id=run_id)
        try:
            await self._driver.between_writes(partial(store.record_founders, self._config.raft.node_id))
            await trio.to_thread.run_sync(save_member, self._config.storage.data_dir, member_file)
            record, starts = await trio.to_thread.run_sync(begin)
        except StorageFull as full:
            raise AyderError(ErrorCode.STORAGE_FULL, str(full)) from full
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            raise AyderError(
                ErrorCode.STORAGE_FULL,
                f"cannot write to {self._config.storage.data_dir}: {error.strerror}; free some space before adding nodes",
            ) from error
        self._member_file = member_file
        return record, starts

    def _become_member(
        self, endpoint: PeerEndpoint, network: PeerNetwork, incoming: IncomingSet, record: StartRecord, starts: StartFile | None
    ) -> None:
        """Connect all components to the peer network. This is synchronous, so no task sees a partly converted node."""
        nursery = self._nursery
        assert nursery is not None and self._snapshots is not None
        if starts is not None:
            self._files.callback(starts.close)
        self._driver.consensus.begin_reports(record)
        self._driver.connect(network, has_polled_peers=network.is_polled, starts=starts)
        self._supervisor.start_soon(nursery, Task("snapshots", Policy.FATAL, self._snapshots.exchange(network, incoming).run))
        self._members.connected(endpoint, network)
        for listener in self.network_listeners:
            listener(network)
        self._start_tasks(nursery)
        logger.info("listening for other cluster members", extra={"listens": f"{endpoint.bind[0]}:{endpoint.bind[1]}"})

    # -- the member file ----------------------------------------------------------------------------------------------
    def _members_changed(self) -> None:
        self._changed.set()

    def _others(self) -> tuple[OtherMember, ...]:
        consensus = self._driver.consensus
        known = with_known_addresses(self._config, consensus.membership).addresses
        others = [address for address in known if address.node_id != consensus.node_id]
        return tuple(OtherMember(other.node_id, other.advertise_addr, other.http_url) for other in others)

    async def _maintain_member_file(self) -> None:
        """Keep the ``member`` file up to date until cancelled, and write it again if it is deleted or damaged.

        The file lists the other members. It also says whether any of them is a voter, because only then can this node count on
        another to repair its log.
        """
        consensus = self._driver.consensus
        store = self._capabilities.growing
        assert self._member_file is not None and store is not None
        self._members_changed()
        while True:
            with trio.move_on_at(next_wake(trio.current_time(), _CHECK_INTERVAL_S)):
                await self._changed.wait()
            self._changed = trio.Event()
            while consensus.membership.is_joint or consensus.membership_index > consensus.commit_index:
                await self._driver.wait_changed()
            others_vote = any(name != consensus.node_id for name in consensus.voters)
            member_file = msgspec.structs.replace(self._member_file, others_vote=others_vote, others=self._others())
            if not consensus.membership.members:
                continue
            if member_file == self._member_file and not await trio.to_thread.run_sync(self._is_member_file_lost):
                continue
            try:
                await trio.to_thread.run_sync(save_member, self._config.storage.data_dir, member_file)
            except OSError as error:
                logger.warning("cannot write the member file; retrying", extra={"reason": str(error)})
                await trio.sleep(_RETRY_S)
                self._members_changed()
                continue
            self._member_file = member_file
            store.serve_member(others_vote)

    def _is_member_file_lost(self) -> bool:
        directory = self._config.storage.data_dir
        try:
            return load_member(directory) is None and os.path.exists(f"{directory}/{LOCK_FILE}")  # not the whole directory
        except CorruptLog:
            return True
        except OSError:  # a lack of descriptors, for example, says nothing about the file
            return False


async def _stop_on_corruption(log: MemberLogStore) -> None:
    """Stop the node when a read finds corrupt data. The next start truncates the log there, and the leader repairs it."""
    token = trio.lowlevel.current_trio_token()
    corrupted = trio.Event()
    log.on_rot(lambda: token.run_sync_soon(corrupted.set))
    await corrupted.wait()
    await trio.sleep(_EXIT_DELAY_S)
    raise LostBytes(
        "the disk lost or corrupted data that had been synced. Restart this node: it will repair itself from the other nodes"
    )
