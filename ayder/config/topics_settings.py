"""The ``[topics]`` section of the settings."""

import attrs

from ayder.config.declaration import KIB, MIB, ONE_DAY_MS, count, milliseconds, setting, size

DEFAULT_WINDOW_ENTRIES = 16_384


@attrs.frozen(kw_only=True)
class TopicsConfig:
    """Defaults and limits for topics, groups, queues and records."""

    default_partitions: int = count(8, "default number of partitions of a new topic", at_most=1_024)
    auto_create: bool = setting(True, "create a topic when a record is first produced to it")
    max_partitions: int = count(1_024, "maximum partitions per topic", at_most=1_024)
    max_topics: int = count(10_000, "maximum number of topics")
    max_groups: int = count(100_000, "maximum number of consumer groups; a commit that would create another gets 400")
    group_idle_ms: int = milliseconds(
        0,
        "delete a consumer group after this long without reads or commits, counted from the last restart or leader change at "
        "the earliest; 0 means never",
        at_least=0,
        at_most=3660 * ONE_DAY_MS,
    )
    max_in_flight: int = count(
        1_000_000, "maximum leased records per queue; above it, requests for new records get 429", at_most=1 << 28
    )
    idempotency_window_entries: int = count(
        DEFAULT_WINDOW_ENTRIES,
        "idempotency keys remembered per partition and per KV namespace; if this is not set, every key younger than "
        "two minutes is also remembered",
        at_most=1 << 24,
    )
    idempotency_window_ms: int = milliseconds(
        7 * ONE_DAY_MS, "maximum time that an idempotency key is remembered", at_most=366 * ONE_DAY_MS
    )
    idempotency_memory_bytes: int = size(
        640 * MIB,
        "maximum memory, at 72 bytes per key, for idempotency keys that exceed `idempotency_window_entries` but are "
        "kept for two minutes; writes with further keys get 429",
        at_least=64 * KIB,
    )
    max_batch_records: int = count(10_000, "maximum records per produce request; larger batches get 413")
    max_key_bytes: int = size(4 * KIB, "maximum size of a record key", at_most=MIB)
    max_idempotency_key_bytes: int = size(512, "maximum size of an idempotency key", at_most=32 * KIB)
    max_headers_per_record: int = count(64, "maximum headers per record", at_least=0, at_most=1_024)
    retention_check_ms: int = milliseconds(100, "how often retention by time and size is enforced", at_least=10)
    default_storage: str = setting(
        "sealed", "default storage of a new topic; `rocket` keeps records in memory only", one_of=("sealed", "rocket")
    )
    rocket_memory_bytes: int = size(
        256 * MIB, "maximum memory for the records of all rocket (memory-only) topics; further writes get 429", at_least=64 * KIB
    )

    def __attrs_post_init__(self) -> None:
        if self.default_partitions > self.max_partitions:
            raise ValueError("default_partitions must not exceed max_partitions")
