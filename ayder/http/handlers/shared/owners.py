"""What the handlers of erasures, declarations and pipelines share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from ayder.http.context import Context
from ayder.model.commands import LEVEL_10
from ayder.storage.interface import KvDamaged


async def require_owners(context: Context) -> None:
    """Make sure that copies get their owners, and that the rows without any are known. Raises ``AyderError``."""
    await context.node.levels.raise_to(LEVEL_10)
    await context.proposer.owner_salt()


@contextmanager
def readable_keys(context: Context) -> Iterator[None]:
    """Turn ``KvDamaged`` into the error for a client."""
    try:
        yield
    except KvDamaged as damage:
        raise context.kv.unreadable(damage) from damage
