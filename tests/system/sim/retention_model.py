"""The oracle for deletions that a node makes by itself: retention by size and by time, and the expiry of idle groups.

A record's size is the length of its key and its value as they were written, even after it is erased. A partition may lose a
record only if that record is older than the age limit, or if it and the later records exceed the size limit together (T-2).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from typing import TYPE_CHECKING

import attrs

from ayder.broker.state.machine import StateMachine
from ayder.model.runs import Run
from tests.system.sim.knobs import Knobs

if TYPE_CHECKING:
    from tests.system.sim.node import SimNode

__all__ = ["RetentionModel"]


@attrs.define(slots=True)
class _Partition:
    positions: list[int] = attrs.Factory(lambda: [0])
    """The total size of the records before each offset, including the end offset."""
    log_times_ms: list[int] = attrs.Factory(list)
    start: int = 0


class RetentionModel:
    """Follows the committed log of the erasure clients' topic, and checks every deletion."""

    def __init__(self, knobs: Knobs, now_ms: Callable[[], float]) -> None:
        self._now_ms = now_ms
        self._knobs = knobs
        self._partitions: dict[int, _Partition] = {}
        self._groups: set[str] = set()
        self._abandoned_ms: dict[str, float] = {}
        """The simulated time of the last use of each abandoned group. All other groups are in use, and must not expire."""
        self.trimmed_by_size = self.trimmed_by_time = self.groups_expired = 0

    def appended(self, run: Run, log_time_ms: int) -> None:
        """Remember a run of committed records."""
        partition = self._partitions.setdefault(run.uid, _Partition())
        for key, value in zip(run.keys(0, run.count), run.values(0, run.count), strict=True):
            partition.positions.append(partition.positions[-1] + len(key) + len(value))
            partition.log_times_ms.append(log_time_ms)

    def _first_that_fits(self, partition: _Partition) -> int:
        limit = self._knobs.retention_bytes
        return bisect_left(partition.positions, partition.positions[-1] - limit) if limit else 0

    def _first_young(self, partition: _Partition, now_ms: int) -> int:
        limit = self._knobs.retention_ms
        return bisect_left(partition.log_times_ms, now_ms - limit) if limit else 0

    def deletable(self, now_ms: int) -> dict[int, int]:
        """Return, by partition uid, the offset of the first record that is within both limits at log time ``now_ms``."""
        return {uid: max(self._first_that_fits(one), self._first_young(one, now_ms)) for uid, one in self._partitions.items()}

    def applied(self, state: StateMachine) -> None:
        """Check the state after a committed entry."""
        for uid, allowed in self.deletable(state.log_time_ms).items():
            model, found = self._partitions[uid], state.catalogue.partition(uid)
            assert found is not None
            start = found.log_start_offset
            assert start <= allowed, ("T-2: retention deleted a record that is within the limits", uid, start, allowed)
            size = model.positions[-1] - model.positions[start]
            assert found.retained_bytes == size, ("T-2: wrong partition size", uid, found.retained_bytes, size)
            if start <= self._first_that_fits(model):
                self.trimmed_by_size += start - model.start
            else:
                self.trimmed_by_time += start - model.start
            model.start = start
        if self._knobs.group_idle_ms:
            self._check_groups(state)

    def abandoned_group(self) -> str:
        """Return the name of a new consumer group, which the caller uses now and never again."""
        group = f"abandoned-{len(self._abandoned_ms)}"
        self._abandoned_ms[group] = self._now_ms()
        return group

    def _check_groups(self, state: StateMachine) -> None:
        before, self._groups = self._groups, set(state.groups.committed)
        for group in sorted(before - self._groups):
            idle_ms = self._now_ms() - self._abandoned_ms.get(group, self._now_ms())
            assert idle_ms >= self._knobs.group_idle_ms, ("idle groups: a group in use was removed", group, idle_ms)
            self.groups_expired += 1

    def trimmed_in_time(self, node: SimNode, overdue: dict[int, int]) -> None:
        """Check that an undisturbed leader has deleted the records that ``deletable`` listed a while ago."""
        for uid, offset in overdue.items():
            assert self._partitions[uid].start >= offset, ("T-2: records beyond the limits were kept", node, uid, offset)
