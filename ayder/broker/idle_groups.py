"""Removes unused consumer groups: those idle for longer than ``topics.group_idle_ms``, and those whose offsets are obsolete.

A group exists as long as it has a committed offset, so jobs that use a new group name each time would eventually reach
``topics.max_groups``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

import trio

from ayder.broker.broker import Broker
from ayder.broker.state.groups import AT_START
from ayder.broker.state.machine import StateMachine
from ayder.model.clocks import next_wake
from ayder.model.commands import CommitOffset, CommitOffsets, DeleteQueue
from ayder.model.entries import LogIndex
from ayder.model.errors import AyderError, ErrorCode, Outcome
from ayder.model.records import partition_of, topic_of

__all__ = ["IdleGroups", "obsolete_groups", "removal", "remove_groups"]

logger = logging.getLogger("ayder.groups")

_INTERVAL_S: Final = 60.0
_MAX_GROUPS_PER_ROUND: Final = 1_000
_MAX_COMMITS_PER_ENTRY: Final = 2_000
"""Maximum commits per log entry when removing groups, each of which may have an offset in every partition."""
_MAX_SEARCHED: Final = 20_000
"""Maximum number of groups that one request examines when looking for one to evict."""


def removal(group: str, committed: Mapping[int, int]) -> Iterator[CommitOffset]:
    """Yield the commits that remove a group from the partitions in ``committed``, which holds its offsets by uid.

    One reset moves the group to the start of a partition, and a second one removes it. A third would add it again.
    """
    for uid, offset in committed.items():
        for _ in range(1 if offset == AT_START else 2):
            yield CommitOffset(topic_of(uid), partition_of(uid), group, AT_START, True)


async def remove_groups(broker: Broker, names: Iterable[str]) -> LogIndex:
    """Remove the groups' committed offsets and queues, using as many entries as needed, and return the last log index.

    Raises ``AyderError``, whose outcome is "unknown" if the removal is partly done.
    """
    log_index = 0
    try:
        for command in _removal_commands(broker.state, names):
            _, log_index = await broker.execute(command)
    except AyderError as error:
        if log_index and error.code.outcome is Outcome.NOT_APPLIED:
            message = f"the removal stopped partway ({error.message}); send the request again"
            raise AyderError(ErrorCode.COMMIT_TIMEOUT, message) from error
        raise
    return log_index or broker.applied_index


def _removal_commands(state: StateMachine, names: Iterable[str]) -> Iterator[CommitOffsets | DeleteQueue]:
    """Yield the removal commands lazily, from the current state, because groups may commit between two commands."""
    commits, removed = list[CommitOffset](), set[str]()
    for group in names:
        removed.add(group)
        for uid in list(state.groups.committed.get(group, ())):
            if (offset := state.groups.committed.get(group, {}).get(uid)) is not None:
                commits += removal(group, {uid: offset})
            if len(commits) >= _MAX_COMMITS_PER_ENTRY:
                yield CommitOffsets(tuple(commits))
                commits = []
    if commits:
        yield CommitOffsets(tuple(commits))
    yield from [DeleteQueue(queue.queue_id) for queue in state.queues.by_id.values() if queue.group in removed]


def obsolete_groups(state: StateMachine, limit: int) -> dict[str, dict[int, int]]:
    """Return up to ``limit`` groups, with their offsets, whose processed records have all been removed by retention.

    Such a group reads exactly like a new one. Groups with a queue are excluded so that the queue settings are kept.
    """
    found: dict[str, dict[int, int]] = {}
    queues = {queue.group for queue in state.queues.by_id.values()}
    for group, offsets in islice(state.groups.committed.items(), _MAX_SEARCHED):
        if len(found) >= limit:
            break
        if group not in queues and all(_is_obsolete(state, uid, offset) for uid, offset in offsets.items()):
            found[group] = dict(offsets)
    return found


def _is_obsolete(state: StateMachine, uid: int, offset: int) -> bool:
    partition = state.catalogue.partition(uid)
    return partition is not None and offset < partition.log_start_offset


class IdleGroups:
    """Removes groups that have neither read nor committed for ``topics.group_idle_ms`` (0 disables this).

    ``clock_ms`` returns log time.
    """

    def __init__(self, broker: Broker, clock_ms: Callable[[], int]) -> None:
        self._broker = broker
        self._clock_ms = clock_ms
        self._idle_ms = broker.config.topics.group_idle_ms
        self._read_at: dict[str, int] = {}
        """Log time of each group's last read on this node. A group with no recorded activity is timed from its first sweep."""

    def has_read(self, group: str) -> None:
        """Record that a consumer in this group is reading."""
        if self._idle_ms:
            self._read_at[group] = self._clock_ms()

    async def run(self) -> None:
        """Sweep once a minute until cancelled."""
        while self._idle_ms:
            await trio.sleep_until(next_wake(trio.current_time(), _INTERVAL_S))
            if self._broker.driver.ready:
                try:
                    await self.sweep()
                except AyderError as error:  # the next sweep retries
                    logger.info("could not remove idle consumer groups; will retry", extra={"reason": error.message})

    async def sweep(self) -> None:
        """Remove the groups that have been idle for too long. Raises ``AyderError``."""
        now_ms, groups = self._clock_ms(), self._broker.state.groups
        self._read_at = {group: at for group, at in self._read_at.items() if group in groups.committed}

        def is_idle(group: str) -> bool:
            return group in groups.committed and self._last_use(group, groups.committed_at, now_ms) < now_ms - self._idle_ms

        idle = list(filter(is_idle, groups.committed))
        for begin in range(0, len(idle), _MAX_GROUPS_PER_ROUND):
            names = idle[begin : begin + _MAX_GROUPS_PER_ROUND]
            await remove_groups(self._broker, filter(is_idle, names))  # a group may become active while others are removed
            logger.info("removed idle consumer groups", extra={"groups": len(names), "first": names[:1]})

    def _last_use(self, group: str, committed_at: Mapping[str, Mapping[int, int]], now_ms: int) -> int:
        read_ms = self._read_at.setdefault(group, now_ms) if group not in committed_at else self._read_at.get(group, 0)
        return max(read_ms, *committed_at.get(group, {0: 0}).values())
