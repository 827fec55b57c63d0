"""The response about an erasure."""

from __future__ import annotations

from typing import Annotated, NotRequired

from ayder.http.api.fields import Administered


class Erasure(Administered):
    id: Annotated[int, "Erasure id, for `GET /broker/erase/{id}`"]
    since_ms: Annotated[int, "Start time, in Unix milliseconds"]
    topics: list[str]
    done: Annotated[bool, "Whether every member has erased the data"]
    members: dict[str, bool]
    archive_hours: Annotated[float | None, "Maximum hours from `done` to `archive_done`"]
    archive_done: Annotated[bool | None, "Whether the data is gone from the archive"]
    archive_warning: NotRequired[Annotated[str, "Present if the bucket keeps old versions, which may hold the data"]]
    waiting_for: NotRequired[Annotated[str, "What keeps the leader from finishing: a pinned snapshot, or its log store"]]
    incomplete: NotRequired[Annotated[str, "Why the erasure will never be done, and what to do about it"]]
    warnings: NotRequired[Annotated[list[str], "What a new erasure may leave, and who had not read its tombstones"]]
