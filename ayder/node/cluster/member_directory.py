"""Tracks the addresses of the other nodes, and asks peers for any that the configuration and the log do not give.

While a node is down, a new node may be added and become leader. The returning node finds that leader in neither its
configuration nor its log, so it would reject the leader's connections, and no other node would send it the entries that name
the leader. A node that has no leader, or lacks a member's address, therefore sends its peers a ``MembersQuery``.

A reply is used only to open connections and to explain why there is no leader; the log alone determines which nodes vote.
Addresses from the configuration take precedence over those from the log, and those over addresses from a reply. A node
replies with the last membership that it has applied. See section 4.1 of the Raft thesis, and guarantees R-17 and H-8.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

import attrs
import trio

from ayder.broker.reading.erasure_mask import ErasedRecords
from ayder.broker.state.machine import StateMachine
from ayder.config.settings import Config
from ayder.model.clocks import next_wake
from ayder.model.entries import LogIndex, NodeId
from ayder.model.errors import AyderError, ErrorCode
from ayder.node.cluster.log_samples import mark_stored_entries
from ayder.node.cluster.members import (
    PeerEndpoint,
    client_urls,
    may_connect,
    peer_addresses,
    stale_directory_message,
    with_known_addresses,
)
from ayder.node.cluster.membership_conflicts import MembershipConflicts
from ayder.node.cluster.missing_quorum import missing_quorum
from ayder.raft.driver import Driver
from ayder.raft.membership import MemberAddress, Membership
from ayder.raft.messages import (
    EntryRequest,
    InstallSnapshot,
    MembershipNotice,
    MembersQuery,
    MembersReply,
    Message,
    PeerReport,
    Probe,
    ProbeReply,
    RecordsReply,
    RecordsRequest,
)
from ayder.raft.peers.frames import ProtocolError
from ayder.raft.peers.network import PeerLimits, PeerNetwork, PeerStatus, PeerTls
from ayder.storage.capabilities import has_segment_files
from ayder.storage.interface import LogStore

_QUERY_INTERVAL_S: Final = 1.0
_REPORT_INTERVAL_S: Final = 10.0
logger = logging.getLogger("ayder.node")


@attrs.define(eq=False, repr=False, slots=False)
class MemberDirectory:
    """A node's peer network and the addresses that it uses.

    ``endpoint`` is ``None`` for a standalone node. ``saved_addresses`` come from the ``member`` file, and are used only if
    the node has lost its log. Raises ``OSError`` if a certificate cannot be used.
    """

    _config: Config
    _state: StateMachine
    _driver: Driver
    _store: LogStore
    _erased: ErasedRecords
    endpoint: PeerEndpoint | None
    """The endpoint on which this node listens for peers, or ``None`` while it is standalone."""
    _saved_addresses: tuple[MemberAddress, ...] = ()
    conflicts: MembershipConflicts = attrs.field(kw_only=True)

    def __attrs_post_init__(self) -> None:
        self.foreign_cluster: Callable[[NodeId, bytes], None] = lambda _peer, _cluster_id: None
        """Called when a peer addresses this node by its id but has a different cluster id."""
        self.repair_message: Callable[[RecordsRequest | RecordsReply | EntryRequest], None] = lambda _message: None
        """Called with the messages by which members repair damaged records."""
        self.probe_message: Callable[[Probe | ProbeReply], None] = lambda _message: None
        """Called with the messages by which members measure their links."""
        self._takes_snapshots = has_segment_files(self._store)
        self._rejected_snapshot_at: LogIndex | None = None
        """This log's last index when a leader last offered a snapshot that the log store cannot install, or ``None``."""
        self._newest_reply: MembersReply | None = None
        """The newest membership reported by a peer, with the addresses from all replies about that membership, or ``None``."""
        self._logged: set[str] = set()
        self._knows_leaving = False
        """Whether the current addresses include nodes whose removal is not committed yet."""
        self.network = None if self.endpoint is None else self.new_network(self.endpoint)
        if self.endpoint is not None:
            mark_stored_entries(self._driver.consensus.log, self._store)
        self.client_urls: dict[str, str] = {}
        """The URL at which each member serves clients, by node id."""
        self.renew()

    def new_network(self, endpoint: PeerEndpoint) -> PeerNetwork:
        """Create a peer network with no peers yet. Raises ``OSError`` or ``ValueError``, as ``PeerNetwork`` does."""
        driver = self._driver
        return PeerNetwork(
            node_id=self._config.raft.node_id,
            cluster_id=bytes.fromhex(self._store.cluster_id),
            addresses={},
            bind=endpoint.bind,
            tls=PeerTls(**attrs.asdict(endpoint.tls)) if endpoint.tls else None,
            limits=PeerLimits(),
            receive=self.receive,
            next_append=driver.next_append,
            lost=driver.peer_lost,
            receiving=driver.receiving,
            greet=self._greet,
            unreachable=self._cannot_reach,
            log_time_ms=driver.clock_ms,
            erased_index=lambda: self._erased.clean_index,
            foreign_cluster=self._on_foreign_cluster,
            poller=driver.poller,
            epochs=self.conflicts,
        )

    def connected(self, endpoint: PeerEndpoint, network: PeerNetwork) -> None:
        """Start using ``network`` after this standalone node has become a cluster member."""
        self.endpoint = endpoint
        self.network = network
        self.renew()

    def erased_by_peers(self) -> dict[NodeId, LogIndex]:
        """Return the log index up to which each peer reports that it has completed erasures."""
        return {name: status.erased_index for name, status in self.peer_status().items()}

    def connected_peers(self) -> list[NodeId]:
        return [name for name, status in self.peer_status().items() if status.connected]

    def peer_status(self) -> Mapping[NodeId, PeerStatus]:
        """Return the status of each peer connection. Empty for a standalone node."""
        return {} if self.network is None else self.network.status().peers

    def _cannot_reach(self, peer: NodeId) -> None:
        self._driver.consensus.rollback.cannot_reach(peer)
        if self.network is not None and not self.network.is_connected_to_us(peer):
            self._driver.peer_gone(peer)

    def _on_foreign_cluster(self, peer: NodeId, cluster_id: bytes) -> None:
        self.foreign_cluster(peer, cluster_id)

    def _greet(self, peer: NodeId) -> PeerReport:
        """Return the summary of this node's state that opens a connection to ``peer``."""
        return self._driver.consensus.report_to(peer)

    def renew(self) -> None:
        """Recompute the peer addresses and client URLs after a membership change or a peer's ``MembersReply``."""
        *older, membership = self._driver.consensus.possible_memberships
        # A leader that removes itself needs responses from the others until the change is committed.
        leaving = [address for old in older for address in old.addresses if address.node_id not in membership.members]
        self._knows_leaving = bool(leaving)
        fallback = (*leaving, *self._learned_addresses())
        self.client_urls = client_urls(self._config, membership, fallback)
        if self.network is not None:
            self.network.set_addresses(peer_addresses(self._config, membership, fallback))

    def _learned_addresses(self) -> tuple[MemberAddress, ...]:
        """Return the member addresses learned from peers or, for a node without a log, from the ``member`` file.

        If the peers' information is no newer than this node's log, only addresses of current members are included.
        """
        reply = self._newest_reply
        members = self._driver.consensus.membership.members
        if reply is None:
            return () if members else self._saved_addresses
        if reply.index > self._state.membership_index:
            return reply.membership.addresses
        return tuple(address for address in reply.membership.addresses if address.node_id in members)

    def no_leader_reasons(self) -> list[str]:
        removal = self.removal()
        if removal is not None:
            return [removal.message]
        peers = self.peer_status()
        refusing = [name for name, peer in sorted(peers.items()) if peer.refusal and not peer.is_too_old]
        reasons = [f"{name} refuses this node: {peers[name].refusal}" for name in refusing]
        reasons += self.conflicts.no_leader_reasons()
        if self.network is not None:
            reasons += self.network.version_warnings()
        connected = [name for name, peer in peers.items() if peer.connected and peer.connected_to_us]
        consensus = self._driver.consensus
        if unrelated := ", ".join(sorted(consensus.rollback.unrelated.intersection(connected))):
            reasons.append(
                f"the logs of this node and of {unrelated} belong to different histories, so they do not vote for each other: "
                "`ayder docs operations/lost-disk`"
            )
        if reasons or self.conflicts.is_outdated:
            return reasons
        return missing_quorum(consensus, connected)

    def removal(self) -> AyderError | None:
        """Return the error to send to clients if this node knows that it was removed from the cluster, or else ``None``.

        The error includes the URL of a current member, so that clients can continue there. A node with an empty log is
        waiting to be added and does not count as removed.
        """
        consensus = self._driver.consensus
        reply = self._newest_reply
        if reply is None or consensus.hears_leader or not consensus.last_index:
            return None
        if reply.index < self._state.membership_index or consensus.node_id in reply.membership.members:
            return None
        urls = self.client_urls
        members = reply.membership.members
        preferred = [reply.sender] if reply.sender in members else []  # the sender is known to be up
        url = next((urls[name] for name in (*preferred, *members) if name in urls), None)
        text = f"this node was removed from the cluster, according to {reply.sender}; send requests to {url or 'another node'}"
        return AyderError(ErrorCode.REMOVED, text, member_url=url)

    @property
    def needs_snapshot(self) -> bool:
        """Whether this node can catch up only from a snapshot, which its log store cannot install."""
        return self._rejected_snapshot_at == self._driver.consensus.last_index

    # -- messages -------------------------------------------------------------------------------------------------
    def receive(self, peer: NodeId, message: Message) -> Callable[[], Awaitable[None]] | None:
        """Handle membership queries and replies, and pass other messages to ``Driver.receive``. Raises ``ProtocolError``."""
        if isinstance(message, MembersQuery):
            self._reply(peer)
        elif isinstance(message, MembersReply):
            self._learn(message)
            self.conflicts.received_members(message)
        elif isinstance(message, MembershipNotice):
            self.conflicts.received_notice(message)
        elif isinstance(message, RecordsRequest | RecordsReply | EntryRequest):
            self.repair_message(message)
        elif isinstance(message, Probe | ProbeReply):
            self.probe_message(message)
        elif not self._takes_snapshots and isinstance(message, InstallSnapshot):
            self._rejected_snapshot_at = self._driver.consensus.last_index
        elif isinstance(message, PeerReport):
            assert self.network is not None
            self.network.reported(message)
            self.conflicts.received_report(message)
            self._driver.receive(peer, message)
            self._log_findings()
        else:
            return self._driver.receive(peer, message)
        return None

    def _reply(self, peer: NodeId) -> None:
        state = self._state
        consensus = self._driver.consensus
        members = with_known_addresses(self._config, consensus.membership_at(state.applied_index))
        assert self.network is not None
        self.network.send(peer, MembersReply(consensus.current_term, consensus.node_id, state.membership_index, members))

    def _learn(self, message: MembersReply) -> None:
        assert self.endpoint is not None
        for address in message.membership.addresses:
            if not may_connect(self.endpoint, address):
                raise ProtocolError(
                    f"the peer gave {address.advertise_addr} as the address of {address.node_id}, which is invalid or, without "
                    "TLS, not a loopback address"
                )
        before = self._newest_reply
        if before is not None and message.index < before.index:
            return
        if before is not None and message.index == before.index:
            message = attrs.evolve(message, membership=_merged(before.membership, message.membership))
        self._newest_reply = message
        self.renew()
        self._driver.became_answerable()

    async def run(self) -> None:
        """Send the peers periodic reports, and query them every second while a leader or an address is missing.

        Runs until cancelled.
        """
        network = self.network
        consensus = self._driver.consensus
        assert network is not None
        report_at = 0.0
        reported_index = 0
        while True:
            await trio.sleep_until(next_wake(trio.current_time(), _QUERY_INTERVAL_S))
            self._detect_duplicates()
            self._log_findings()
            if self._knows_leaving:
                self.renew()
            # The peers keep the entries that this node has not confirmed, so they are told of progress promptly.
            has_progressed = consensus.confirmed_index != reported_index
            # The peers' warning about a stale node would expire between two reports at the usual interval.
            if trio.current_time() >= report_at or has_progressed or consensus.is_stale:
                report_at = next_wake(trio.current_time(), _REPORT_INTERVAL_S)
                reported_index = consensus.confirmed_index
                for name in network.peers:
                    network.send(name, consensus.report_to(name))
            has_leader_lost_entries = consensus.rollback.contradiction and not consensus.rollback.has_other_history
            if has_leader_lost_entries:  # they may include a membership, and a leader does not ask
                for name in network.peers:
                    self._reply(name)
            knows_all_addresses = {consensus.node_id, *network.peers}.issuperset(consensus.membership.members)
            if has_leader_lost_entries or not (consensus.hears_leader and knows_all_addresses):
                for name in network.peers:
                    network.send(name, MembersQuery(consensus.current_term, consensus.node_id))

    def _detect_duplicates(self) -> None:
        """Suspend this node's vote while any peer is connected to another process with the same node id."""
        rejecting = frozenset(name for name, peer in self.peer_status().items() if peer.has_duplicate)
        self._driver.consensus.rollback.refused_by = rejecting

    def _log_findings(self) -> None:
        """Log each detected loss of acknowledged data, on this node or in the cluster, once."""
        consensus = self._driver.consensus
        findings = []
        if consensus.rollback.reason:
            findings.append(stale_directory_message(consensus))
        if consensus.repair.agreement is not None:
            findings.append("nodes were started on stale data directories; they continue from the most complete log of all")
        for finding in (*findings, consensus.rollback.contradiction):
            if finding and finding not in self._logged:
                self._logged.add(finding)
                logger.error("this node or the cluster has lost acknowledged data", extra={"reason": finding})


def _merged(known: Membership, reported: Membership) -> Membership:
    """Return the membership ``reported``, adding any addresses of its members that only ``known`` has."""
    candidates = (*known.addresses, *reported.addresses)
    addresses = {address.node_id: address for address in candidates if address.node_id in reported.members}
    return attrs.evolve(reported, addresses=tuple(addresses.values()))
