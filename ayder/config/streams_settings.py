"""The ``[streams]`` section of the settings."""

import attrs

from ayder.config.declaration import MIB, count, size


@attrs.frozen(kw_only=True)
class StreamsConfig:
    """Limits of each continuous query. Give all nodes the same settings; the leader runs the queries."""

    max_groups: int = count(2_000_000, "maximum number of open groups; a query with more fails", at_most=1 << 32)
    max_memory_bytes: int = size(
        2048 * MIB,
        "maximum estimated memory for a query's groups, distinct values, percentile values or waiting join records, capped at "
        "half of the memory available to the node; a query that needs more fails",
        at_least=MIB,
    )
