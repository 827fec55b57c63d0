"""The responses about schedules."""

from __future__ import annotations

from typing import Annotated, NotRequired, TypedDict

from ayder.http.api.fields import Administered, Count, Offset, Ok, Partition


class ScheduledRecord(TypedDict, total=False):
    value: str
    value_b64: Annotated[str, "Replaces `value` if that is not UTF-8"]
    key: str
    key_b64: Annotated[str, "Replaces `key` if that is not UTF-8"]
    priority: Annotated[Count, "Present if the schedule was given a priority"]


class ScheduleStatus(ScheduledRecord):
    schedule: Annotated[str, "Name of the schedule"]
    topic: str
    headers: NotRequired[Annotated[dict[str, str], "Omitted from a duplicate response, like the key and the value"]]
    partition: Partition | None
    every_ms: int | None
    cron: str | None
    time_zone: str | None
    catch_up_ms: Count
    paused: bool
    next_at_ms: Annotated[
        int | None, "Time of the next occurrence; in the past while the schedule is late, and null while paused"
    ]
    last_at_ms: Annotated[int | None, "Time of the latest occurrence that was produced"]
    occurrences: Annotated[Count, "Occurrences that were produced"]
    missed: Annotated[Count, "Occurrences that were skipped"]
    problem: Annotated[str | None, "Why the schedule cannot fire"]


class Schedule(Administered, ScheduleStatus):
    occurrences_since: NotRequired[Annotated[Count, "With `since_ms`: the occurrences after it, up to `last_at_ms`; at most 100"]]


class SchedulePut(Administered, ScheduleStatus):
    created: bool
    changed: Annotated[bool, "False if the definition was already stored"]


class ScheduleList(Ok):
    schedules: list[ScheduleStatus]
    next_after: Annotated[str | None, "Send it as `after` to continue"]


class ScheduleRun(Administered):
    schedule: str
    topic: str
    partition: Partition
    offset: Offset
    scheduled_at_ms: int


class ScheduleDeleted(Administered):
    schedule: str
    deleted: bool
