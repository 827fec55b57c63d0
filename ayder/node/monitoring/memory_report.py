"""Reports what uses a node's memory, and warns if the node might not be able to start again.

A node that starts holds, at worst, both its checkpoint and the decoded state. It should therefore have as much free memory
as its next checkpoint is large.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

import attrs
import trio

from ayder.broker.cleaning.sealing import Sealer
from ayder.broker.queues.restrictions.memory_guard import RECORD_BYTES
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.queues import Queue
from ayder.broker.time_slices import TimeSlice
from ayder.model.clocks import next_wake
from ayder.node.monitoring.host_info import MemoryUse, memory_limit, memory_meter
from ayder.node.monitoring.metrics import Metrics
from ayder.runtime import cgroups, platform
from ayder.runtime.memory import MemoryMeter

logger = logging.getLogger("ayder.node")

LIMIT_INTERVAL_S: Final = 5.0
_TRIM_INTERVAL_S: Final = 60.0
_FAILURE_BYTES: Final = 200
"""Memory of one failure reason, apart from its text."""


@attrs.define(eq=False)
class MemoryReport:
    meter: MemoryMeter
    _state: StateMachine
    _sealer: Sealer
    _uses: Mapping[str, Callable[[], int]]
    """For each use of memory outside the replicated state, a cheap function that estimates its bytes."""
    _next_trim_at: float = attrs.field(default=-math.inf, init=False)
    _read_limit_bytes: int = attrs.field(init=False, default=attrs.Factory(lambda self: self.meter.limit_bytes, takes_self=True))
    """The limit that the system reported last."""
    _high_bytes: int | None = attrs.field(default=None, init=False)
    queue_bytes: int = attrs.field(default=0, init=False)
    """The memory of all queues at the last ``describe``. Counting it can take too long for one step of the event loop."""

    async def follow_limits(self) -> None:
        """Read the limits periodically, because a container or a systemd unit can be resized while the node runs."""
        while True:
            limit_bytes, self._high_bytes = await trio.to_thread.run_sync(_read_limits)
            if limit_bytes != self._read_limit_bytes:
                logger.info("the memory limit has changed", extra={"old": self._read_limit_bytes, "new": limit_bytes})
                self._read_limit_bytes = limit_bytes
                self.meter.adopt_limit(memory_meter(limit_bytes))
            await trio.sleep_until(next_wake(trio.current_time(), LIMIT_INTERVAL_S))

    def _uses_without_queues(self) -> dict[str, int]:
        uses = {name: estimate() for name, estimate in self._uses.items()}
        uses["idempotency_keys"] = self._state.catalogue.key_sweeper.total_bytes()
        uses["kv"] = self._state.kv.memory_bytes
        return uses

    def known_bytes(self) -> int:
        """Return the memory of the uses that are cheap to estimate."""
        return sum(self._uses_without_queues().values())

    async def describe(self) -> MemoryUse:
        uses = self._uses_without_queues()
        uses["queues"] = self.queue_bytes = await self._all_queue_bytes()
        uses["frontends"] = self.meter.counted_frontend_bytes()
        used_bytes = self.meter.used_bytes()
        uses["other"] = max(0, used_bytes - sum(uses.values()))
        use = MemoryUse(used_bytes=used_bytes, limit_bytes=self.meter.limit_bytes, restart_bytes=self.restart_bytes(), uses=uses)
        if self._high_bytes is not None:
            use["high_bytes"] = self._high_bytes
        return use

    async def _all_queue_bytes(self) -> int:
        total = 0
        time_slice = TimeSlice()
        for queue in list(self._state.queues.by_id.values()):
            total += _queue_bytes(queue)
            await time_slice.next_if_over()
        return total

    def restart_bytes(self) -> int:
        checkpoint_bytes = self._sealer.checkpoint_bytes or self._state.restored_bytes
        key_bytes = self._state.catalogue.key_sweeper.total_bytes()  # they can outgrow a checkpoint long before the next one
        return self.meter.used_bytes() + max(checkpoint_bytes, key_bytes)

    def warnings(self) -> list[str]:
        limit_bytes = self.meter.limit_bytes
        if self.restart_bytes() > limit_bytes and trio.current_time() >= self._next_trim_at:
            self._next_trim_at = trio.current_time() + _TRIM_INTERVAL_S
            platform.release_free_memory()  # otherwise the warning would outlast the state that caused it
        needed_bytes = self.restart_bytes()
        if needed_bytes <= limit_bytes:
            return []
        problem = f"a restart may not fit in memory: it needs up to {needed_bytes >> 20} MiB of {limit_bytes >> 20} MiB"
        advice = f"Add memory or, if `ayder doctor` shows that idempotency keys use much of it, {self._budget_advice()}"
        return [f"{problem}. {advice}"]

    def advice(self, queue_bytes: int) -> str:
        """Return the largest uses of memory, and how to free some for the queues."""
        uses = Counter(self._uses_without_queues() | {"queues": queue_bytes})
        largest = ", ".join(f"{name.replace('_', ' ')} {size / (1 << 20):,.1f} MiB" for name, size in uses.most_common(2))
        remedy = "find an unneeded queue with `ayder queue ls`, stop its workers and run `ayder queue rm TOPIC GROUP`"
        if uses["idempotency_keys"] > queue_bytes:
            remedy = self._budget_advice()
        return f"The largest uses are {largest}. Add memory, or {remedy}"

    def _budget_advice(self) -> str:
        return (
            f"set topics.idempotency_budget_bytes to {self._fitting_budget_bytes()} on every node; "
            "a write that is retried after more than two minutes may then be stored twice"
        )

    def _fitting_budget_bytes(self) -> int:
        """Return a quarter of the memory limit, or less if a restart, which holds the keys twice, would not fit then."""
        meter = self.meter
        available_bytes = meter.free_bytes() - meter.margin_bytes + self._state.catalogue.key_sweeper.total_bytes()
        budget_bytes = min(available_bytes // 2, meter.limit_bytes // 4)
        budget_bytes = max(budget_bytes, meter.limit_bytes // 64)  # less would save little, and might reject writes
        return max(1, budget_bytes >> 20) << 20

    def supply_metrics(self, metrics: Metrics) -> None:
        metrics.supply("ayder_memory_limit_bytes", lambda: self.meter.limit_bytes)
        metrics.supply("ayder_memory_restart_bytes", self.restart_bytes)


def _read_limits() -> tuple[int, int | None]:
    return memory_limit(), cgroups.memory_high()


def _queue_bytes(queue: Queue) -> int:
    total = 0
    for records in queue.in_flight.values():
        total += records.size * RECORD_BYTES
        if records.failures:
            *_, newest_reason = next(reversed(records.failures.values()))  # it stands for all of them
            total += len(records.failures) * (_FAILURE_BYTES + len(newest_reason))
    return total
