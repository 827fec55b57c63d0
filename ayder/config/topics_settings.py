"""The ``[topics]`` section of the settings."""

import attrs

from ayder.config.declaration import KIB, MIB, ONE_DAY_MS, count, milliseconds, setting, size

__all__ = ["DEFAULT_WINDOW_ENTRIES", "TopicsConfig"]

DEFAULT_WINDOW_ENTRIES = 16_384


@attrs.frozen(kw_only=True)
class TopicsConfig:
    """Topics, partitions and what one record may be."""

    default_partitions: int = count(8, "partitions of a topic created without a count", at_most=1_024)
    auto_create: bool = setting(True, "producing to an unknown topic creates it")
    max_partitions: int = count(1_024, "most partitions of one topic", at_most=1_024)
    max_topics: int = count(10_000, "most topics")
    max_groups: int = count(100_000, "most consumer groups; beyond it 400 for the commit of another one")
    group_idle_ms: int = milliseconds(
        0,
        "a consumer group that neither reads nor commits for so long is removed; 0: never",
        at_least=0,
        at_most=3660 * ONE_DAY_MS,
    )
    max_in_flight: int = count(
        1_000_000, "records of one queue that are with workers or wait; beyond it 429 for who asks for new ones", at_most=1 << 28
    )
    idempotency_window_entries: int = count(
        DEFAULT_WINDOW_ENTRIES,
        "idempotency keys remembered per partition and per KV namespace; unless this is set, so is every key younger than two "
        "minutes",
        at_most=1 << 24,
    )
    idempotency_window_ms: int = milliseconds(
        7 * ONE_DAY_MS, "maximum time that an idempotency key is remembered", at_most=366 * ONE_DAY_MS
    )
    idempotency_memory_bytes: int = size(
        640 * MIB,
        "maximum memory, at 72 bytes per key, of the idempotency keys that are kept for two minutes in addition to the window; "
        "beyond it new keys get 429",
        at_least=64 * KIB,
    )
    max_batch_records: int = count(10_000, "most records in one produce call; beyond it 413")
    max_key_bytes: int = size(4 * KIB, "longest record key", at_most=MIB)
    max_idempotency_key_bytes: int = size(512, "longest idempotency key", at_most=32 * KIB)
    max_headers_per_record: int = count(64, "most headers of one record", at_least=0, at_most=1_024)
    retention_check_ms: int = milliseconds(100, "how often retention by time and size is enforced", at_least=10)
    default_storage: str = setting(
        "sealed", "storage of a topic created without one; `rocket` is memory only", one_of=("sealed", "rocket")
    )
    rocket_memory_bytes: int = size(
        256 * MIB, "memory that the records of all rocket topics may take; beyond it 429", at_least=64 * KIB
    )

    def __attrs_post_init__(self) -> None:
        if self.default_partitions > self.max_partitions:
            raise ValueError("default_partitions must not exceed max_partitions")
