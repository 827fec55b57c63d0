"""The fields of a write's response that say whether it is on disk (guarantee D-1), encoded as JSON in advance."""

from __future__ import annotations

import msgspec


class DurabilityClaims:
    """The durability fields of a node's write acknowledgements, as JSON without the enclosing braces.

    ``survives_restart`` is whether the node keeps its log on disk, which the API calls ``sealed``, rather than in memory.
    """

    __slots__ = ("committed", "written")

    def __init__(self, *, survives_restart: bool) -> None:
        if survives_restart:
            fields: dict[str, bool | str | None] = {"sealed": True, "durable": True, "mode": "sealed", "synced": True}
        else:
            fields = {"sealed": False, "durable": False, "mode": "memory", "synced": None}
        self.committed = msgspec.json.encode(fields)[1:-1]
        """The fields for a committed write."""
        self.written = msgspec.json.encode({**fields, "durable": False})[1:-1]
        """The fields for a write that is only on the leader's disk."""
