"""Chooses a run's features and settings. Leaving features out lets the others reach states that they rarely would together."""

from tests.system.aging.application import DAY_MS, HALF_HOUR_MS
from tests.system.aging.features.decay import Decay
from tests.system.aging.features.derived_files import LostDerivedFiles
from tests.system.aging.features.filters import Filters
from tests.system.aging.features.group_dead_letters import GroupDeadLetters
from tests.system.aging.features.housekeeping import SMALL_WINDOW, Housekeeping
from tests.system.aging.features.idle_groups import IdleGroups
from tests.system.aging.features.jobs import Jobs
from tests.system.aging.features.keys import Keys
from tests.system.aging.features.lost_files import LostLogFiles
from tests.system.aging.features.mirror import Mirror
from tests.system.aging.features.operations import Archive, Maintenance, Members, Restarts, Restores
from tests.system.aging.features.queries import Queries
from tests.system.aging.features.records import Records
from tests.system.aging.features.rocket import Rocket
from tests.system.aging.features.routing import Routing
from tests.system.aging.features.schedules import Schedules
from tests.system.aging.features.schemas import Schemas
from tests.system.aging.features.sharing import Sharing
from tests.system.aging.features.sqs import Sqs
from tests.system.aging.features.tables import Tables
from tests.system.aging.features.webhooks import Webhooks
from tests.system.aging.features.workers import Workers

WORKLOADS = (
    Records, Jobs, Keys, Queries, Schemas, Rocket, Sqs, Webhooks, Schedules, Workers, Tables, Filters, Routing, Sharing,
    GroupDeadLetters, Mirror,
)  # fmt: skip
EVENTS = (Restarts, Maintenance, Housekeeping, Members, Restores, Archive, IdleGroups, Decay, LostDerivedFiles, LostLogFiles)
FEATURES = (*WORKLOADS, *EVENTS)

FIXED = {
    "storage.segment_bytes": 64 << 10,
    "kv.map_bytes": 16 << 20,
    # Slow timers make a simulated minute cheap.
    "raft.tick_ms": 200,
    "raft.heartbeat_interval_ms": 400,
    "raft.election_timeout_ms": 2000,
}
CHOICES = {
    "storage.segment_blocks": (24, 100, 32_768),
    "storage.preallocate_bytes": (0, 0, 16 << 10),
    "storage.reserve_bytes": (0, 0, 64 << 10),
    "storage.tail_cache_bytes": (0, 0, 20_000, 200_000),
    "storage.read_cache_bytes": (0, 20_000, 200_000),
    "storage.follower_lag_bytes": (1, 100_000, 256 << 20),
    "storage.gc_live_ratio": (0.1, 0.5, 0.95),
    "storage.pack": (True, True, True, False),
    "storage.pack_after_ms": (1, 600_000),
    "storage.scrub_interval_hours": (0, 0.02, 24),
    "raft.max_block_bytes": (64 << 10, 4 << 20),
    "cluster.write_mode": ("sync-majority", "sync-majority", "sync-all"),
    "cluster.forward": (True, False),
    "topics.default_partitions": (1, 8),
    "topics.idempotency_window_entries": (None, SMALL_WINDOW),
    "topics.idempotency_window_ms": (None, DAY_MS + HALF_HOUR_MS),
    "topics.retention_check_ms": (200, 1000),
    "kv.flush_interval_ms": (200, 1000, 20_000),
    "kv.history_revisions": (50, 500),
    "kv.history_memory_bytes": (0, 50_000),
    "kv.export_bytes": (1 << 20, 64 << 20),
}
"""The values that a run may give each setting. ``None`` leaves it unset."""


def draw_features(random):
    workloads = random.sample(WORKLOADS, random.randint(1, len(WORKLOADS)))
    return [one for one in FEATURES if one in workloads or (one in EVENTS and random.random() < 0.6)]


def draw_settings(random):
    drawn = {name: random.choice(values) for name, values in CHOICES.items()}
    return FIXED | {name: value for name, value in drawn.items() if value is not None}
