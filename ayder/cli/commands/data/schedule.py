"""``ayder schedule``: manage schedules, which produce a record at an interval or on a cron expression."""

from __future__ import annotations

import argparse
import os
import time
from functools import partial
from typing import Any

from ayder.cli.exit_codes import DONE
from ayder.cli.output.progress import amount
from ayder.cli.parsing.values import duration_ms, duration_text, rfc3339
from ayder.cli.remote.deletions import delete_each
from ayder.cli.remote.listing import paginate, print_json, print_table, report_result
from ayder.cli.remote.session import Node
from ayder.cli.requests import json_call, path_of, without_none
from ayder.cli.runner import Action, Once, Options, argument, value_of
from ayder.client import Forbidden
from ayder.client.records import text_or_base64
from ayder.client.tasks.inspection.discovery import periodic_task
from ayder.client.tasks.inspection.report import last_run_text
from ayder.client.tasks.statistics.stored import PERIODIC_PREFIX, read_statistics
from ayder.client.tasks.store import Store
from ayder.formats.printable import printable

_SHOWN_UNCHANGED = ("schedule", "topic", "partition", "priority", "key", "key_b64", "value", "value_b64")


def _put(options: Options) -> None:
    fields = {
        "topic": options.topic,
        **text_or_base64("value", os.fsencode(options.value)),
        **({} if options.key is None else text_or_base64("key", os.fsencode(options.key))),
        "headers": dict(options.header) or None,
        "partition": options.partition,
        "priority": options.priority,
        "every_ms": options.every,
        "cron": options.cron,
        "time_zone": options.time_zone,
        "catch_up_ms": options.catch_up,
    }
    response = Node(options).json(json_call("PUT", path_of("schedules", options.name), without_none(fields)))
    outcome = "is unchanged"
    if response["changed"]:
        outcome = "was created" if response["created"] else "was replaced"
    report_result(options, response, f"schedule {options.name} {outcome}; {_outlook(response)}")


def _outlook(schedule: dict[str, Any]) -> str:
    return "it is paused" if schedule.get("paused") else f"it next fires at {_time(schedule['next_at_ms'])}"


def _pause(options: Options) -> None:
    response = Node(options).json(json_call("POST", path_of("schedules", options.name, "pause"), {}))
    report_result(options, response, f"schedule {options.name} is paused")


def _resume(options: Options) -> None:
    response = Node(options).json(json_call("POST", path_of("schedules", options.name, "resume"), {}))
    report_result(options, response, f"schedule {options.name} is running; {_outlook(response)}")


def _run(options: Options) -> None:
    response = Node(options).json(json_call("POST", path_of("schedules", options.name, "run"), {}))
    report_result(options, response, "schedule {schedule} produced {partition}:{offset} in {topic}".format_map(response))


def _list(options: Options) -> None:
    node = Node(options)
    schedules = list(paginate(node, path_of("schedules"), "schedules"))
    if options.output == "json":
        print_json(schedules)
        return
    heads = ("SCHEDULE", "TOPIC", "WHEN", "NEXT", "OCCURRENCES", "MISSED")
    if any(map(periodic_task, schedules)):
        print_table((*heads, "LAST RUN"), [(*_row(schedule), _last_run(node, schedule)) for schedule in schedules])
    else:
        print_table(heads, map(_row, schedules))
    for schedule in schedules:
        if schedule["problem"]:
            print(printable(f"{schedule['schedule']} cannot fire: {schedule['problem']}"))


def _row(schedule: dict[str, Any]) -> tuple[object, ...]:
    counts = amount(schedule["occurrences"]), amount(schedule["missed"])
    return schedule["schedule"], schedule["topic"], _timing(schedule), _time(schedule["next_at_ms"]) or "paused", *counts


def _last_run(node: Node, schedule: dict[str, Any]) -> str | None:
    """Say how the last run ended, if the schedule belongs to a periodic task."""
    names = periodic_task(schedule)
    if names is None:
        return None
    application, task = names
    try:
        run = read_statistics(Store(application, node.client), PERIODIC_PREFIX + task).last_runs.get(task)
    except Forbidden:
        return f"needs the scope kv:{application}.*"
    return last_run_text(None if run is None else run._asdict(), time.time() * 1000)


