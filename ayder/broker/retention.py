"""Retention: advances the log start offset of partitions that exceed their age or size limit.

The leader decides by its own clock, but each trim goes through the log like any other command. Every node therefore has the
same log start offset at the same index, and a restart changes nothing (guarantee T-2, ADR 0007). ``log_cleaner.py`` frees the
disk space afterwards.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from functools import partial

import attrs
import trio

from ayder.broker.broker import Broker
from ayder.broker.state.partition import Partition
from ayder.broker.state.topics import merge_retention
from ayder.model.clocks import next_wake
from ayder.model.commands import Retention, TrimPartition, TrimPartitions
from ayder.model.errors import AyderError, CorruptLog
from ayder.model.runs import Run

__all__ = ["RetentionEnforcer"]

logger = logging.getLogger("ayder.log_cleaner")

_MAX_TRIMS = 250
"""Maximum number of partitions that one command trims."""
_CHECKS_PER_YIELD = 1000
"""Number of partitions to check before yielding to other tasks."""
_PLANNED_BEFORE_PAUSE, _PAUSE_S = 25, 0.001
"""Partitions to plan between pauses, and seconds to pause, so that the worker thread lets the event loop take the GIL."""


@attrs.frozen(slots=True, kw_only=True)
class _Excess:
    """A partition to trim so that it keeps only records from ``horizon_ms`` on, up to ``max_bytes`` (0 for no limit)."""

    uid: int
    log_start_offset: int
    next_offset: int
    bytes_taken: int
    retained_bytes: int
    horizon_ms: int
    max_bytes: int


class RetentionEnforcer:
    """Checks partitions against their retention policies and proposes trims. ``clock_ms`` returns Unix time in ms."""

    def __init__(self, broker: Broker, clock_ms: Callable[[], int]) -> None:
        self._broker = broker
        self._store = broker.store
        self._clock_ms = clock_ms
        self._policy_version = -1
        self._with_policy: list[tuple[Partition, Retention]] = []
        """The partitions that have a retention limit, cached until ``_policy_version`` is out of date."""
        self._oldest_run_ms: dict[int, tuple[int, int]] = {}
        """Cached (log start offset, log time of the run at that offset), by partition uid."""

    async def run(self) -> None:
        """Enforce retention at each interval, and as soon as a partition exceeds its size, until cancelled."""
        interval_s = self._broker.config.topics.retention_check_ms / 1000
        await self._broker.driver.wait_ready()
        while True:
            with trio.move_on_at(next_wake(trio.current_time(), interval_s)):
                await self._broker.retention_due.wait()
            self._broker.retention_due = trio.Event()
            if not self._broker.driver.ready:
                continue  # only the leader enforces retention
            try:
                await self.enforce()
            except AyderError as error:  # rejected or timed out; the next check retries
                logger.warning("could not enforce retention; will retry", extra={"reason": error.message})
                await trio.sleep(interval_s)

    async def enforce(self) -> None:
        """Trim every partition that is over a limit. Raises ``AyderError``."""
        now_ms, limited = self._clock_ms(), self._limited()
        due = self._due(limited[:_CHECKS_PER_YIELD], now_ms)
        for at in range(_CHECKS_PER_YIELD, len(limited), _CHECKS_PER_YIELD):
            await trio.lowlevel.checkpoint()
            due += self._due(limited[at : at + _CHECKS_PER_YIELD], now_ms)
        if not due:
            return
        trims = await trio.to_thread.run_sync(self._plan, due)
        for at in range(0, len(trims), _MAX_TRIMS):
            await self._broker.execute(TrimPartitions(tuple(trims[at : at + _MAX_TRIMS])))

    def _limited(self) -> list[tuple[Partition, Retention]]:
        """Return the partitions that have a retention limit."""
        state = self._broker.state
        if state.policy_version != self._policy_version:
            self._policy_version = state.policy_version
            self._refresh_policies()
        return self._with_policy

    def _due(self, limited: list[tuple[Partition, Retention]], now_ms: int) -> list[_Excess]:
        """Return the partitions in ``limited`` that may exceed their limit."""
        due = []
        for partition, retention in limited:
            max_bytes, ttl_ms = retention.max_bytes or 0, retention.ttl_ms or 0
            horizon_ms = now_ms - ttl_ms if ttl_ms else 0
            oversize = max_bytes and partition.retained_bytes > max_bytes
            if partition.log_start_offset < partition.next_offset and (
                oversize or (ttl_ms and self._may_be_older(partition, horizon_ms))
            ):
                due.append(
                    _Excess(
                        uid=partition.uid,
                        log_start_offset=partition.log_start_offset,
                        next_offset=partition.next_offset,
                        bytes_taken=partition.bytes_taken,
                        retained_bytes=partition.retained_bytes,
                        horizon_ms=horizon_ms,
                        max_bytes=max_bytes,
                    )
                )
        return due

    def _refresh_policies(self) -> None:
        catalogue = self._broker.state.catalogue
        self._with_policy = []
        for topic in catalogue.by_id.values():
            common = merge_retention(catalogue.default_retention, topic.retention)
            if not (topic.partition_retention or common.ttl_ms or common.max_bytes):
                continue  # the common case, which must be fast: a node may have hundreds of thousands of partitions
            for number, partition in enumerate(topic.partitions):
                own = topic.partition_retention.get(number)
                retention = common if own is None else merge_retention(common, own)
                if retention.ttl_ms or retention.max_bytes:
                    self._with_policy.append((partition, retention))
        self._broker.size_limits = {p.uid: r.max_bytes for p, r in self._with_policy if r.max_bytes}
        self._oldest_run_ms.clear()

    def _may_be_older(self, partition: Partition, horizon_ms: int) -> bool:
        """Return whether the oldest retained record may be older than ``horizon_ms``. This is True unless its time is cached."""
        known = self._oldest_run_ms.get(partition.uid)
        return known is None or known[0] != partition.log_start_offset or known[1] < horizon_ms

    def _plan(self, due: list[_Excess]) -> list[TrimPartition]:
        """Return the trims that bring each partition within its limits. Runs in a worker thread."""
        trims = []
        for number, excess in enumerate(due, 1):
            if number % _PLANNED_BEFORE_PAUSE == 0:
                time.sleep(_PAUSE_S)
            try:
                offset, bytes_before = self._new_log_start(excess)
            except CorruptLog as damage:  # reads of those records fail, but other partitions are still trimmed
                logger.error(
                    "cannot enforce retention on a damaged partition; skipping it",
                    extra={"uid": excess.uid, "damage": str(damage)},
                )
                continue
            if offset > excess.log_start_offset:
                trims.append(TrimPartition(excess.uid, offset, bytes_before))
        return trims

    def _new_log_start(self, excess: _Excess) -> tuple[int, int]:
        """Return the log start offset that brings a partition within its limits, and the total record bytes before it."""
        offset, bytes_before = self._after_horizon(excess)
        if excess.max_bytes and excess.bytes_taken - bytes_before > excess.max_bytes:
            return self._within_size(excess)
        return offset, bytes_before

    def _after_horizon(self, excess: _Excess) -> tuple[int, int]:
        before_start = excess.bytes_taken - excess.retained_bytes
        if not excess.horizon_ms:
            return excess.log_start_offset, before_start
        entry = self._store.find_time(excess.uid, excess.horizon_ms)
        if entry is None or entry.base_offset >= excess.next_offset:
            return excess.next_offset, excess.bytes_taken
        if entry.base_offset > excess.log_start_offset:
            return entry.base_offset, entry.bytes_before
        self._oldest_run_ms[excess.uid] = (excess.log_start_offset, entry.log_time_ms)
        return excess.log_start_offset, before_start

    def _within_size(self, excess: _Excess) -> tuple[int, int]:
        """Return the offset from which the newest records fit in ``max_bytes``, and the total record bytes before it."""
        target = excess.bytes_taken - excess.max_bytes
        entry = self._store.find_bytes(excess.uid, target)
        if entry is None:
            return excess.log_start_offset, excess.bytes_taken - excess.retained_bytes
        if entry.bytes_before >= target:
            return entry.base_offset, entry.bytes_before
        run = self._run_at(excess.uid, entry.base_offset)
        if run is None:
            return excess.log_start_offset, excess.bytes_taken - excess.retained_bytes
        keep_from = next(i for i in range(1, run.count + 1) if entry.bytes_before + run.bytes_until(i) >= target)
        return entry.base_offset + keep_from, entry.bytes_before + run.bytes_until(keep_from)

    def _run_at(self, uid: int, offset: int) -> Run | None:
        """Return the run of records that begins at ``offset``, or ``None`` if it has been deleted in the meantime."""
        reads = self._store.read_runs(uid, offset, max_records=1, max_bytes=1)
        return Run(reads[0].data) if reads and reads[0].entry.base_offset == offset else None

    async def bytes_before(self, partition: Partition, offset: int) -> int:
        """Return the total record bytes appended to the partition before ``offset``, which a trim command must include."""
        if offset < partition.next_offset:
            read = partial(self._store.read_runs, partition.uid, offset, max_records=1, max_bytes=1)
            reads = await trio.to_thread.run_sync(read) if offset > partition.log_start_offset else []
            if offset > partition.log_start_offset and reads:
                entry = reads[0].entry
                return entry.bytes_before + Run(reads[0].data).bytes_until(offset - entry.base_offset)
            return partition.bytes_before_start
        return partition.bytes_taken
