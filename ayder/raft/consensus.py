"""The Raft rules as a state machine without I/O: elections, log replication, commitment, membership changes.

Owns: what each message and each tick changes, and which write must be synced before which message leaves. Must not know: disks,
sockets, clocks, randomness, Trio, what a payload means. Time is a count of ticks; the wall clock and the spread of timeouts are
arguments; the driver reports a finished write with ``persisted``. Nothing here awaits, so each call is atomic for every task.

How it is driven: ``tick``, ``step``, ``propose``, ``read_index`` and the rest change the state at once. Then, in any order:

* ``take_messages``: messages that may leave now. They depend on nothing that is not on disk (heartbeats, pre-votes, refusals);
* ``take_ready``: the next batch for the disk, with the messages that may leave only after it. One batch is in flight at a time
  (ADR 0003): the driver writes it, calls ``persisted`` and sends its messages. A batch of messages only needs no write;
* ``next_append(peer)``: what the stream to that follower should send next. A leader sends while it syncs its own copy, which
  counts only when it was synced (thesis 10.2.1);
* ``take_reads``: linearizable reads that may be served, or that failed.

Invariants (``check_invariants``): the guarantees R-1, R-2, R-4, R-6 ... R-14 and R-16 of docs/guarantees.md, as far as one node
can see them. Source: Raft (extended version) figure 2; thesis 3.4 - 3.10, 4, 6.2, 6.4, 9.6, 10.2.1.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Sequence

from ayder.model.entries import EntryKind, HardState, LogEntry, LogIndex, NodeId, Term
from ayder.model.errors import AyderError, ErrorCode
from ayder.raft.founding import FoundingNode
from ayder.raft.history import mark_of
from ayder.raft.leader import Leader, ReadReady
from ayder.raft.membership import MemberAddress, Membership
from ayder.raft.messages import (
    AppendEntries,
    AppendReply,
    FoundingQuery,
    FoundingReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    Outbound,
    PeerReport,
    RequestVote,
    Snapshot,
    TimeoutNow,
    VoteReply,
)
from ayder.raft.node_state import Poll, Ready, Role
from ayder.raft.progress import ReadRange, SendSnapshot
from ayder.raft.quorum import VoteResult
from ayder.raft.raft_log import LogView

__all__ = ["Consensus", "LogView", "ReadReady", "Ready", "Role"]

_FromLeader = AppendEntries | Heartbeat | InstallSnapshot


class Consensus(FoundingNode):
    """One node of a Raft group. The module header gives the order of calls, ``NodeState`` the constructor and the properties."""

    # -- time -----------------------------------------------------------------------------------------------------
    def tick(self) -> None:
        """One tick passed. A node that heard no leader for an election timeout stands for election (thesis 3.4)."""
        self._tick_reports()
        if self.leadership is not None:
            self.leadership.tick()
            if not self.leadership.has_contact():
                self._follow(None)
            return
        self._silent_ticks += 1
        if self._silent_ticks % self._heartbeat_ticks == 0:
            self._ask_founders()
        if self.in_flight is not None:  # a vote for itself would have to wait for the same disk
            return
        self._ticks_waited += 1
        if self._has_waited_enough():
            self.campaign()

    # -- elections ------------------------------------------------------------------------------------------------
    def campaign(self) -> None:
        """Begin a pre-vote, if this node may stand for election (thesis 9.6). The only voter stands at once."""
        assert self.role is not Role.LEADER, self
        self._draw_timeout()
        if not self._memberships.may_stand(self.node_id, self.commit_index) or not self.may_vote or not self._may_win:
            return
        if self.awaited_founders:
            return
        if self.membership.all_voters == (self.node_id,):
            self._stand(transfer=False)
            return
        self.role, self.leader_id = Role.FOLLOWER, None
        self._poll = Poll(self.current_term + 1, pre_vote=True, transfer=False, granted={self.node_id})
        self._send_now += self._requests(self._poll)

    def _stand(self, *, transfer: bool) -> None:
        """Begin an election in a new term. The vote for itself counts, and the requests leave, when term and vote are synced."""
        self._adopt_term(self.current_term + 1)
        self.role = Role.CANDIDATE
        self.voted_for = self.node_id
        self._poll = Poll(self.current_term, pre_vote=False, transfer=transfer)
        self._send_after_sync += self._requests(self._poll)
        self._draw_timeout()

    def _requests(self, poll: Poll) -> list[Outbound]:
        request = RequestVote(
            poll.term, self.node_id, self.log.last_index, self.log.last_term, pre_vote=poll.pre_vote, transfer=poll.transfer
        )
        return [Outbound(name, request) for name in self.membership.all_voters if name != self.node_id]

    @property
    def _may_win(self) -> bool:
        return self.log.is_up_to_date(self.last_index, self.last_term)

    def _leader_is_alive(self) -> bool:
        """Whether this node leads, or heard its leader within an election timeout: then it refuses elections (thesis 4.2.3)."""
        return self.role is Role.LEADER or (self.leader_id is not None and self._silent_ticks < self._election_ticks)

    def _on_pre_vote(self, message: RequestVote) -> None:
        """Answer whether this node would vote for the sender. Nothing changes here (guarantee R-11)."""
        granted = (
            message.term > self.current_term
            and self.log.is_up_to_date(message.last_index, message.last_term)
            and self.may_vote
            and not (self._leader_is_alive() or self._goes_first(message))
        )
        term = message.term - 1 if granted else self.current_term
        self._answer(message.sender, VoteReply(term, self.node_id, message.term, granted, pre_vote=True))

    def _on_request_vote(self, message: RequestVote) -> None:
        granted = (
            message.term == self.current_term
            and self.voted_for in (None, message.sender)
            and self.log.is_up_to_date(message.last_index, message.last_term)
            and self.may_vote
        )
        if granted:
            self._hard_state_changed |= self.voted_for is None
            self.voted_for = message.sender
            self._ticks_waited = 0
        reply = VoteReply(self.current_term, self.node_id, message.term, granted)
        if granted:
            self._send_after_sync.append(Outbound(message.sender, reply))
        else:
            self._answer(message.sender, reply)

    def _on_vote_reply(self, message: VoteReply) -> None:
        poll = self._poll
        if poll is None or message.poll_term != poll.term or message.pre_vote != poll.pre_vote:
            return
        (poll.granted if message.granted else poll.refused).add(message.sender)
        self._count_votes(poll)

    def _count_votes(self, poll: Poll) -> None:
        result = self.membership.vote(poll.granted, poll.refused)
        if result is VoteResult.LOST:
            self.role, self._poll = Role.FOLLOWER, None
        elif result is VoteResult.WON and poll.pre_vote:
            self._stand(transfer=False)
        elif result is VoteResult.WON:
            self._become_leader()

    def _become_leader(self) -> None:
        self.role, self.leader_id, self._poll = Role.LEADER, self.node_id, None
        self.leadership = Leader(
            self.node_id, self.current_term, self.log, self.membership,
            election_ticks=self._election_ticks, heartbeat_ticks=self._heartbeat_ticks, limits=self.limits,
        )  # fmt: skip
        self.term_start_index = self.leadership.term_start_index
        self._append_own(EntryKind.NOOP, b"", self._last_time_ms)

    def _adopt_term(self, term: Term) -> None:
        """Enter a newer term as a follower without a leader. Answers of older terms that still wait for the disk are dropped."""
        assert term > self.current_term, (term, self)
        self.current_term, self.voted_for = term, None
        self._hard_state_changed = True
        self._verified_index = 0
        self._send_after_sync.clear()
        self._follow(None)

    def _follow(self, leader_id: NodeId | None) -> None:
        """Become or stay a follower. Reads of a leader that steps down fail, its proposals end unknown (guarantee R-12)."""
        if self.leadership is not None:
            self.remember()
            self._released_reads += self.leadership.fail_reads()
            self.leadership = None
            self._draw_timeout()
        self.role, self.leader_id, self._poll = Role.FOLLOWER, leader_id, None
        if leader_id is not None:
            self._ticks_waited = self._silent_ticks = 0

    # -- messages -------------------------------------------------------------------------------------------------
    def step(self, message: Message) -> None:
        """A message arrived. One of an older term changes nothing; its sender learns the newer term (guarantee R-10)."""
        assert message.sender != self.node_id, message
        if isinstance(message, PeerReport):
            if self._on_peer_report(message):
                self._follow(None)
            elif (beginning := self._begin_anew()) is not None and beginning.term > self.current_term:
                self._adopt_term(beginning.term)  # else another member has begun before, and asked for a vote in that term
            return
        self.rollback.spoke(message.sender)
        if isinstance(message, RequestVote) and message.sender in self.rollback.unrelated:
            return  # if it won, it would exclude the nodes that share this history, even if they are the majority
        if isinstance(message, RequestVote) and message.pre_vote:
            self._on_pre_vote(message)
            return
        if isinstance(message, FoundingQuery):
            self._on_founding_query(message)
            return
        if isinstance(message, FoundingReply):
            self._on_founding_reply(message)
            return
        if message.term > self.current_term:
            if isinstance(message, RequestVote) and not message.transfer and self._leader_is_alive():
                return
            self._adopt_term(message.term)
        if message.term < self.current_term:
            self._answer_stale(message)
            return
        self._dispatch(message)

    def _dispatch(self, message: Message) -> None:
        """Handle a message of the current term. The most frequent kinds come first."""
        check = self.rollback
        if (check.contradiction or message.sender in check.unrelated) and isinstance(message, _FromLeader):
            self._follow(message.sender)  # without an answer: this node does not count
            if not check.contradiction:
                check.led_by_other_history(message.sender)
                self._keep_log()
            return
        match message:
            case AppendReply():
                self._on_append_reply(message)
            case AppendEntries():
                self._on_append_entries(message)
            case HeartbeatReply():
                self._on_heartbeat_reply(message)
            case Heartbeat():
                self._on_heartbeat(message)
            case RequestVote():
                self._on_request_vote(message)
            case VoteReply():
                self._on_vote_reply(message)
            case InstallSnapshot():
                self._on_install_snapshot(message)
            case TimeoutNow():
                self._on_timeout_now(message)
            case _:
                raise TypeError(f"{type(message).__name__} is not a message of consensus")

    def objection(self, message: Message) -> str | None:
        """Why no correct member can have sent this message, ``None`` if one can. The driver refuses and logs such a message."""
        leads = self.leadership is not None
        if leads and message.term == self.current_term and isinstance(message, _FromLeader):
            return f"it says that it leads term {message.term}, and so does this node"
        if isinstance(message, AppendReply) and leads and message.accepted and message.index > self.last_index:
            return f"it says that it holds entry {message.index}, this leader has {self.last_index}"
        if isinstance(message, AppendEntries):
            terms = [message.prev_term, *(entry.term for entry in message.entries), message.term]
            return None if terms == sorted(terms) else f"the terms of its entries go back: {terms}"
        if isinstance(message, InstallSnapshot) and not 0 < message.snapshot.meta.term <= message.term:
            return f"a snapshot of term {message.snapshot.meta.term} comes from a leader of term {message.term}"
        return None

    def wants_snapshot(self, message: InstallSnapshot) -> bool:
        """Whether the data of this snapshot are needed; if not, ``step`` answers without them."""
        meta = message.snapshot.meta
        fresh = message.term >= self.current_term and meta.index > self.commit_index
        keeps_log = self.rollback.contradiction or message.sender in self.rollback.unrelated
        return fresh and not keeps_log and not self.log.matches(meta.index, meta.term)

    def _answer_stale(self, message: Message) -> None:
        if isinstance(message, RequestVote):
            self._answer(message.sender, VoteReply(self.current_term, self.node_id, message.term, granted=False))
        elif isinstance(message, _FromLeader):
            self._answer(message.sender, self._heartbeat_reply(0))

    def _on_timeout_now(self, _message: TimeoutNow) -> None:
        if self.membership.is_voter(self.node_id) and self.may_vote:
            self._stand(transfer=True)

    # -- following ------------------------------------------------------------------------------------------------
    def _on_append_entries(self, message: AppendEntries) -> None:
        assert self.role is not Role.LEADER, (message, self)
        self._follow(message.sender)
        if message.barrier is not None:
            self.repair.ordered(message.barrier, self.current_term, message.sender)
        prev_index, last = message.prev_index, message.prev_index + len(message.entries)
        contradiction = self.log.contradiction(prev_index, message.prev_term, message.entries)
        if contradiction is None and self.log.matches(prev_index, message.prev_term):
            contradiction = self.log.forked_before(prev_index, message.entries)
        if contradiction is not None:
            self.rollback.contradicted(message.sender, contradiction, is_committed=contradiction <= self.commit_index)
        elif prev_index < self.last_index and self.log.history.excludes([mark_of(entry) for entry in message.entries]):
            self.rollback.led_by_other_history(message.sender)
        if self.rollback.contradiction:
            self._keep_log()
            return
        self._settled_index = self._settled_index or max(prev_index, message.commit_index)
        if prev_index >= self.commit_index and not self.log.matches(prev_index, message.prev_term):
            hint_index, hint_term = self.log.last_not_after(prev_index, message.prev_term)
            self._answer(message.sender, self._append_reply(False, prev_index, hint_index, hint_term))
            return
        truncated, fresh = self.log.accept(prev_index, message.entries)
        if truncated is not None:
            self._truncated(truncated)
        self._appended(fresh)
        self._verified(message.sender, last, message.commit_index)

    def _keep_log(self) -> None:
        """Nothing will replace this log here, so all of it is to be read and saved, with what is being written just now."""
        self.log.commit_to(self.log.persisted_index)
        self.remember()

    def _verified(self, leader_id: NodeId, index: LogIndex, commit_index: LogIndex) -> None:
        """This log equals the leader's up to ``index``: acknowledge that when it is synced (guarantee R-8), commit no further."""
        self._verified_index = max(self._verified_index, index)
        self._commit(min(commit_index, index))
        self._send_after_sync.append(Outbound(leader_id, self._append_reply(True, index)))

    def _on_heartbeat(self, message: Heartbeat) -> None:
        assert self.role is not Role.LEADER, (message, self)
        self._follow(message.sender)
        self._commit(min(message.commit_index, self._verified_index))
        self._answer(message.sender, self._heartbeat_reply(message.round))

    def receiving_from(self, peer: NodeId) -> bool:
        """Part of a long message arrived. If it comes from the leader and a heartbeat is overdue, count it as one and say so.

        Heartbeats queue behind the message. Without this, an entry that takes an election timeout to transfer would depose every
        leader that sends it. The reply names round 0, so it confirms no read.
        """
        if peer != self.leader_id or self._silent_ticks <= self._heartbeat_ticks or self.rollback.contradiction:
            return False
        self._follow(peer)
        self._answer(peer, self._heartbeat_reply(0))
        return True

    def _on_install_snapshot(self, message: InstallSnapshot) -> None:
        assert self.role is not Role.LEADER, (message, self)
        self._follow(message.sender)
        meta = message.snapshot.meta
        if meta.index > self.commit_index:
            if self.log.matches(meta.index, meta.term):
                self._commit(meta.index)  # the log holds all of it: keep what follows
            else:
                self.log.restore(meta)
                self._settled_index = 0
                self._memberships.restored(meta.index, meta.membership)
                self._configure()
                self._snapshot_to_install = message.snapshot
                self.observe_log_time(meta.log_time_ms)
        self._verified(message.sender, meta.index, meta.index)

    def _append_reply(self, accepted: bool, index: LogIndex, hint_index: LogIndex = 0, hint_term: Term = 0) -> AppendReply:
        return AppendReply(
            self.current_term, self.node_id, accepted, index, hint_index, hint_term,
            incarnation=self.repair.incarnation, damaged=self.repair.damaged,
        )  # fmt: skip

    def _heartbeat_reply(self, round: int) -> HeartbeatReply:
        verified = min(self._verified_index, self.log.persisted_index)
        return HeartbeatReply(self.current_term, self.node_id, round, verified, self.repair.incarnation, self.repair.damaged)

    # -- leading --------------------------------------------------------------------------------------------------
    def _demand_leadership(self) -> Leader:
        if self.leadership is None:
            raise AyderError(ErrorCode.NOT_LEADER, "this node does not lead", leader_url=None)
        return self.leadership

    def propose(self, kind: EntryKind, payload: bytes, now_ms: int) -> LogEntry:
        """Append one entry to the leader's log. Raises ``AyderError`` (not_leader) elsewhere: it surely did not happen.

        ``now_ms`` is log time; an entry never has less of it than the one before.
        """
        if self._demand_leadership().holds_back:
            raise AyderError(ErrorCode.NOT_LEADER, "this node is handing over its leadership", leader_url=None)
        return self._append_own(kind, payload, now_ms)

    def _append_own(self, kind: EntryKind, payload: bytes, now_ms: int) -> LogEntry:
        self._last_time_ms = max(self._last_time_ms, now_ms)
        entry = LogEntry(self.log.last_index + 1, self.current_term, kind, self._last_time_ms, payload)
        self.log.append((entry,))
        self._appended((entry,))
        return entry

    def read_index(self, token: Hashable) -> None:
        """Begin a linearizable read: ``take_reads`` returns ``token`` with the index to wait for. Raises as ``propose`` does."""
        self._demand_leadership().read_index(token)

    def transfer_leadership(self, target: NodeId | None = None) -> NodeId:
        """Hand over to a voter (by default the one with the longest log). It catches up first; then proposals are refused until
        it took over or failed.

        Raises ``AyderError``: not_leader, or no_quorum when there is no other voter.
        """
        lead = self._demand_leadership()
        target = lead.best_successor() if target is None else target
        if target is None or target == self.node_id or target not in self.voters:
            raise AyderError(ErrorCode.NO_QUORUM, "there is no other voter to hand over to")
        lead.transfer(target)
        return target

    def add_learner(self, node_id: NodeId, now_ms: int, addresses: Collection[MemberAddress] = ()) -> LogEntry:
        """Add a member without a vote; ``addresses`` say where it is, when no configuration file does.

        Raises ``AyderError``: not_leader, change_in_progress, invalid_request.
        """
        return self._change(lambda: self.membership.with_learner(node_id, addresses), now_ms)

    def promote(self, node_ids: NodeId | Collection[NodeId], now_ms: int) -> LogEntry:
        """Make learners that are caught up voters, all in one joint configuration. Raises as ``add_learner`` does."""
        names = _names(node_ids)
        return self._change(lambda: self.membership.promoting(*names), now_ms, caught_up=names)

    def remove(self, node_ids: NodeId | Collection[NodeId], now_ms: int) -> LogEntry:
        """Remove members, this leader too: it steps down when that is committed. Raises as ``add_learner`` does."""
        return self._change(lambda: self.membership.removing(*_names(node_ids)), now_ms)

    def _change(self, change: Callable[[], Membership], now_ms: int, caught_up: Collection[NodeId] = ()) -> LogEntry:
        """Propose a configuration: one change at a time, and none before an entry of this term is committed.

        Without the second condition two leaders could each commit a change (the bug of single-server changes found in 2015).
        """
        lead = self._demand_leadership()
        pending = self.membership.is_joint or self.membership_index > self.commit_index
        if pending or self.commit_index < self.term_start_index:
            raise AyderError(ErrorCode.CHANGE_IN_PROGRESS, "a change of the membership is not committed yet")
        try:
            membership = change()
        except ValueError as error:
            raise AyderError(ErrorCode.INVALID_REQUEST, str(error)) from error
        for name in caught_up:
            if not lead.is_caught_up(name):
                raise AyderError(ErrorCode.CHANGE_IN_PROGRESS, f"{name} has not caught up yet")
        if not membership.has_quorum(lead.whole(membership.all_voters)):
            raise AyderError(ErrorCode.CHANGE_IN_PROGRESS, "too many of its voters would be damaged; they are repaired first")
        return self.propose(EntryKind.MEMBERSHIP, membership.encode(), now_ms)

    def next_append(self, peer: NodeId) -> AppendEntries | ReadRange | SendSnapshot | None:
        """See ``Leader.next_append``; ``None`` also when this node does not lead."""
        return self.leadership.next_append(peer) if self.leadership else None

    def append_read(self, asked: ReadRange, entries: Sequence[LogEntry]) -> AppendEntries | None:
        """See ``Leader.append_read``; ``None`` also when this node does not lead."""
        return self.leadership.append_read(asked, entries) if self.leadership else None

    def snapshot_message(self, asked: SendSnapshot, snapshot: Snapshot) -> InstallSnapshot | None:
        """See ``Leader.snapshot_message``; ``None`` also when this node does not lead."""
        return self.leadership.snapshot_message(asked, snapshot) if self.leadership else None

    def snapshot_progress(self, peer: NodeId) -> None:
        """See ``Leader.snapshot_progress``."""
        if self.leadership:
            self.leadership.snapshot_progress(peer)

    def peer_reset(self, peer: NodeId) -> None:
        """See ``Leader.peer_reset``."""
        if self.leadership:
            self.remember()  # the peer may be gone, and come back with less than it has confirmed
            self.leadership.peer_reset(peer)

    def _on_append_reply(self, message: AppendReply) -> None:
        if self.leadership is not None:
            self.leadership.on_append_reply(message)
            self._propose_barrier(self.leadership)
            self._advance_commit()

    def _on_heartbeat_reply(self, message: HeartbeatReply) -> None:
        if self.leadership is not None:
            self.leadership.on_heartbeat_reply(message)
            self._propose_barrier(self.leadership)

    def _propose_barrier(self, lead: Leader) -> None:
        """For a follower that lost synced bytes: the entry up to which it must be repaired (ADR 0019)."""
        if lead.barrier_wanted():
            self._append_own(EntryKind.NOOP, b"", self._last_time_ms)

    def _advance_commit(self) -> None:
        lead = self.leadership
        if lead is None:
            return
        candidate = lead.majority_index(self.log.persisted_index)
        if candidate >= self.term_start_index:  # counting copies commits entries of the current term only (thesis 3.6.2)
            self._commit(candidate)
        if self.leadership is not None:  # a leader that removed itself has just stepped down
            self.leadership.hand_over_if_ready()

    def _commit(self, index: LogIndex) -> None:
        if index <= self.commit_index:
            return
        self.log.commit_to(index)
        lead = self.leadership
        if lead is None:
            return
        lead.committed()
        if lead.progress and self.membership_index <= index:
            self._membership_committed(lead)

    def _membership_committed(self, lead: Leader) -> None:
        """After a joint configuration comes C(new). A leader that is not in it steps down (thesis 4.2.2)."""
        if self.membership.is_joint:
            self._append_own(EntryKind.MEMBERSHIP, self.membership.settled().encode(), self._last_time_ms)
        elif not self.membership.is_voter(self.node_id):
            lead.resign()
            self._send_now += lead.take_outbox()
            self._follow(None)

    def persisted(self) -> None:
        """The batch in flight is synced: this node's copy and vote count now, and the messages of the batch may leave."""
        ready = self.in_flight
        assert ready is not None, "nothing was handed out"
        self.in_flight = None
        self.log.written()
        if ready.snapshot is not None:
            self.log.installed()
        if ready.repaired and not self.repair.unsaved:
            self.repair.done()
        if self.rollback.contradiction:
            self.log.commit_to(self.log.persisted_index)
        poll = self._poll
        if self.role is Role.CANDIDATE and poll is not None and ready.hard_state == HardState(poll.term, self.node_id):
            poll.granted.add(self.node_id)
            self._count_votes(poll)
        self._advance_commit()

    def refused(self) -> tuple[LogEntry, ...]:
        """The disk had no room: nothing of the batch in flight was written, and none of its messages left this node.

        Where the group had no other member since this node started, no other disk can hold the entries: they are forgotten, and
        returned. Else they may be on their way to members, removed ones too: they stay, and the next ``take_ready`` has them
        again.
        """
        ready = self.in_flight
        assert ready is not None, self
        self.in_flight = None
        self._hard_state_changed |= ready.hard_state is not None
        self.repair.unsaved |= ready.damaged_incarnation > 0
        if ready.remembered is not None:
            self.memory.refused()
        if self._had_other_members:
            self.log.put_back()
            self._snapshot_to_install = self._snapshot_to_install or ready.snapshot
            self._send_after_sync[:0] = [sent for sent in ready.messages if sent.message.term == self.current_term]
            return ()
        assert not self.log.unwritten, "entries were proposed behind ones that were refused"
        if ready.entries:
            self.log.forget_unwritten(ready.entries[0].index)
            self._truncated(ready.entries[0].index)
            if self.last_index < self.term_start_index:
                self._follow(None)
        return ready.entries


def _names(node_ids: NodeId | Collection[NodeId]) -> Collection[NodeId]:
    return (node_ids,) if isinstance(node_ids, str) else node_ids
