"""``Column``, which releases 0.1.0 and 0.2.0 exported with their join. Nothing in ayder uses it any more."""

from __future__ import annotations

from typing import TypeVar

T = TypeVar("T")


class Column(list[T]):
    """An append-only list."""
