"""Pagination by name (``limit`` and ``after``) for the endpoints that list topics, groups, schemas and namespaces."""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from typing import Final

import attrs

from ayder.http.parsing.params import Query
from ayder.http.parsing.shared_parameters import AFTER, NAME_LIMIT

DEFAULT_LIMIT: Final = 100
MAX_LIMIT: Final = NAME_LIMIT.most


@attrs.frozen(slots=True)
class NamePage:
    """A requested page: at most ``limit`` names that sort after ``after``."""

    limit: int
    after: str

    def select(self, names: Iterable[str]) -> tuple[list[str], str | None]:
        """Return the sorted names on this page and ``next_after``, which is the last name if more follow, or else ``None``."""
        selected = heapq.nsmallest(self.limit + 1, (name for name in names if name > self.after))
        return selected[: self.limit], selected[self.limit - 1] if len(selected) > self.limit else None


def name_page(query: Query) -> NamePage:
    """Parse ``limit`` and ``after``. Raise ``AyderError`` (invalid_request) if either is invalid."""
    return NamePage(NAME_LIMIT.read(query, DEFAULT_LIMIT), AFTER.read(query))
