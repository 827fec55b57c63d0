"""Samples the node's counters every ten seconds for its traffic history."""

from __future__ import annotations

import time
from collections import deque

import trio

from ayder.broker.local_state.produced import Produced
from ayder.broker.state.machine import StateMachine
from ayder.model.clocks import next_wake
from ayder.node.monitoring.metrics import Metrics
from ayder.node.monitoring.traffic_history import INTERVAL_S, MAX_INTERVALS, Totals, TrafficHistory
from ayder.runtime import cgroups
from ayder.storage.interface import LogStore

_MIN_REQUESTS_PER_S = 500
"""Below this request rate, CPU time is not attributed to requests. It went to other work, such as replaying the log."""


class TrafficRecorder:
    """Adds an interval to ``history`` every ten seconds while ``run`` is running."""

    def __init__(self, state: StateMachine, store: LogStore, produced: Produced, metrics: Metrics) -> None:
        self.history = TrafficHistory()
        self._state = state
        self._store = store
        self._produced = produced
        self._metrics = metrics
        self._loop_shares: deque[float] = deque(maxlen=MAX_INTERVALS)
        self._last_sample = self._sample()
        self._throttling: deque[cgroups.Throttling] = deque(maxlen=MAX_INTERVALS)

    async def run(self) -> None:
        while True:
            self.history.observe(trio.current_time(), self._totals())
            self._loop_shares.append(self._loop_share())
            self._last_sample = self._sample()
            self._throttling.append(await trio.to_thread.run_sync(cgroups.cpu_throttling))
            await trio.sleep_until(next_wake(trio.current_time(), INTERVAL_S))

    @property
    def busiest_loop_share(self) -> float:
        """The highest share of one CPU that the event loop has spent serving requests, in any interval of the last hour."""
        return round(max((self._loop_share(), *self._loop_shares)), 2)

    @property
    def earliest_throttling(self) -> cgroups.Throttling:
        """The counts of the CPU quota at the beginning of the history."""
        return self._throttling[0] if self._throttling else cgroups.NEVER_THROTTLED

    def _sample(self) -> tuple[float, float, int]:
        """Return the monotonic time, the event loop's CPU time and the number of responses so far."""
        return time.monotonic(), time.thread_time(), sum(self._metrics.responses_by_class().values())

    def _loop_share(self) -> float:
        """Return the event loop's share of a CPU in the current interval, or 0 if that is too short or has little traffic."""
        seconds, cpu_s, requests = (now - before for now, before in zip(self._sample(), self._last_sample, strict=True))
        if seconds < 1 or requests < _MIN_REQUESTS_PER_S * seconds:
            return 0.0
        return cpu_s / seconds

    def _totals(self) -> Totals:
        metrics = self._metrics
        metrics.forget_topics(self._state.catalogue.by_id)  # a node may never be scraped
        records_out, bytes_out = metrics.out_of_all()
        responses = metrics.responses_by_class()
        return Totals(
            records_in=sum(self._produced.records.values()),
            records_out=records_out,
            bytes_in=sum(self._produced.size_bytes.values()),
            bytes_out=bytes_out,
            requests=sum(responses.values()),
            refused=responses.get(4, 0),
            failed=responses.get(5, 0),
            log_bytes=sum(segment.size_bytes for segment in self._store.segments()),
            produces=metrics.durable_produces(),
            appends=metrics.appends(),
        )
