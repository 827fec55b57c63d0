"""The durability fields of receipts, as JSON, encoded once for each ack level.

Owns: what a receipt may claim about the disk (guarantee D-1). Must not know: what was written.
"""

from __future__ import annotations

import msgspec

__all__ = ["DurabilityClaims"]


class DurabilityClaims:
    """The durability fields of the receipts of one node: JSON fields without the braces around them.

    They depend on the log store only, never on a request.
    """

    __slots__ = ("committed", "written")

    def __init__(self, *, survives_restart: bool) -> None:
        if survives_restart:
            fields: dict[str, bool | str | None] = {"sealed": True, "durable": True, "mode": "sealed", "synced": True}
        else:
            fields = {"sealed": False, "durable": False, "mode": "memory", "synced": None}
        self.committed = _encode(fields)
        """Of a write that is committed."""
        self.written = _encode({**fields, "durable": False})
        """Of a write that is on the leader's disk only."""


def _encode(fields: dict[str, bool | str | None]) -> bytes:
    return msgspec.json.encode(fields)[1:-1]
