"""The responses about erasures."""

from __future__ import annotations

from typing import Annotated, NotRequired, TypedDict

from ayder.http.api.fields import Administered, Ok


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
    incomplete: NotRequired[Annotated[str, "Which outputs the erasure has left out, so that it will never be done"]]
    warnings: NotRequired[Annotated[list[str], "Who had not read a new erasure's tombstones"]]


class UnknownOutput(TypedDict):
    """A topic or table whose owners are unknown."""

    topic: NotRequired[str]
    table: NotRequired[str]
    remedy: str


class UnknownOutputs(Ok):
    outputs: list[UnknownOutput]
    has_erased: Annotated[bool, "Whether the cluster has had an erasure"]


class Declared(Administered):
    person: list[str]
