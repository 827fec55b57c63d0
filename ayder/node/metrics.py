"""Counts requests, appends and records, and renders all metrics of a node as Prometheus text.

Owns: the names, helps and buckets of all metrics, the counters of the hot path. Must not know: the parts that are measured (they
pass plain numbers), HTTP.

Counting is a dictionary look-up and a few additions of integers. A scrape is rendered from a ``Sample``, which is a copy, so it
may be rendered in a worker thread. The number of series is bounded: at most ``MAX_LABELS`` topics and groups have their own, the
others are summed under ``_other``; a route is labelled by its template, not by the path of a request.

Invariants: ``+Inf`` equals ``_count`` in every histogram; counters never go back within one life of the process.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

import attrs
from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from ayder.node.histogram import Histogram

__all__ = [
    "CONTENT_TYPE",
    "MAX_LABELS",
    "OTHER",
    "Metrics",
    "PeerSample",
    "QueueSample",
    "Sample",
    "TopicTraffic",
    "bounded",
]

CONTENT_TYPE: Final = b"text/plain; version=0.0.4; charset=utf-8"
MAX_LABELS: Final = 1000
OTHER: Final = "_other"
_MAX_TRACKED_TOPICS: Final = 16_384
_MAX_REQUEST_SERIES: Final = 2048

OLD_BOUNDS: Final = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5)
"""Seconds; the buckets of the predecessor."""
LATENCY_BOUNDS: Final = (0.0001, 0.00025, *OLD_BOUNDS, 1.0, 2.5, 5.0, 10.0, 60.0)
SIZE_BOUNDS: Final = tuple(float(1 << power) for power in range(8, 25, 2))
"""Bytes; 256 B to 16 MiB."""

_PRODUCE_ROUTES: Final = frozenset({"/broker/topics/{topic}/produce", "/broker/topics/{topic}/produce-ndjson"})


@attrs.frozen(slots=True)
class TopicTraffic:
    """Records and bytes written to and read from a topic since the process started."""

    records_in: int = 0
    bytes_in: int = 0
    records_out: int = 0
    bytes_out: int = 0

    def __add__(self, other: TopicTraffic) -> TopicTraffic:
        return TopicTraffic(
            self.records_in + other.records_in,
            self.bytes_in + other.bytes_in,
            self.records_out + other.records_out,
            self.bytes_out + other.bytes_out,
        )


@attrs.frozen(slots=True)
class PeerSample:
    """Metrics of the connection to another node. Only a leader has ``match_index`` and ``lag``."""

    connected: bool
    queued_bytes: int
    sent_bytes: int
    received_bytes: int
    match_index: int | None = None
    lag: int | None = None


@attrs.frozen(slots=True)
class QueueSample:
    """Records of one queue, and for how long its oldest unfinished record has been in the topic."""

    ready: int
    in_flight: int
    delayed: int
    dead: int
    removed: int
    oldest_s: float


@attrs.define(slots=True)
class Sample:
    """All numbers of one scrape. The caller fills in its own; ``Metrics.sample`` adds the counters."""

    gauges: dict[str, float] = attrs.field(factory=dict)
    """Values of gauges in ``GAUGES``; one that is missing here is not exported."""
    counters: dict[str, float] = attrs.field(factory=dict)
    """Values of counters in ``COUNTERS``."""
    topics: dict[str, TopicTraffic] = attrs.field(factory=dict)
    group_lag: dict[tuple[str, str], int] = attrs.field(factory=dict)
    """(group, topic) → records not yet processed."""
    queues: dict[tuple[str, str], QueueSample] = attrs.field(factory=dict)
    """By group and topic."""
    peers: dict[str, PeerSample] = attrs.field(factory=dict)
    """By node id."""
    requests: dict[tuple[str, int], Histogram] = attrs.field(factory=dict)
    append: Histogram = attrs.field(factory=lambda: Histogram(LATENCY_BOUNDS))
    block_bytes: Histogram = attrs.field(factory=lambda: Histogram(SIZE_BOUNDS))


GAUGES: Final[dict[str, str]] = {
    "ayder_http_active_connections": "Open client connections",
    "ayder_http_bodies_in_flight_bytes": "Bytes of request bodies that are being received",
    "ayder_http_answers_in_flight_bytes": "Bytes of answers that wait for slow clients",
    "ayder_stream_subscribers": "Open SSE tails",
    "ayder_kv_watchers": "Open streams of changes to keys",
    "ayder_aof_pending_writes": "Blocks that wait for the disk",
    "ayder_sealed_queue_depth": "Blocks that wait for the disk (old name)",
    "ayder_queue_bytes": "Bytes of records that wait for the disk or to be applied",
    "ayder_aof_files_total": "Segment files of the log",
    "ayder_aof_generation": "Number of the segment that is being written; grows as segments fill",
    "ayder_log_bytes": "Bytes of all segments",
    "ayder_log_segments": "Segment files of the log",
    "ayder_log_first_index": "Oldest index of the log",
    "ayder_log_last_index": "Newest index on disk",
    "ayder_log_collectable_index": "Segments that end here or before may be dropped or rewritten",
    "ayder_tail_cache_bytes": "Newest records kept in memory",
    "ayder_rocket_memory_bytes": "Memory that the records of rocket topics take",
    "ayder_rocket_memory_limit_bytes": "Memory they may take; beyond it produce calls are refused",
    "ayder_idempotency_memory_bytes": "Memory used by the idempotency keys of all topics",
    "ayder_idempotency_excess_bytes": "Memory used beyond the ordinary windows to keep every key for two minutes",
    "ayder_idempotency_excess_limit_bytes": "Limit of ayder_idempotency_excess_bytes; beyond it new keys get 429",
    "ayder_feature_level": "Feature level of the log: releases that do not support it cannot read it",
    "ayder_topics": "Topics",
    "ayder_partitions": "Partitions of all topics",
    "ayder_consumer_groups": "Consumer groups with a committed offset",
    "ayder_schemas": "Names in the schema registry",
    "ayder_schema_versions": "Versions of all schemas",
    "ayder_streams": "Continuous queries",
    "ayder_streams_failed": "Continuous queries that cannot go on until somebody acts",
    "ayder_streams_running": "Continuous queries at work on this node: on the leader only",
    "ayder_kv_keys": "Keys of the key-value store, those that expired and are not removed yet included",
    "ayder_kv_ttl_keys": "Keys that expire",
    "ayder_kv_live_bytes": "Bytes of keys and values",
    "ayder_kv_overlay_bytes": "Changes in memory that are not written to the store yet",
    "ayder_kv_fill_ratio": "Share of kv.map_bytes in use; at 0.9 puts are refused",
    "ayder_kv_revision": "Newest version given to a key",
    "ayder_kv_oldest_revision": "Oldest change that can still be watched",
    "ayder_kv_history_bytes": "Bytes of changes kept on disk",
    "ayder_kv_stored_index": "Log index up to which the store is written",
    "ayder_log_clock_behind_seconds": "How far the timestamps of new records are behind the wall clock of this node",
    "ayder_clock_uncounted_seconds": "Time that may have passed while the machine was off, and does not count for ages yet",
    "ayder_clock_corrections": "How often this node has corrected timestamps since its start, because a clock was set",
    "ayder_archive_lag_entries": "On the leader: entries that are applied and not archived yet",
    "ayder_archive_lag_seconds": "On the leader: how long ago the archive had everything",
    "ayder_scrub_last_pass_seconds": "When everything on disk had been read again last, seconds since 1970; 0: not yet",
    "ayder_scrub_damaged_files": "Files whose bytes did not verify when they were read again",
    "ayder_raft_role": "0 leader, 1 follower, 2 candidate, 3 learner",
    "ayder_raft_term": "Current term",
    "ayder_raft_commit_index": "Newest committed log index",
    "ayder_raft_applied_index": "Newest applied log index",
    "ayder_raft_voters": "Members whose votes and copies count",
    "ayder_raft_learners": "Members that follow without a vote",
    "ayder_raft_joint": "1 while a change of the voters is not finished",
    "ayder_raft_damaged": "1 while this node repairs lost bytes and has no vote",
    "ayder_raft_snapshots_installing": "1 while a snapshot is on its way to this node or takes the place of its log",
    "ayder_raft_snapshots_pinned_index": "The entry at which the snapshot stands that is kept for followers; 0: none is",
    "ayder_renewals_failing": "Tokens and certificates whose new files cannot be used, so that the old ones stay in force",
    "ayder_http_certificate_expires_seconds": "When the certificate for clients ends, seconds since 1970",
    "ayder_peer_certificate_expires_seconds": "When the certificate between nodes ends, seconds since 1970",
    "ayder_ready": "1 when the node takes reads and writes",
    "ayder_tick_lateness_seconds": "How late the last tick of the consensus clock came",
    "ramforge_ha_role": "0 leader, 1 follower, 2 candidate, 3 learner",
    "ramforge_ha_state": "0 initializing, 1 ready, 2 syncing, 3 degraded, 4 failed",
    "ramforge_ha_term": "Current term",
    "ramforge_ha_epoch": "Number of the membership",
    "ramforge_ha_joint_active": "1 while the membership changes",
    "ramforge_ha_fresh_quorum": "1 when a majority was heard of lately",
}
"""Every gauge and its help."""

COUNTERS: Final[dict[str, str]] = {
    "ayder_cold_reads": "Reads that went to the disk",
    "ayder_rocket_epochs": "Epochs of rocket topics begun by this process",
    "ayder_rocket_refused": "Produce calls refused because the memory of rocket topics was full",
    "ayder_stream_steps": "Steps of continuous queries that this process put through the log",
    "ayder_stream_records": "Records these steps took in",
    "ayder_raft_snapshots_pinned": "Snapshots made ready for followers that need entries which are gone",
    "ayder_raft_snapshots_installed": "Snapshots of other nodes that took the place of this node's log",
    "ayder_raft_snapshots_failed": "Transfers to this node that were given up; the next offer goes on",
    "ayder_raft_snapshots_sent_bytes": "Bytes of snapshots sent",
    "ayder_raft_snapshots_received_bytes": "Bytes of snapshots received",
    "ayder_schema_mismatches": "Produce calls refused because a value is not what the topic's schema says",
    "ayder_scrub_bytes": "Bytes read again to see whether they verify",
    "ayder_scrub_damages": "Files found damaged by that",
    "ayder_kv_changes_sent": "Changes to keys sent to watchers, to each",
}
"""Every plain counter and its help; the exported name ends in ``_total``."""


class Metrics:
    """The counters of a node. All methods but ``render`` are called on the event loop and take well under a microsecond."""

    def __init__(self) -> None:
        self._requests: dict[tuple[str, int], Histogram] = {}
        self._append = Histogram(LATENCY_BOUNDS)
        self._block_bytes = Histogram(SIZE_BOUNDS)
        self._out: dict[int, list[int]] = {}
        self._suppliers: dict[str, Callable[[], float]] = {}
        self._process = ProcessCollector(registry=None)

    def observe_request(self, route: str, status: int, seconds: float, count: int = 1) -> None:
        """A request was answered, or so many were; ``route`` is the template that matched."""
        self.request_seconds(route, status).observe(seconds, count)

    def request_seconds(self, route: str, status: int) -> Histogram:
        """Where to count the answers of a route with this status. It stays the same."""
        histogram = self._requests.get((route, status))
        if histogram is not None:
            return histogram
        if len(self._requests) >= _MAX_REQUEST_SERIES:
            route = OTHER
        return self._requests.setdefault((route, status), Histogram(LATENCY_BOUNDS))

    def observe_append(self, seconds: float, block_bytes: int) -> None:
        """A write to the log and its sync took this long."""
        self._append.observe(seconds)
        if block_bytes:
            self._block_bytes.observe(block_bytes)

    def records_out(self, topic_id: int, records: int, body_bytes: int = 0) -> None:
        """Records were read from a topic, in an answer of this size."""
        out = self._out.get(topic_id)
        if out is None:
            out = self._out.setdefault(topic_id if len(self._out) < _MAX_TRACKED_TOPICS else 0, [0, 0])
        out[0] += records
        out[1] += body_bytes

    def out_of(self, topic_id: int) -> tuple[int, int]:
        """The records and bytes that were read from a topic."""
        records, body_bytes = self._out.get(topic_id, (0, 0))
        return records, body_bytes

    def out_of_all(self) -> tuple[int, int]:
        """The records and bytes that were read from all topics together."""
        return sum(records for records, _ in self._out.values()), sum(body_bytes for _, body_bytes in self._out.values())

    def answers_by_class(self) -> dict[int, int]:
        """How many requests were answered with 2xx, 4xx and so on, by the first digit."""
        by_class: dict[int, int] = {}
        for (_, status), histogram in self._requests.items():
            by_class[status // 100] = by_class.get(status // 100, 0) + histogram.count
        return by_class

    def durable_produces(self) -> Histogram:
        """A copy of the seconds that produce requests took until their durable, applied answer."""
        return _durable(self._requests)

    def appends(self) -> Histogram:
        """A copy of the seconds that writes to the log and their syncs took."""
        return self._append.copy()

    def forget_topics(self, live: Iterable[int]) -> None:
        """Drop the counters of all topics but ``live``."""
        keep = {0, *live}
        for topic_id in [topic_id for topic_id in self._out if topic_id not in keep]:
            del self._out[topic_id]

    def supply(self, name: str, read: Callable[[], float]) -> None:
        """Register the function that gives the value of a gauge in ``GAUGES`` at each scrape."""
        assert name in GAUGES, name
        self._suppliers[name] = read

    def sample(self, sample: Sample) -> Sample:
        """Add copies of the counters and the values of the registered gauges to ``sample``."""
        sample.requests = {key: histogram.copy() for key, histogram in self._requests.items()}
        sample.append = self._append.copy()
        sample.block_bytes = self._block_bytes.copy()
        for name, read in self._suppliers.items():
            sample.gauges[name] = read()
        return sample

    def render(self, sample: Sample) -> bytes:
        """The text of ``/metrics``. Any thread; takes some milliseconds with many topics."""
        registry = CollectorRegistry(auto_describe=False)
        registry.register(_Families(sample))
        return generate_latest(registry) + generate_latest(self._process)

    @staticmethod
    def render_gauges(gauges: dict[str, float], peers: dict[str, PeerSample]) -> bytes:
        """The text of these gauges and peers only."""
        registry = CollectorRegistry(auto_describe=False)
        registry.register(_Families(Sample(gauges=gauges, peers=peers), gauges_only=True))
        return generate_latest(registry)


def bounded(values: dict[str, TopicTraffic]) -> dict[str, TopicTraffic]:
    """The first ``MAX_LABELS`` values; the others are summed under ``_other``."""
    if len(values) <= MAX_LABELS:
        return values
    names = list(values)
    kept = {name: values[name] for name in names[:MAX_LABELS]}
    kept[OTHER] = sum((values[name] for name in names[MAX_LABELS:]), TopicTraffic())
    return kept


class _Families(Collector):
    """Converts a ``Sample`` into the metric families of prometheus_client."""

    def __init__(self, sample: Sample, *, gauges_only: bool = False) -> None:
        self._sample = sample
        self._gauges_only = gauges_only

    def collect(self) -> Iterator[Metric]:
        """See ``prometheus_client.registry.Collector``."""
        for name, value in self._sample.gauges.items():
            yield GaugeMetricFamily(name, GAUGES[name], value=value)
        if self._gauges_only:
            yield from self._peers()
            return
        for name, value in self._sample.counters.items():
            yield CounterMetricFamily(name, COUNTERS[name], value=value)
        yield from self._http()
        yield from self._log()
        yield from self._peers()
        yield from self._topics()
        yield from self._queues()

    def _http(self) -> Iterator[Metric]:
        requests = self._sample.requests
        by_route = CounterMetricFamily("ayder_http_route_requests", "Answers by route and status", labels=("route", "status"))
        by_class: dict[str, int] = {}
        latency: dict[str, Histogram] = {}
        for (route, status), histogram in requests.items():
            count = histogram.count
            by_route.add_metric((route, str(status)), count)
            by_class[_code(status)] = by_class.get(_code(status), 0) + count
            latency.setdefault(route, Histogram(LATENCY_BOUNDS)).add(histogram)
        yield CounterMetricFamily("ayder_http_requests", "Requests answered", value=sum(by_class.values()))
        responses = CounterMetricFamily("ayder_http_responses", "Answers by class; each is counted once", labels=("code",))
        for code in ("2xx", "3xx", "4xx", "401", "429", "5xx", "503"):
            responses.add_metric((code,), by_class.get(code, 0))
        yield responses
        yield by_route
        seconds = HistogramMetricFamily(
            "ayder_http_request_duration_seconds", "From a complete head to the answer", labels=("route",)
        )
        for route, histogram in latency.items():
            seconds.add_metric((route,), histogram.cumulative(), histogram.total)
        yield seconds

    def _log(self) -> Iterator[Metric]:
        sample = self._sample
        yield _histogram("ayder_fsync_duration_seconds", "Write and sync of one append to the log", sample.append, OLD_BOUNDS)
        yield _histogram("ayder_block_bytes", "Size of the blocks written", sample.block_bytes)
        durable = _durable(sample.requests)
        yield _histogram("ayder_commit_latency_seconds", "From a produce request to its durable, applied answer", durable)
        yield _histogram("ayder_sealed_durable_latency_seconds", "The same with the old buckets", durable, OLD_BOUNDS)

    def _peers(self) -> Iterator[Metric]:
        labels = ("peer",)
        connected = GaugeMetricFamily("ayder_raft_peer_connected", "1 when this node has a connection to it", labels=labels)
        queued = GaugeMetricFamily("ayder_raft_peer_queued_bytes", "Bytes that wait to be sent to it", labels=labels)
        sent = CounterMetricFamily("ayder_raft_peer_sent_bytes", "Bytes sent to it", labels=labels)
        received = CounterMetricFamily("ayder_raft_peer_received_bytes", "Bytes received from it", labels=labels)
        match = GaugeMetricFamily("ayder_raft_peer_match_index", "On the leader: newest index on its disk", labels=labels)
        lag = GaugeMetricFamily("ayder_raft_peer_lag_entries", "On the leader: entries it does not have yet", labels=labels)
        for name, peer in self._sample.peers.items():
            connected.add_metric((name,), int(peer.connected))
            queued.add_metric((name,), peer.queued_bytes)
            sent.add_metric((name,), peer.sent_bytes)
            received.add_metric((name,), peer.received_bytes)
            if peer.match_index is not None and peer.lag is not None:
                match.add_metric((name,), peer.match_index)
                lag.add_metric((name,), peer.lag)
        yield from (connected, queued, sent, received, match, lag)

    def _topics(self) -> Iterator[Metric]:
        families = [
            CounterMetricFamily(name, help, labels=("topic",))
            for name, help in (
                ("ayder_topic_records_in", "Records taken"),
                ("ayder_topic_bytes_in", "Bytes taken, as stored"),
                ("ayder_topic_records_out", "Records read"),
                ("ayder_topic_bytes_out", "Bytes of answers with records"),
            )
        ]
        for topic, traffic in bounded(self._sample.topics).items():
            values = (traffic.records_in, traffic.bytes_in, traffic.records_out, traffic.bytes_out)
            for family, value in zip(families, values, strict=True):
                family.add_metric((topic,), value)
        yield from families
        lag = GaugeMetricFamily("ayder_group_lag_records", "Records a group has not processed yet", labels=("group", "topic"))
        for (group, topic), records in self._sample.group_lag.items():
            lag.add_metric((group, topic), records)
        yield lag

    def _queues(self) -> Iterator[Metric]:
        labels = ("group", "topic")
        families: dict[str, GaugeMetricFamily | CounterMetricFamily] = {
            "ready": GaugeMetricFamily("ayder_queue_ready_records", "Records that no worker was given yet", labels=labels),
            "in_flight": GaugeMetricFamily("ayder_queue_in_flight_records", "Records that are with a worker", labels=labels),
            "delayed": GaugeMetricFamily(
                "ayder_queue_delayed_records", "Records that wait for a time or for others of their key", labels=labels
            ),
            "oldest_s": GaugeMetricFamily("ayder_queue_oldest_seconds", "Age of the oldest unfinished record", labels=labels),
            "dead": CounterMetricFamily("ayder_queue_dead_records", "Records that became dead letters", labels=labels),
            "removed": CounterMetricFamily(
                "ayder_queue_removed_records", "Unfinished records that retention removed", labels=labels
            ),
        }
        for names, queue in self._sample.queues.items():
            for field, family in families.items():
                family.add_metric(names, getattr(queue, field))
        yield from families.values()


def _durable(requests: Mapping[tuple[str, int], Histogram]) -> Histogram:
    """The histograms of produce requests that were answered with 200, in one."""
    durable = Histogram(LATENCY_BOUNDS)
    for (route, status), histogram in requests.items():
        if route in _PRODUCE_ROUTES and status == 200:
            durable.add(histogram)
    return durable


def _code(status: int) -> str:
    return str(status) if status in (401, 429, 503) else f"{status // 100}xx"


def _histogram(name: str, help: str, histogram: Histogram, bounds: tuple[float, ...] = ()) -> HistogramMetricFamily:
    return HistogramMetricFamily(name, help, buckets=histogram.cumulative(bounds), sum_value=histogram.total)
