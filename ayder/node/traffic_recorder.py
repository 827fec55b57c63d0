"""Samples the node's counters every ten seconds for its traffic history."""

from __future__ import annotations

import trio

from ayder.broker.broker import Broker
from ayder.model.clocks import next_wake
from ayder.node.metrics import Metrics
from ayder.node.traffic_history import INTERVAL_S, Totals, TrafficHistory

__all__ = ["TrafficRecorder"]


class TrafficRecorder:
    """Adds an interval to ``history`` every ten seconds while ``run`` is running."""

    def __init__(self, broker: Broker, metrics: Metrics) -> None:
        self.history = TrafficHistory()
        self._broker = broker
        self._metrics = metrics

    async def run(self) -> None:
        """Sample the counters until cancelled."""
        while True:
            self.history.observe(trio.current_time(), self._totals())
            await trio.sleep_until(next_wake(trio.current_time(), INTERVAL_S))

    def _totals(self) -> Totals:
        broker, metrics = self._broker, self._metrics
        metrics.forget_topics(broker.state.catalogue.by_id)  # a node may never be scraped
        records_out, bytes_out = metrics.out_of_all()
        responses = metrics.responses_by_class()
        return Totals(
            records_in=sum(broker.records_in.values()),
            records_out=records_out,
            bytes_in=sum(broker.bytes_in.values()),
            bytes_out=bytes_out,
            requests=sum(responses.values()),
            refused=responses.get(4, 0),
            failed=responses.get(5, 0),
            log_bytes=sum(segment.size_bytes for segment in broker.store.segments()),
            produces=metrics.durable_produces(),
            appends=metrics.appends(),
        )
