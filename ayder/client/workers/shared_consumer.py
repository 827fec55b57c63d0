"""The consumer behind ``Group.consume(share=True)``, which reads only the partitions that the leader has assigned to it.

The loop reads in *turns*. Each turn has one assignment, and starts at the group's committed offsets. A turn ends if the leader
offers another assignment, the lease ends, or a node rejects the member. The supervisor then takes these steps:

1. It waits for a running handler, and keeps sending heartbeats. After ``handler_timeout`` it leaves the group instead.
2. It commits what was handled, so that the next owner repeats nothing.
3. It adopts the offer, or joins again if the lease has ended, and begins the next turn.

``membership.py`` has the rules for heartbeats and leases.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

from ayder.client.errors import AyderError, Invalid, PartitionLost, Unavailable
from ayder.client.reading import R
from ayder.client.requests.plans import CallHandler, Pause, Plan, StopSignal, Wait, until_stopped
from ayder.client.requests.session import Session
from ayder.client.several_topics import AssignmentRefused, SeveralTopicsReader
from ayder.client.workers.attempts import reject_unfinished
from ayder.client.workers.consumer import Commit, Consumer, Handling
from ayder.client.workers.membership import NOTHING, REQUEST_S, RETRY_S, Assignment, Membership, TopicPartition
from ayder.client.workers.worker_pool import POLL_S

MEMBER_UNKNOWN = "member_unknown"
"""The error code with which a new leader asks for a heartbeat before a commit."""
_OUTDATED_COMMITS = ("queue_busy", "offset_out_of_range")
"""The error codes that show that workers have taken over the topic, or that the cluster was restored."""
_UNWINDING_S = 0.5
"""How long a handler that was cancelled gets to end, so that the consumer can release its partitions."""

OnRebalance: TypeAlias = Callable[[set[TopicPartition], set[TopicPartition]], object]
logger = logging.getLogger("ayder.client")


@dataclass(frozen=True, slots=True)
class Sharing:
    membership: Membership
    handler_timeout: float
    on_rebalance: OnRebalance | None


@dataclass(slots=True)
class _Turn:
    assignment: Assignment = NOTHING
    number: int = 0
    owned_since: Mapping[TopicPartition, int] = field(default_factory=dict)
    """The number of the turn in which each partition was gained. It shows a loss in a turn that the loop has missed."""
    end: StopSignal = field(default_factory=StopSignal)
    is_rejected: bool = False

    def followed_by(self, assignment: Assignment) -> _Turn:
        number = self.number + 1
        return _Turn(assignment, number, {each: self.owned_since.get(each, number) for each in assignment.partitions})


def is_rejection(error: BaseException) -> bool:
    """Return whether a node has refused to treat the consumer as the owner of its partitions. Nothing has happened then."""
    is_older_node = isinstance(error, Invalid) and error.message.endswith("member: unknown field")
    return is_older_node or isinstance(error, PartitionLost | AssignmentRefused)


class SharedConsumer(Consumer[R]):
    """``commit`` must not retry ``MEMBER_UNKNOWN``, because no heartbeat is sent while the supervisor commits."""

    def __init__(
        self, session: Session, reader: SeveralTopicsReader[R], commit: Commit[R], handling: Handling, sharing: Sharing
    ) -> None:
        super().__init__(session, reader, partial(_commit_as_member, sharing.membership, commit), handling)
        self._assigned_reader = reader
        self._membership = sharing.membership
        self._handler_timeout = sharing.handler_timeout
        self._on_rebalance = sharing.on_rebalance
        self._turn = _Turn()
        self._turn_began = session.backend.event()
        self._call_began_at = 0.0
        self._reported: Mapping[TopicPartition, int] = {}
        """The ``owned_since`` that ``on_rebalance`` has been told of."""

    def run(self, *, signals: bool) -> Plan[None]:
        yield from super().run(signals=signals)
        if not self._is_handling:
            yield from self._report_changes({})

    def stop(self, *, at_once: bool = False) -> None:
        super().stop(at_once=at_once)
        self._turn.end.set()

    # -- the loop ----------------------------------------------------------------------------------------------------
    def loop(self) -> Plan[None]:
        while not self.stopped.is_set:
            turn = self._turn
            if turn.end.is_set:
                self._loop_changed.set()
                yield Wait(self._turn_began, POLL_S)
                continue
            try:
                yield from self._read_turn(turn)
            except AyderError as error:
                if not is_rejection(error):
                    raise
                logger.warning("this consumer will continue from its group's offsets: %s", error)
                turn.is_rejected = True
                turn.end.set()
                self._is_handling = False
                yield Pause(RETRY_S)  # in case the handler causes the same error each time
            if not turn.end.is_set:
                return  # the idle timeout has expired

    def _read_turn(self, turn: _Turn) -> Plan[None]:
        """Return when the turn has ended, or the consumer is idle."""
        if turn.owned_since != self._reported and self._begin_call(turn.end):
            yield from self._report_changes(turn.owned_since)
            self._end_call(())

        reader = self._assigned_reader
        reader.assign(turn.assignment.text, turn.assignment.member)
        while not turn.end.is_set:
            if turn.assignment.partitions or not self._membership.is_waiting:
                yield from self._read_until(turn.end)
                if not self._membership.is_waiting:
                    return
                reader.restart_idle_timeout()
            elif self._membership.has_group_to_itself:
                yield from until_stopped(reader.commit_start(), turn.end)  # or "latest" would skip what arrives meanwhile
            if not turn.end.is_set:
                yield Wait(self._turn_began, POLL_S)

    def _report_changes(self, owned_since: Mapping[TopicPartition, int]) -> Plan[None]:
        gained = {partition for partition, _ in owned_since.items() - self._reported.items()}
        lost = {partition for partition, _ in self._reported.items() - owned_since.items()}
        self._reported = owned_since
        if (callback := self._on_rebalance) is not None and (gained or lost):
            reject_unfinished((yield CallHandler(lambda changes: callback(*changes), (gained, lost))))

    def _begin_call(self, end: StopSignal) -> bool:
        self._call_began_at = self._now()
        # The supervisor cannot notice the end of the lease while the process is paused. A stop may race a new turn.
        if self._call_began_at >= self._membership.expires_at or self.stopped.is_set:
            end.set()
        return super()._begin_call(end)

    def _report(self, error: Exception, what: str, record: R) -> None:
        if not is_rejection(error):
            super()._report(error, what, record)

    # -- the supervisor ----------------------------------------------------------------------------------------------
    def supervise(self) -> Plan[None]:
        yield from super().supervise()
        self._turn.end.set()
        if self._is_handling and not self._has_loop_ended:
            yield Wait(self._loop_changed, _UNWINDING_S)
        if self._has_loop_ended or not self._is_handling:  # otherwise the handler has until the end of the lease
            yield from self._membership.leave()

    def _wait_until(self, time: float) -> Plan[None]:
        membership = self._membership
        turn = self._turn
        if turn.is_rejected:
            turn.is_rejected = False
            membership.doubt_offer()
        yield from self._beat()

        if self._is_handling and self._now() - self._call_began_at >= self._handler_timeout and not membership.has_expired:
            yield from self._give_up_partitions()
        if membership.has_new_offer or membership.has_expired:
            turn.end.set()
        if turn.end.is_set and not (self._is_handling or turn.is_rejected or self.stopped.is_set):
            yield from self._begin_next_turn()

        yield from super()._wait_until(time if membership.has_expired else min(time, membership.due_at))

    def _wait_for_producers(self) -> Plan[None]:
        yield from self._beat()
        yield from super()._wait_for_producers()

    def _beat(self) -> Plan[None]:
        try:
            # After a stop, only a running handler or a flush is worth the wait.
            yield from self._membership.beat() if self.stopped.is_set else until_stopped(self._membership.beat(), self.stopped)
        except AyderError as error:
            self._fail(error)

    def _give_up_partitions(self) -> Plan[None]:
        logger.warning("the handler has not returned within handler_timeout, so this consumer gives up its partitions")
        self._turn.end.set()
        yield from self._commit(is_last=False)
        yield from self._membership.leave()

    def _begin_next_turn(self) -> Plan[None]:
        """Commit, and begin a turn with the offered assignment. If either must wait, a later call tries again."""
        membership = self._membership
        if not (membership.may_adopt or membership.has_expired):
            return
        yield from self._commit(is_last=False)

        may_commit_later = bool(self._uncommitted) and not self._sends.failed
        if membership.has_expired:
            logger.warning("this consumer's lease has ended, so it joins its group again")
            yield from membership.leave()
            membership.rejoin()
        elif membership.may_adopt and not may_commit_later:
            membership.adopt()
        else:
            return
        self._uncommitted = {}  # these are read again
        self._turn = self._turn.followed_by(membership.held)
        self._turn_began.set()


def _commit_as_member(membership: Membership, commit: Commit[R], records: Sequence[R], timeout: float | None) -> Plan[None]:
    """Commit, or drop a commit that can never succeed. Its records are then read again."""
    timeout = timeout or REQUEST_S
    try:
        try:
            yield from commit(records, timeout)
        except Unavailable as error:
            if error.code != MEMBER_UNKNOWN:
                raise
            for _ in range(2):  # a new leader admits a member at its second heartbeat
                membership.doubt_offer()
                yield from membership.beat()
            yield from commit(records, timeout)
    except AyderError as error:
        if error.code not in _OUTDATED_COMMITS and not is_rejection(error):
            raise
        logger.warning("a commit was refused, so handled records may be read again: %s", error)
