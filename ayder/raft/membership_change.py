"""Checks that a membership change can be committed, and waits until it is complete, for the admin API.

Invariants: success is reported only when the entry is committed in the term in which it was proposed and no joint
configuration remains. An error raised by the proposal itself means that nothing changed. References: thesis 4.3; guarantee
R-14.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

import trio

from ayder.model.entries import EntryKind, LogEntry, LogIndex, Term
from ayder.model.errors import AyderError, ErrorCode
from ayder.raft.consensus import Consensus, Role
from ayder.raft.driver import Driver
from ayder.raft.majority_check import TooFewVoters

_Result = TypeVar("_Result")
_RETRY_S: Final = 0.01


async def with_storage_check(driver: Driver, change: Callable[[LogIndex], Awaitable[_Result]]) -> _Result:
    """Run an idempotent ``change``, for which only the voters that store the next log entry count as a majority.

    Heartbeats would not do, because a member whose disk is full or hangs still replies to them. ``change`` gets the index of
    that entry, and is retried until enough voters have it. The caller must set a timeout. The retries take at most half of what
    remains of it, which leaves the other half for the commit.
    """
    consensus = driver.consensus
    is_only_member = consensus.membership.members == (consensus.node_id,)
    stored_index = 0 if is_only_member else consensus.last_index + 1
    deadline = math.inf
    while True:
        try:
            return await change(stored_index)
        except TooFewVoters as refusal:
            if not refusal.may_still_reply or trio.current_time() >= deadline:
                raise
        halfway = (trio.current_time() + trio.current_effective_deadline()) / 2
        deadline = min(deadline, halfway)
        if consensus.last_index < stored_index:  # not done earlier, so that an invalid or repeated request appends nothing
            consensus.propose(EntryKind.NOOP, b"", consensus.last_time_ms)
            driver.advance()
            driver.poke()
        await trio.sleep(_RETRY_S)


async def confirm(driver: Driver) -> None:
    """Wait until the current configuration is committed and, in a cluster, a quorum confirms this node's leadership.

    The caller must set a timeout. Raises ``AyderError``: commit_timeout (as in ``settle``) or not_leader.
    """
    consensus = driver.consensus
    term = consensus.current_term
    while consensus.membership.is_joint or consensus.membership_index > consensus.commit_index:
        await _next_change(driver, term)
    if not driver.alone:
        await driver.read_barrier()


async def settle(driver: Driver, propose: Callable[[], LogEntry]) -> None:
    """Propose a membership change and wait until it is committed. For a change of voters, wait for both of its entries.

    The caller must set a timeout. Errors from ``propose`` propagate. Raises ``AyderError`` (commit_timeout) if leadership is
    lost before the change is committed.
    """
    consensus = driver.consensus
    entry = propose()
    driver.advance()
    driver.poke()
    while not _is_settled(consensus, entry):
        await _next_change(driver, entry.term)


async def _next_change(driver: Driver, term: Term) -> None:
    if driver.consensus.role is not Role.LEADER or driver.consensus.current_term != term:
        raise AyderError(
            ErrorCode.COMMIT_TIMEOUT, "leadership was lost before the change was committed; it may still be committed"
        )
    await driver.wait_moved()


def _is_settled(consensus: Consensus, entry: LogEntry) -> bool:
    committed = entry.index <= consensus.membership_index <= consensus.commit_index
    was_replaced = consensus.log.term_at(entry.index) not in (entry.term, None)
    return committed and not was_replaced and not consensus.membership.is_joint
