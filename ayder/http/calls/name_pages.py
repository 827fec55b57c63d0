"""Pages of names in alphabetical order, for the calls that list topics, groups, schemas and namespaces.

Owns: the parameters ``limit`` and ``after``. Must not know: what the names are of.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from typing import Final

import attrs

from ayder.http.params import Query

__all__ = ["NamePage", "name_page"]

DEFAULT_LIMIT: Final = 100
MAX_LIMIT: Final = 1000


@attrs.frozen(slots=True)
class NamePage:
    """The names that a request asks for: at most ``limit``, those after ``after``."""

    limit: int
    after: str

    def select(self, names: Iterable[str]) -> tuple[list[str], str | None]:
        """The names of the page, and ``next_after``: the last of them if more names follow, else ``None``."""
        found = heapq.nsmallest(self.limit + 1, (name for name in names if name > self.after))
        return found[: self.limit], found[self.limit - 1] if len(found) > self.limit else None


def name_page(query: Query) -> NamePage:
    """Read ``limit`` and ``after``. Raises ``AyderError`` (invalid_request)."""
    return NamePage(query.limit(DEFAULT_LIMIT, MAX_LIMIT), query.text("after"))
