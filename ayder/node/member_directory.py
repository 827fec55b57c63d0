"""Keeps the addresses of the other nodes, and asks the peers for those that configuration and log do not name.

Owns: the addresses of the peer network and those for redirects, the exchange of ``MembersQuery`` and ``MembersReply``. Must not
know: which nodes vote, HTTP.

While a node is away, a new node may be added and become leader. The returning node finds it neither in its configuration nor in
its log: it would refuse the connections of that leader, and no other node sends it the entries that name it. So a node that hears
no leader, or lacks the address of a member, asks its peers for the members of the cluster.

Invariants: an answer only opens connections and explains a silence, the log alone says which nodes vote; an address in the
configuration precedes one in the log, and that one precedes an answer; a node answers with what it has *applied*. Source: thesis
4.1; guarantees R-17 and H-8.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable
from typing import Final

import attrs
import trio

from ayder.broker.broker import Broker
from ayder.model.clocks import next_wake
from ayder.model.entries import EntryKind, LogIndex, NodeId
from ayder.model.errors import AyderError, CorruptLog, ErrorCode
from ayder.node.members import OwnPlace, client_urls, located, may_call, older_copy, peer_addresses
from ayder.node.missing_quorum import missing_quorum
from ayder.raft.membership import MemberAddress, Membership
from ayder.raft.messages import InstallSnapshot, MembersQuery, MembersReply, Message, PeerReport
from ayder.raft.peers.frames import ProtocolError
from ayder.raft.peers.handshake import FIRST_WITH_REPORTS
from ayder.raft.peers.network import PeerLimits, PeerNetwork, PeerTls
from ayder.raft.raft_log import RaftLog
from ayder.storage.capabilities import has_segment_files
from ayder.storage.interface import LogStore

__all__ = ["MemberDirectory"]

_QUERY_INTERVAL_S: Final = 1.0
_REPORT_INTERVAL_S: Final = 10.0
_MAX_SKIPPED_NOOPS: Final = 16
logger = logging.getLogger("ayder.node")


class MemberDirectory:
    """The peer network of a node, and the addresses it uses.

    The broker has its driver already. ``place`` is that of this node, ``None`` for a node alone. ``kept``: other members, for a
    node whose log names none any more. Raises ``OSError`` when a certificate cannot be used.
    """

    def __init__(self, broker: Broker, place: OwnPlace | None, kept: tuple[MemberAddress, ...] = ()) -> None:
        self._broker = broker
        self.place = place
        """Where this node listens for the others; ``None`` while it is alone."""
        self.foreign_cluster: Callable[[NodeId, bytes], None] = lambda _peer, _cluster_id: None
        """Called when a peer knows this node by its name, but in another cluster."""
        self._kept = kept
        self._takes_snapshots = has_segment_files(broker.store)
        self._refused_snapshot_at: LogIndex | None = None
        """Where the log ended when a leader offered a snapshot that the log store cannot take."""
        self._newest_reply: MembersReply | None = None
        """With the addresses of all equally new replies."""
        self._logged: set[str] = set()
        self._knows_leaving = False
        """Whether there are addresses of nodes that are removed by a change that is not committed yet."""
        self.network = None if place is None else self.new_network(place)
        """``None`` while this node is alone."""
        if place is not None:
            _mark_stored_entries(broker.driver.consensus.log, broker.store)
        self.renew()
        broker.removal = self.removal

    def new_network(self, place: OwnPlace) -> PeerNetwork:
        """A network for this node that knows no peer yet. Raises ``OSError``, ``ValueError`` as ``PeerNetwork`` does."""
        config, driver = self._broker.config, self._broker.driver
        return PeerNetwork(
            node_id=config.raft.node_id,
            cluster_id=bytes.fromhex(self._broker.store.cluster_id),
            addresses={},
            bind=place.bind,
            tls=PeerTls(**attrs.asdict(place.tls)) if place.tls else None,
            limits=PeerLimits(),
            receive=self.receive,
            next_append=driver.next_append,
            lost=driver.peer_lost,
            receiving=driver.receiving,
            greet=self._greet,
            unreachable=self._cannot_reach,
            log_time_ms=driver.clock_ms,
            erased_index=lambda: self._broker.erased.clean_index,
            foreign_cluster=self._called_by_stranger,
            poller=driver.poller,
        )

    def connected(self, place: OwnPlace, network: PeerNetwork) -> None:
        """This node was alone and is a member from now on."""
        self.place, self.network = place, network
        self.renew()

    def erased_by_peers(self) -> dict[NodeId, LogIndex]:
        """Up to which erasure the other nodes are done, as they reported."""
        peers = {} if self.network is None else self.network.status().peers
        return {name: facts.erased_index for name, facts in peers.items()}

    def _cannot_reach(self, peer: NodeId) -> None:
        self._broker.driver.consensus.rollback.cannot_reach(peer)

    def _called_by_stranger(self, peer: NodeId, cluster_id: bytes) -> None:
        self.foreign_cluster(peer, cluster_id)

    def _greet(self, peer: NodeId, version: int) -> PeerReport | None:
        """The first message of a connection to a peer, if it knows reports."""
        consensus = self._broker.driver.consensus
        if version >= FIRST_WITH_REPORTS:
            return consensus.report_to(peer)
        consensus.rollback.knows_nothing(peer)
        return None

    def renew(self) -> None:
        """Compute the addresses again: the configuration in force changed, or a reply came."""
        config, consensus = self._broker.config, self._broker.driver.consensus
        *before, membership = consensus.possible_memberships
        # A leader that removes itself needs the answers of the others until the change is committed.
        leaving = [one for older in before for one in older.addresses if one.node_id not in membership.members]
        self._knows_leaving = bool(leaving)
        told = (*leaving, *self._told_addresses())
        self._broker.client_urls = client_urls(config, membership, told)
        if self.network is not None:
            self.network.set_addresses(peer_addresses(config, membership, told))

    def _told_addresses(self) -> tuple[MemberAddress, ...]:
        """The addresses in the newest reply: all of them if it is newer than the log, else those of members in the log."""
        reply, members = self._newest_reply, self._broker.driver.consensus.membership.members
        if reply is None:
            return () if members else self._kept
        return tuple(one for one in reply.membership.addresses if self._is_newer_than_log(reply) or one.node_id in members)

    def _is_newer_than_log(self, reply: MembersReply) -> bool:
        return reply.index > self._broker.state.membership_index

    def reasons(self) -> list[str]:
        """Why this node hears no leader, as far as it can tell; for ``/ready``."""
        removal = self.removal()
        if removal is not None:
            return [removal.message]
        facts = self.network.status().peers if self.network is not None else {}
        refusals = [f"{name} refuses this node: {one.refusal}" for name, one in sorted(facts.items()) if one.refusal]
        connected = [name for name, one in facts.items() if one.connected and one.connected_to_us]
        consensus = self._broker.driver.consensus
        if unrelated := ", ".join(sorted(consensus.rollback.unrelated.intersection(connected))):
            refusals.append(
                f"the logs of this node and of {unrelated} belong to different histories, so they do not vote for each other: "
                "`ayder docs operations/lost-disk`"
            )
        return refusals or missing_quorum(consensus, connected)

    def removal(self) -> AyderError | None:
        """What a node answers that was removed; ``None``: it was not, as far as it knows.

        It says where a member is, because its clients can go on there. One that waits to be added has no log yet.
        """
        consensus, reply = self._broker.driver.consensus, self._newest_reply
        if reply is None or consensus.hears_leader or not consensus.last_index:
            return None
        if reply.index < self._broker.state.membership_index or consensus.node_id in reply.membership.members:
            return None
        urls, members = self._broker.client_urls, reply.membership.members
        told = [reply.sender] if reply.sender in members else []  # it surely runs
        where = next((urls[name] for name in (*told, *members) if name in urls), None)
        text = f"this node was removed from the cluster, {reply.sender} says; ask {where or 'another one'}"
        return AyderError(ErrorCode.REMOVED, text, member_url=where)

    @property
    def needs_snapshot(self) -> bool:
        """Whether this node lacks entries that only a snapshot has, and its log store takes none."""
        return self._refused_snapshot_at == self._broker.driver.consensus.last_index

    # -- messages -------------------------------------------------------------------------------------------------
    def receive(self, peer: NodeId, message: Message) -> Callable[[], Awaitable[None]] | None:
        """Handle queries and replies about members; all other messages go to ``Driver.receive``. Raises ``ProtocolError``."""
        if isinstance(message, MembersQuery):
            self._answer(peer)
        elif isinstance(message, MembersReply):
            self._learn(message)
        elif not self._takes_snapshots and isinstance(message, InstallSnapshot):
            self._refused_snapshot_at = self._broker.driver.consensus.last_index
        elif isinstance(message, PeerReport):
            assert self.network is not None
            self.network.reported(message)
            self._broker.driver.receive(peer, message)
            self._log_findings()
        else:
            return self._broker.driver.receive(peer, message)
        return None

    def _answer(self, peer: NodeId) -> None:
        state, consensus = self._broker.state, self._broker.driver.consensus
        members = located(self._broker.config, consensus.membership_at(state.applied_index))
        assert self.network is not None
        self.network.send(peer, MembersReply(consensus.current_term, consensus.node_id, state.membership_index, members))

    def _learn(self, message: MembersReply) -> None:
        assert self.place is not None
        for one in message.membership.addresses:
            if not may_call(self.place, one):
                raise ProtocolError(f"it says that {one.node_id} is at {one.advertise_addr}, which cannot be called")
        before = self._newest_reply
        if before is not None and message.index < before.index:
            return
        if before is not None and message.index == before.index:
            message = attrs.evolve(message, membership=_joined(before.membership, message.membership))
        self._newest_reply = message
        self.renew()
        self._broker.driver.became_answerable()

    async def run(self) -> None:
        """Ask the peers every second while this node hears no leader or lacks an address, report to them now and then.

        Until cancelled.
        """
        consensus = self._broker.driver.consensus
        report_at = 0.0
        while True:
            await trio.sleep_until(next_wake(trio.current_time(), _QUERY_INTERVAL_S))
            self._notice_doubles()
            self._log_findings()
            if self._knows_leaving:
                self.renew()
            if trio.current_time() >= report_at:
                report_at = next_wake(trio.current_time(), _REPORT_INTERVAL_S)
                self._report()
            if not consensus.hears_leader or self._lacks_addresses():
                self._ask()

    def _report(self) -> None:
        assert self.network is not None
        for name in self.network.peers:
            self.network.send(name, self._broker.driver.consensus.report_to(name))

    def _notice_doubles(self) -> None:
        """While a peer prefers another process of this name, this node has no vote."""
        assert self.network is not None
        refusing = frozenset(name for name, one in self.network.status().peers.items() if one.has_duplicate)
        self._broker.driver.consensus.rollback.refused_by = refusing

    def _log_findings(self) -> None:
        """Log once that this node, or the cluster, lost what it had acknowledged."""
        consensus = self._broker.driver.consensus
        together = "a majority of the nodes were started on older copies: all go on with the most complete log among them"
        findings = (
            older_copy(consensus) if consensus.rollback.reason else "",
            together if consensus.repair.resumes_after_restore else "",
            consensus.rollback.contradiction,
        )
        for finding in findings:
            if finding and finding not in self._logged:
                self._logged.add(finding)
                logger.error("the disk or the cluster lost what was acknowledged", extra={"reason": finding})

    def _ask(self) -> None:
        assert self.network is not None
        consensus = self._broker.driver.consensus
        for name in self.network.peers:
            self.network.send(name, MembersQuery(consensus.current_term, consensus.node_id))

    def _lacks_addresses(self) -> bool:
        """Whether the address of a member is unknown."""
        assert self.network is not None
        consensus = self._broker.driver.consensus
        return not {consensus.node_id, *self.network.peers}.issuperset(consensus.membership.members)


def _mark_stored_entries(log: RaftLog, store: LogStore) -> None:
    """Mark the oldest stored entry, the first of the last term, and the newest (``raft/history.py``). Reads the disk."""
    before_last_term, _ = log.last_not_after(log.last_index, log.last_term - 1)
    for first in {log.first_index, max(log.first_index, before_last_term + 1), max(log.first_index, log.last_index)}:
        # A missing mark must not prevent the start. The store records damage that it finds.
        with contextlib.suppress(LookupError, CorruptLog, OSError):
            for index in range(first, min(first + _MAX_SKIPPED_NOOPS, log.last_index) + 1):
                entry = store.read_entries(index, index, 1)[0]
                if entry.kind is not EntryKind.NOOP:
                    log.history.add(entry)
                    break


def _joined(known: Membership, told: Membership) -> Membership:
    """The configuration ``told``, with the addresses that either reply has."""
    places = {one.node_id: one for one in (*known.addresses, *told.addresses) if one.node_id in told.members}
    return attrs.evolve(told, addresses=tuple(places.values()))
