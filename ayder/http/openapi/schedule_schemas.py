"""JSON Schemas of schedules, for the OpenAPI document."""

from __future__ import annotations

from typing import Final

from ayder.http.openapi.json_schema import OK, array, boolean, fields, integer, nullable, text

_SCHEDULE: Final = {
    "schedule": text("Name of the schedule"),
    "topic": text(),
    "headers": {"type": "object", "additionalProperties": text()},
    "partition": nullable(integer(minimum=0)),
    "every_ms": nullable(integer()),
    "cron": nullable(text()),
    "time_zone": nullable(text()),
    "catch_up_ms": integer(minimum=0),
    "next_at_ms": integer("Time of the next occurrence; in the past while the schedule is late"),
    "last_at_ms": nullable(integer("Time of the latest occurrence that was produced")),
    "occurrences": integer("Occurrences that were produced", minimum=0),
    "missed": integer("Occurrences that were skipped", minimum=0),
    "problem": nullable(text("Why the schedule cannot fire")),
}
_RECORD: Final = {
    "value": text(),
    "value_b64": text("Replaces `value` if that is not UTF-8"),
    "key": text(),
    "key_b64": text("Replaces `key` if that is not UTF-8"),
}

SCHEDULE_RESPONSES: Final = {
    "Schedule": fields({**OK, **_SCHEDULE}, _RECORD),
    "SchedulePut": fields(
        {**OK, "created": boolean(), "changed": boolean("False if the definition was already stored"), **_SCHEDULE}, _RECORD
    ),
    "ScheduleList": fields(
        {**OK, "schedules": array(fields(_SCHEDULE, _RECORD)), "next_after": nullable(text("Send it as `after` to continue"))}
    ),
    "ScheduleDeleted": fields({**OK, "schedule": text(), "deleted": boolean()}),
}
"""Response schemas, by component name."""
