"""Mutation testing with classic Raft implementation bugs, each written as a patch of one or two methods.

``MUTANTS`` lists them, along with the mutants of the other components. A mutant is killed if a simulated run fails, a golden
transcript (``story``) changes, or its targeted check (``directed``) fails. ``seeds`` is the number of seeds, counting from 0,
that the simulator needed when last measured with ``python -m tests.system.sim --mutants``; it is 0 if the simulator found
nothing within 20 seconds. A surviving mutant indicates a gap in the test suite.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import attrs

from ayder.model.entries import EntryKind, HardState, LogEntry
from ayder.raft.consensus import Consensus, ReadReady, Ready, Role
from ayder.raft.leader import Leader
from ayder.raft.membership import Membership, MembershipHistory
from ayder.raft.messages import AppendEntries, AppendReply, Barrier, Heartbeat, Outbound, RequestVote, VoteReply
from ayder.raft.node_state import NodeState
from ayder.raft.progress import Progress
from ayder.raft.raft_log import RaftLog
from ayder.raft.repair import Repair
from ayder.raft.restore_agreement import LogEnd
from tests.raft.confirmations import check_confirmations
from tests.raft.transcripts import TESTDATA, run_file
from tests.raft.withdrawal import check_catching_up, check_withdrawal
from tests.system.sim.applier import Applying
from tests.system.sim.component_mutants import PART_MUTANTS, unchained
from tests.system.sim.corpus import Script, run_script
from tests.system.sim.disk import Disk, Frame
from tests.system.sim.kv_mutants import KEY_MUTANTS, cut_segment, mixed_set, rotten_export
from tests.system.sim.mutant import Mutant, applied
from tests.system.sim.node import SimNode
from tests.system.sim.retention_mutants import RETENTION_MUTANTS
from tests.system.sim.world import Failure

__all__ = [
    "MUTANTS", "Mutant", "applied", "check_catching_up", "check_withdrawal", "confirmations", "cut_segment", "joint_commit",
    "kill", "mixed_set", "rotten_export", "splice", "stories_that_notice", "unchained",
]  # fmt: skip

_OUTDATED_PATCH = (TypeError, AttributeError, NameError)
"""What a mutant raises once it no longer fits the code that it patches. That must not count as detecting its bug."""


def kill(mutant: Mutant, seeds: range) -> tuple[int, Failure] | None:
    """Return the first seed that detects a mutant and its failure, or ``None`` if no seed does."""
    with applied(mutant):
        for seed in seeds:
            try:
                run_script(Script.of_seed(seed))
            except Failure as error:
                if isinstance(error.__cause__, _OUTDATED_PATCH):
                    raise
                return seed, error
    return None


def stories_that_notice(mutant: Mutant) -> list[str]:
    """Return the names of the golden transcripts in ``tests/raft/testdata`` that change under this mutant."""
    noticed = []
    with applied(mutant):
        for path in sorted(TESTDATA.glob("*.txt")):
            text = path.read_text(encoding="utf-8")
            try:
                same = run_file(text) == text
            except _OUTDATED_PATCH:
                raise
            except Exception:  # an internal assertion of the core also counts as detection
                same = False
            if not same:
                noticed.append(path.stem)
    return noticed


# -- votes ----------------------------------------------------------------------------------------------------------------
def _voted_from_memory(self: Consensus) -> Ready | None:
    ready = _take_ready(self)
    if ready is None or ready.hard_state is None:
        return ready
    self.in_flight = attrs.evolve(ready, hard_state=None)
    return self.in_flight


_take_ready = Consensus.take_ready
_adopt_term = Consensus._adopt_term
_written = SimNode.written
_step = Consensus.step


def _persisted_without_state(self: Consensus) -> None:
    ready = self.in_flight
    assert ready is not None
    self.in_flight = attrs.evolve(ready, hard_state=HardState(self.current_term, self.voted_for))
    _persisted(self)


_persisted = Consensus.persisted


def _votes_leave_early(self: SimNode, ready: Ready) -> None:
    _leave_early(self, ready, VoteReply)


def _acks_leave_early(self: SimNode, ready: Ready) -> None:
    _leave_early(self, ready, AppendReply)


def _leave_early(self: SimNode, ready: Ready, kind: type[Any]) -> None:
    for outbound in ready.messages:
        if isinstance(outbound.message, kind):
            self.send(outbound)


def _keep_vote(self: Consensus, term: int) -> None:
    voted_for = self.voted_for
    _adopt_term(self, term)
    self.voted_for = voted_for


def _count_by_counter(self: Consensus, message: VoteReply) -> None:
    poll = self._poll
    if poll is None or message.poll_term != poll.term or message.pre_vote != poll.pre_vote:
        return
    if message.granted:  # count a repeated vote as the vote of another node
        others = [name for name in self.membership.all_voters if name not in poll.granted]
        poll.granted.add(message.sender if message.sender not in poll.granted or not others else others[0])
    self._count_votes(poll)


def _count_stale_votes(self: Consensus, message: Any) -> None:
    if isinstance(message, VoteReply) and message.granted and not message.pre_vote and self._poll and not self._poll.pre_vote:
        self._poll.granted.add(message.sender)
        self._count_votes(self._poll)
        return
    _step(self, message)


def _stand_at_once(self: Consensus) -> None:
    self._reset_election_timer()
    if self.membership.is_voter(self.node_id) and not self.damaged:
        self._start_election(transfer=False)


def _refuse_without_term(self: Consensus, message: RequestVote) -> None:
    granted = (
        message.term > self.current_term
        and self.log.is_up_to_date(message.last_index, message.last_term)
        and not self.damaged
        and not self._leader_is_alive()
    )
    self._reply(message.sender, VoteReply(message.term - 1, self.node_id, message.term, granted, pre_vote=True))


def _pre_vote_takes_term(self: Consensus, message: RequestVote) -> None:
    if message.term > self.current_term + 1:
        self._adopt_term(message.term - 1)
    _on_pre_vote(self, message)


_on_pre_vote = Consensus._on_pre_vote


# -- logs -----------------------------------------------------------------------------------------------------------------
def _old_terms_welcome(self: Consensus, message: Any) -> None:
    if isinstance(message, AppendEntries) and message.term < self.current_term and self.role is not Role.LEADER:
        self._on_append_entries(message)
        return
    _step(self, message)


def _prev_term_unchecked(self: Consensus, message: AppendEntries) -> None:
    if message.prev_index <= self.last_index:
        message = attrs.evolve(message, prev_term=self.log.term_at(message.prev_index) or 0)
    _on_append_entries(self, message)


_on_append_entries = Consensus._on_append_entries


def _never_truncate(self: RaftLog, prev_index: int, entries: Any) -> Any:
    fresh = [entry for entry in entries if entry.index > self.last_index]
    fresh = [entry for entry in fresh if entry.term >= self.last_term]
    self.append(fresh)
    return None, fresh


def _always_truncate(self: RaftLog, prev_index: int, entries: Any) -> Any:
    first = max(prev_index, self.commit_index) + 1
    fresh = [entry for entry in entries if entry.index >= first]
    truncated = first if first <= self.last_index else None
    if truncated is not None:
        self.truncate(truncated)
    self.append(fresh)
    return truncated, fresh


def _ack_last_index(self: Consensus, leader_id: str, index: int, commit_index: int) -> None:
    _acknowledge(self, leader_id, self.last_index, min(commit_index, index))


_acknowledge = Consensus._acknowledge


def _commit_unclamped(self: Consensus, leader_id: str, index: int, commit_index: int) -> None:
    self._commit(min(commit_index, self.last_index))
    _acknowledge(self, leader_id, index, 0)


def _heartbeat_commit_unclamped(self: Consensus, message: Any) -> None:
    self._commit(min(message.commit_index, self.last_index))
    _on_heartbeat(self, message)


_on_heartbeat = Consensus._on_heartbeat


def _tell_commit_unclamped(self: Leader) -> None:
    self._round += 1
    for name in self.progress:
        self.outbox.append(Outbound(name, Heartbeat(self.term, self.node_id, self._log.commit_index, self._round)))


def _commit_any_term(self: Consensus) -> None:
    if self.leadership is not None:
        self._commit(self.leadership.majority_index(self.log.persisted_index))


def _count_unsynced_self(self: Leader, persisted_index: int) -> dict[str, int]:
    match = {name: progress.match_index for name, progress in self.progress.items()}
    match[self.node_id] = self._log.last_index
    return match


def _count_stale_acks(self: Consensus, message: Any) -> None:
    if isinstance(message, AppendReply) and message.accepted and self.leadership is not None and message.term < self.current_term:
        index = min(message.index, self.last_index)
        self.leadership.on_append_reply(attrs.evolve(message, index=index))
        self._advance_commit()
        return
    _step(self, message)


def _no_noop(self: Consensus) -> None:
    _become_leader(self)
    assert self.leadership is not None
    if len(self.membership.members) > 1:
        self.log.truncate(self.last_index)
        self.leadership.term_start_index = self.term_start_index = 0


_become_leader = Consensus._become_leader


# -- driver and disk --------------------------------------------------------------------------------------------------------
def _fsync_error_ignored(self: Disk, choose: random.Random) -> None:
    """Treat the write as durable, whether or not it reached the disk."""
    assert self._writing is not None
    frames, hard_state, snapshot, _ = self._writing
    self._writing = ([], hard_state, snapshot, False)
    self.frames += [frame for frame in frames if choose.random() < 0.3]
    for frame in frames:
        self._place(frame.entry)


def _skip_holes(self: Disk) -> None:
    self.entries.clear()
    kept = []
    for frame in self.frames:
        if frame.good and frame.entry.index <= self.last_index + 1:
            self._place(frame.entry)
            kept.append(frame)
    self.frames, self.synced = kept, len(kept)
    if self.snapshot is not None and self.last_index < self.snapshot.meta.index:
        self.install(self.snapshot)


def _renumbered(self: Disk) -> None:
    """Skip a corrupt frame and renumber the following entries to close the gap."""
    self.entries.clear()
    kept = [frame for frame in self.frames if frame.good]
    for frame in kept:
        position = min(frame.entry.index, self.last_index + 1)
        self._place(attrs.evolve(frame.entry, index=position))
    self.frames, self.synced = kept, len(kept)
    if self.snapshot is not None and self.last_index < self.snapshot.meta.index:
        self.install(self.snapshot)


def _unchained(self: Disk, frame: Frame, before: int) -> bool:
    return frame.good and frame.entry.index <= self.last_index + 1


def _no_damage(self: Disk) -> None:
    self.rotten = False


def _apply_everything(self: Applying, core: Consensus) -> int:
    return core.persisted_index


# -- reads ------------------------------------------------------------------------------------------------------------------
def _read_locally(self: Leader, token: Any) -> None:
    self.reads_ready.append(ReadReady(token, self._log.commit_index))


def _read_with_running_round(self: Leader, token: Any) -> None:
    """Confirm the read with the heartbeat round in progress, although that round began before the read arrived."""
    if self._log.commit_index < self.term_start_index:
        self._reads_before_commit.append(token)
        return
    self._reads_by_round.append((self._round, token, self._log.commit_index))
    self._release_reads()


def _read_before_own_commit(self: Leader, token: Any) -> None:
    start, self.term_start_index = self.term_start_index, 0
    _leader_read_index(self, token)
    self.term_start_index = start


_leader_read_index = Leader.read_index


# -- check-quorum -----------------------------------------------------------------------------------------------------------
def _always_in_contact(self: Leader) -> bool:
    return True


# -- membership -------------------------------------------------------------------------------------------------------------
def _single_majority(self: Membership, match_index: Any) -> int:
    return Membership(voters=self.voters).committed_index(match_index) if self.outgoing else _committed_index(self, match_index)


_committed_index = Membership.committed_index


def _vote_of_new_half(self: Membership, granted: Any, refused: Any = ()) -> Any:
    return _membership_vote(attrs.evolve(self, outgoing=()), granted, refused)


_membership_vote = Membership.vote


def _learners_count(self: Membership, match_index: Any) -> int:
    return _committed_index(attrs.evolve(self, voters=(*self.voters, *self.learners), learners=()), match_index)


def _no_rollback(self: MembershipHistory, first_gone: int) -> None:
    while self._history[-1][0] >= first_gone:
        _, membership = self._history.pop()
        if not self._history or self._history[-1][0] < first_gone:
            self._history.append((first_gone - 1, membership))
            return


def _change_any_time(self: Consensus, change: Callable[[], Membership], now_ms: int, *_: Any, **__: Any) -> LogEntry:
    self._require_leadership()
    try:
        membership = change()
    except ValueError as error:
        from ayder.model.errors import AyderError, ErrorCode

        raise AyderError(ErrorCode.INVALID_REQUEST, str(error)) from error
    return self.propose(EntryKind.MEMBERSHIP, membership.encode(), now_ms)


# -- damage, snapshots --------------------------------------------------------------------------------------------------------
def _repaired_early(self: Repair, term: int, verified_index: int, log_end: LogEnd) -> bool:
    has_verified_an_entry = self._barrier is not None and self._barrier.term == term and verified_index > 0
    return _is_due(self, term, verified_index, log_end) or (self.damaged and has_verified_an_entry)


_is_due = Repair.is_due


def _old_incarnations_count(self: Progress, now: int, incarnation: int, damaged: bool, leader_last: int) -> bool:
    self.last_contact = now
    if damaged and self.barrier is None:
        self.barrier = Barrier(incarnation, leader_last)
    self.incarnation = incarnation
    self.damaged = damaged
    return True


def _barrier_at_once(self: Leader, progress: Progress) -> Barrier | None:
    return progress.barrier


def _damaged_copies_count(self: Leader, persisted_index: int) -> dict[str, int]:
    return {name: progress.match_index for name, progress in self.progress.items()} | {self.node_id: persisted_index}


def _founds_alone(self: Repair) -> bool:
    return self.damaged and self._is_founder


def _keep_conflicting_log(self: RaftLog, meta: Any) -> None:
    """Keep the conflicting entries that follow an installed snapshot."""
    if self.last_index <= meta.index:
        _restore(self, meta)
        return
    self.commit_index = max(self.commit_index, meta.index)


_restore = RaftLog.restore


def _snapshot_forgets_membership(self: MembershipHistory, index: int, membership: Membership) -> None:
    _restored(self, index, getattr(self, "current", membership))  # a new history has no membership yet


_restored = MembershipHistory.restored


def _refuses_at_once(self: Leader, target: str) -> None:
    """Reject proposals for the whole time that the transfer target takes to catch up."""
    _transfer(self, target)
    self.rejects_proposals = True


_transfer = Leader.transfer


def _stale_timeout_now(self: Consensus, message: Any) -> None:
    from ayder.raft.messages import TimeoutNow

    if isinstance(message, TimeoutNow) and self.role is not Role.LEADER and self.membership.is_voter(self.node_id):
        self.role, self.voted_for = Role.LEADER, self.node_id
        self._become_leader()
        return
    _step(self, message)


def splice() -> None:
    """Check that recovery does not join two histories when a power cut keeps only the end of a pending write."""

    class Second(random.Random):
        """A rigged generator that keeps the last two of three unsynced frames."""

        def __init__(self) -> None:
            super().__init__(0)
            self.draws = iter((0.99, 0.0, 0.0, 0.99))

        def random(self) -> float:
            return next(self.draws)

        def choice(self, options: Any) -> Any:
            return 0.5

    def entries(first: int, last: int, term: int) -> list[LogEntry]:
        return [LogEntry(index, term, EntryKind.BLOCK, 0, b"%d" % term) for index in range(first, last + 1)]

    disk = Disk()
    disk.write(entries(1, 6, 1), HardState(1), None, False)
    disk.sync()
    disk.write(entries(4, 6, 2), None, None, False)
    disk.power_cut(Second(), torn=False, rot=False)
    assert [entry.term for entry in disk.entries] == [1] * 6, disk.entries


def joint_commit() -> None:
    """Check that a commit in a joint configuration needs a majority of both the old and the new voters."""
    joint = Membership(voters=("a", "b", "c"), outgoing=("a", "d", "e"))
    assert joint.committed_index({"a": 5, "b": 5, "c": 5, "d": 2, "e": 1}) == 2


def confirmations() -> None:
    """Check that a follower that waits for a snapshot commits exactly the entries that it shares with the leader."""
    for seed in range(10):
        check_confirmations(seed)


def _confirm_whatever_the_follower_has(self: Leader, peer: str, index: int, term: int) -> None:
    self.outbox.append(Outbound(peer, AppendEntries(self.term, self.node_id, index, term, (), self._log.commit_index)))


def _vote_despite_a_missing_membership(self: Consensus, candidate: RequestVote) -> bool:
    return self.log.is_up_to_date(candidate.last_index, candidate.last_term)


def _step_down_once(self: Consensus, membership_index: int) -> None:
    self._follow(None)


def _stay_withdrawn(self: Consensus) -> None:
    missing_index = self._missing_membership_index
    NodeState._apply_membership(self)
    self._missing_membership_index = missing_index


MUTANTS: tuple[Mutant, ...] = (
    Mutant("vote without log check", ((RaftLog, "is_up_to_date", lambda self, index, term: True),), seeds=1, story="figure_7"),
    Mutant(
        "vote by index only",
        ((RaftLog, "is_up_to_date", lambda self, index, term: index >= self.last_index),),
        seeds=90,
        story="figure_7",
    ),
    Mutant(
        "vote by term only",
        ((RaftLog, "is_up_to_date", lambda self, index, term: term >= self.last_term),),
        seeds=3,
        story="figure_7",
    ),
    Mutant(
        "term and vote in memory",
        ((Consensus, "take_ready", _voted_from_memory), (Consensus, "persisted", _persisted_without_state)),
        seeds=1,
        story="unverified",
    ),
    Mutant("vote sent before sync", ((SimNode, "before_sync", _votes_leave_early),), seeds=1),
    Mutant("vote kept into the next term", ((Consensus, "_adopt_term", _keep_vote),), seeds=1, story="old_terms"),
    Mutant("duplicate votes counted", ((Consensus, "_on_vote_reply", _count_by_counter),), seeds=1, story="old_terms"),
    Mutant("stale votes counted", ((Consensus, "step", _count_stale_votes),), story="old_terms"),
    Mutant("accepts appends of an old term", ((Consensus, "step", _old_terms_welcome),), story="damage"),
    Mutant("previous term unchecked", ((Consensus, "_on_append_entries", _prev_term_unchecked),), seeds=32, story="figure_7"),
    Mutant("conflicts not truncated", ((RaftLog, "accept", _never_truncate),), seeds=3, story="conflicts"),
    Mutant("always truncates", ((RaftLog, "accept", _always_truncate),), seeds=1, story="match_is_prev_plus_length"),
    Mutant("match is the last index", ((Consensus, "_acknowledge", _ack_last_index),), story="match_is_prev_plus_length"),
    Mutant("commit not clamped", ((Consensus, "_acknowledge", _commit_unclamped),), story="match_is_prev_plus_length"),
    Mutant(
        "heartbeat commits unverified",
        ((Consensus, "_on_heartbeat", _heartbeat_commit_unclamped), (Leader, "begin_round", _tell_commit_unclamped)),
        seeds=32,
        story="unverified",
    ),
    Mutant("commits entries of old terms", ((Consensus, "_advance_commit", _commit_any_term),), seeds=1, story="figure_8"),
    Mutant("acknowledges before the sync", ((SimNode, "before_sync", _acks_leave_early),), seeds=1),
    Mutant("leader counts its unsynced copy", ((Leader, "_match_indexes", _count_unsynced_self),), seeds=1, story="slow_disk"),
    Mutant("fsync error ignored", ((Disk, "fail_sync", _fsync_error_ignored),)),
    Mutant("recovery skips holes", ((Disk, "recover", _renumbered),), seeds=44, story="damage"),
    Mutant("recovery skips what does not verify", ((Disk, "recover", _skip_holes),), story="damage"),
    Mutant("rot is cut and forgotten", ((Disk, "found_damage", _no_damage),), story="damage"),
    Mutant("applies what is not committed", ((Applying, "_limit", _apply_everything),), seeds=1),
    Mutant("reads at the leader unconfirmed", ((Leader, "read_index", _read_locally),), seeds=59, story="read_index"),
    Mutant("no entry at the start of a term", ((Consensus, "_become_leader", _no_noop),), seeds=1, story="term_at_start"),
    Mutant("no pre-vote", ((Consensus, "campaign", _stand_at_once),), seeds=8, story="pre_vote"),
    Mutant("no check-quorum", ((Leader, "has_contact", _always_in_contact),), seeds=1, story="check_quorum"),
    Mutant("pre-vote refused without the term", ((Consensus, "_on_pre_vote", _refuse_without_term),), story="pre_vote"),
    Mutant("log records not chained", ((Disk, "accepts", _unchained),), directed="splice"),
    Mutant("stale acknowledgements counted", ((Consensus, "step", _count_stale_acks),), story="stale_acks"),
    # -- additional mutants
    Mutant("pre-vote changes the term", ((Consensus, "_on_pre_vote", _pre_vote_takes_term),), seeds=1, story="pre_vote"),
    Mutant("read joins a round under way", ((Leader, "read_index", _read_with_running_round),), story="read_index"),
    Mutant(
        "read before this term's first commit", ((Leader, "read_index", _read_before_own_commit),), seeds=91, story="read_index"
    ),
    Mutant(
        "joint commit by the new half only",
        ((Membership, "committed_index", _single_majority),),
        seeds=12,
        directed="joint_commit",
    ),
    Mutant("joint votes by the new half only", ((Membership, "vote", _vote_of_new_half),), story="joint_votes"),
    Mutant("learners are counted", ((Membership, "committed_index", _learners_count),), seeds=14, story="joint"),
    Mutant("configuration not rolled back", ((MembershipHistory, "truncated", _no_rollback),), seeds=85, story="joint"),
    Mutant("membership changes overlap", ((Consensus, "_propose_membership", _change_any_time),), seeds=12, story="joint"),
    Mutant("damage cleared by the first verified entry", ((Repair, "is_due", _repaired_early),), seeds=44, story="damage"),
    Mutant(
        "barrier without a majority that excludes the node",
        ((Leader, "_committed_barrier", _barrier_at_once),),
        story="wiped_disk",
    ),
    Mutant("vote not pinned at the repair", ((Repair, "vote", lambda self, term: None),), story="wiped_disk"),
    Mutant("copies of the damaged counted", ((Leader, "_match_indexes", _damaged_copies_count),), story="wiped_disk"),
    Mutant("an empty disk founds by itself", ((Repair, "is_new_cluster", property(_founds_alone)),), story="founding"),
    Mutant(
        "acknowledgements of older incarnations counted", ((Progress, "record_reply", _old_incarnations_count),), story="damage"
    ),
    Mutant(
        "snapshot keeps the conflicting log", ((RaftLog, "restore", _keep_conflicting_log),), story="snapshot_of_a_deposed_leader"
    ),
    Mutant(
        "snapshot without the membership",
        ((MembershipHistory, "restored", _snapshot_forgets_membership),),
        seeds=16,
        story="snapshot_conflict",
    ),
    Mutant("a leader stops before its successor is near", ((Leader, "transfer", _refuses_at_once),), story="transfer_behind"),
    Mutant("hand-over takes the lead without an election", ((Consensus, "step", _stale_timeout_now),), seeds=1, story="transfer"),
    Mutant("compacted entries are not confirmed", ((Leader, "_confirm_committed", lambda *_: None),), directed="confirmations"),
    Mutant(
        "uncommitted entries are confirmed",
        ((Leader, "_confirm_committed", _confirm_whatever_the_follower_has),),
        directed="confirmations",
    ),
    Mutant("an outdated leader stays", ((Consensus, "withdraw", lambda *_: None),), directed="check_withdrawal"),
    Mutant("an outdated leader is elected again", ((Consensus, "withdraw", _step_down_once),), directed="check_withdrawal"),
    Mutant(
        "an outdated node votes for another",
        ((Consensus, "_may_vote_for", _vote_despite_a_missing_membership),),
        directed="check_withdrawal",
    ),
    Mutant("a node stays outdated", ((Consensus, "_apply_membership", _stay_withdrawn),), directed="check_catching_up"),
    *PART_MUTANTS,
    *KEY_MUTANTS,
    *RETENTION_MUTANTS,
)