def _show(options: Options) -> None:
    node = Node(options)
    schedule = node.get("schedules", options.name)
    if options.output == "json":
        print_json([schedule])
        return
    lines = {
        **{field: schedule.get(field) for field in _SHOWN_UNCHANGED},
        "headers": ", ".join(f"{name}={text}" for name, text in schedule["headers"].items()) or None,
        "when": _timing(schedule),
        "catch up": duration_text(schedule["catch_up_ms"]) if schedule["catch_up_ms"] else "only the latest occurrence",
        "next": _time(schedule["next_at_ms"]) or "paused",
        "last": _time(schedule["last_at_ms"]),
        "last run": _last_run(node, schedule),
        "occurrences": amount(schedule["occurrences"]),
        "missed": amount(schedule["missed"]),
        "problem": schedule["problem"],
    }
    for label, value in lines.items():
        if value is not None:
            print(f"{label:12} {printable(str(value))}")


def _remove(options: Options) -> int:
    def report(name: str, response: Any) -> int:
        report_result(options, response, f"schedule {name} was deleted")
        return DONE

    node = Node(options)
    return delete_each(options, node, options.names, partial(node.delete, "schedules"), report)


def _timing(schedule: dict[str, Any]) -> str:
    if schedule["cron"] is None:
        return f"every {duration_text(schedule['every_ms'])}"
    return f"cron {schedule['cron']} ({schedule['time_zone']})"


def _time(time_ms: int | None) -> str | None:
    return None if time_ms is None else rfc3339(time_ms / 1000)


def _header(text: str) -> tuple[str, str]:
    name, separator, value = text.partition("=")
    if not (name and separator):
        raise ValueError(f"{text!r} is not of the form NAME=VALUE")
    text.encode()  # raises a ValueError if the argument is not UTF-8
    return name, value


def _put_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("topic", metavar="TOPIC", help="topic to produce to")
    parser.add_argument("value", metavar="VALUE", help="value of each record")
    timing = parser.add_mutually_exclusive_group(required=True)
    timing.add_argument("--every", metavar="TIME", type=value_of(duration_ms), help="interval, such as 1s or 15m")
    timing.add_argument("--cron", metavar="EXPRESSION", help="cron expression, such as '30 6 * * mon-fri'")
    parser.add_argument(
        "--time-zone", "--timezone", "--tz", metavar="ZONE", help="time zone of --cron, such as Europe/Berlin (default: UTC)"
    )
    parser.add_argument(
        "--catch-up",
        metavar="TIME",
        type=value_of(duration_ms),
        help="skip occurrences that are later than this, except for the latest one (default: 1h)",
    )
    parser.add_argument("-k", "--key", metavar="KEY", help="key of each record")
    parser.add_argument(
        "-H",
        "--header",
        metavar="NAME=VALUE",
        type=value_of(_header),
        action="append",
        default=[],
        help="add a header; repeatable",
    )
    parser.add_argument("-p", "--partition", metavar="N", type=int, help="partition (default: chosen by the key, or by NAME)")
    parser.add_argument("--priority", metavar="N", type=int, action=Once, help="priority in a topic with priorities (default: 0)")


_NAME = argument("name", metavar="NAME", help="name of the schedule")

ACTIONS = {
    "put": Action("create or replace a schedule", _put, [_NAME, _put_flags]),
    "ls": Action("list schedules, and say which cannot fire", _list),
    "show": Action("show a schedule and its progress", _show, [_NAME]),
    "pause": Action("stop a schedule from firing", _pause, [_NAME]),
    "resume": Action("continue a paused schedule with its next occurrence", _resume, [_NAME]),
    "run": Action("produce a schedule's record now, in addition to its occurrences", _run, [_NAME]),
    "rm": Action("delete schedules", _remove, [argument("names", metavar="NAME", nargs="+", help="name of a schedule")]),
}
