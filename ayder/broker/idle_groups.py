"""Removes consumer groups that nobody uses: those idle for longer than a setting allows, and those that read like new ones.

A group exists as long as it has a committed offset, so jobs that make up a name each time would fill ``topics.max_groups``.

Owns: which groups are idle, the task that removes them. Must not know: HTTP, the rules of a commit.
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

__all__ = ["IdleGroups", "outlived_groups", "removal", "remove_groups"]

logger = logging.getLogger("ayder.groups")

_INTERVAL_S: Final = 60.0
_MAX_GROUPS_PER_ROUND: Final = 1_000
_MAX_COMMITS_PER_ENTRY: Final = 2_000
"""Keeps an entry small and quick to apply: a group can have an offset in every partition of every topic."""
_MOST_SEARCHED: Final = 20_000
"""Groups that one request looks at to find room for a new one."""


def removal(group: str, committed: Mapping[int, int]) -> Iterator[CommitOffset]:
    """The commits that make a group unknown in these partitions: a reset to the start removes it where it stands there already.

    ``committed`` has its offsets by uid. One commit too many would make it known again.
    """
    for uid, offset in committed.items():
        for _ in range(1 if offset == AT_START else 2):
            yield CommitOffset(topic_of(uid), partition_of(uid), group, AT_START, True)


async def remove_groups(broker: Broker, names: Iterable[str]) -> LogIndex:
    """Remove the committed offsets and queues of groups, in as many entries as that takes, and return the index of the last.

    Raises ``AyderError``; its outcome is unknown if a part was already removed.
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
    """Each command is built from the state after the previous one, because groups may commit in between."""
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


def outlived_groups(state: StateMachine, most: int) -> dict[str, dict[int, int]]:
    """Up to ``most`` groups that read like new ones, because every record they had processed is gone; with their offsets.
    Those with a queue have its settings to keep."""
    found: dict[str, dict[int, int]] = {}
    queues = {queue.group for queue in state.queues.by_id.values()}
    for group, offsets in islice(state.groups.committed.items(), _MOST_SEARCHED):
        if len(found) >= most:
            break
        if group not in queues and all(_has_outlived(state, uid, offset) for uid, offset in offsets.items()):
            found[group] = dict(offsets)
    return found


def _has_outlived(state: StateMachine, uid: int, offset: int) -> bool:
    partition = state.catalogue.partition(uid)
    return partition is not None and offset < partition.log_start_offset


class IdleGroups:
    """Removes groups that neither read nor committed for ``topics.group_idle_ms``; 0: never. ``clock_ms`` gives log time."""

    def __init__(self, broker: Broker, clock_ms: Callable[[], int]) -> None:
        self._broker = broker
        self._clock_ms = clock_ms
        self._idle_ms = broker.config.topics.group_idle_ms
        self._read_at: dict[str, int] = {}
        """When each group read last, as far as this node knows; groups that it does not know begin when it looks first."""

    def has_read(self, group: str) -> None:
        """A consumer of this group reads."""
        if self._idle_ms:
            self._read_at[group] = self._clock_ms()

    async def run(self) -> None:
        """Look every minute, until cancelled."""
        while self._idle_ms:
            await trio.sleep_until(next_wake(trio.current_time(), _INTERVAL_S))
            if self._broker.driver.ready:
                try:
                    await self.sweep()
                except AyderError as error:  # the next turn tries again
                    logger.info("idle groups stay for now", extra={"reason": error.message})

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
