"""Selects a page of names from a large collection without blocking the event loop."""

from __future__ import annotations

from bisect import insort
from collections.abc import Awaitable, Callable, Iterable

from ayder.broker.time_slices import TimeSlice
from ayder.http.handlers.shared.pagination import NamePage


async def scan_names(
    page: NamePage, names: Iterable[str], is_listed: Callable[[str], bool | Awaitable[bool]]
) -> tuple[list[str], str | None]:
    """Return the sorted names on ``page`` that pass ``is_listed`` (which may be async), and the last of them if more follow.

    Other tasks run during the scan, so a returned name may already have been deleted.
    """
    selected: list[str] = []  # the lowest names so far, including one beyond the page
    after = page.after
    limit = page.limit
    time_slice = TimeSlice()
    for name in list(names):
        if name > after and (len(selected) <= limit or name < selected[-1]):
            listed = is_listed(name)
            if not isinstance(listed, bool):
                listed = await listed
            if listed:
                insort(selected, name)
                del selected[limit + 1 :]
        if time_slice.is_over:
            await time_slice.next()
    return selected[:limit], selected[limit - 1] if len(selected) > limit else None
