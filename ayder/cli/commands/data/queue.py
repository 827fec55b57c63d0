"""``ayder queue``: list, show, configure and purge work queues, and redrive dead letters. See also ``ayder work``."""

from __future__ import annotations

import argparse
import math
from typing import Any, Final

from ayder.cli.exit_codes import DONE, REFUSED, CommandExit, UsageError
from ayder.cli.output.progress import amount, records_text, say
from ayder.cli.parsing.values import duration_ms, duration_text
from ayder.cli.remote.listing import paginate, print_json, print_table, report_result
from ayder.cli.remote.session import Node
from ayder.cli.requests import Call, json_call, path_of
from ayder.cli.runner import Action, Options, value_of

__all__ = ["ACTIONS"]

_MAX_REDRIVE_LIMIT: Final = 10_000


def _list(options: Options) -> int:
    found = list(
        paginate(Node(options), "/broker/queues", "queues", topic=options.topic, problems=1 if options.problems else None)
    )
    if options.output == "json":
        print_json(found)
        return DONE
    rows = [
        (
            one["topic"], one["group"], *[amount(one[name]) for name in ("ready", "in_flight", "delayed", "dead")],
            None if one["oldest_ms"] is None else _age(one["oldest_ms"]),
            ", ".join(dict.fromkeys(problem["kind"] for problem in one.get("problems", ()))) or "ok",
        )
        for one in found
    ]  # fmt: skip
    print_table(("TOPIC", "GROUP", "READY", "IN FLIGHT", "DELAYED", "DEAD", "OLDEST", "STATE"), rows)
    for one in found if options.problems else ():
        for problem in one.get("problems", ()):
            print(f"{one['topic']}, {one['group']}: {problem['message']}")
    return DONE


def _age(ms: int) -> str:
    """Format a duration, rounded down to its largest unit."""
    unit_ms = next((unit for unit in (86_400_000, 3_600_000, 60_000) if ms >= unit), 1000)
    return duration_text(ms // unit_ms * unit_ms) if ms >= unit_ms else "0s"


def _show(options: Options) -> int:
    response = Node(options).json(Call("GET", _path(options), {"limit": options.count}))
    if options.output == "json":
        print_json([response])
        return DONE
    due = f" ({amount(response['due'])} now due)" if response.get("due") else ""
    print(
        f"{options.topic}, {options.group}: ready {amount(response['ready'])}, in flight {amount(response['in_flight'])},"
        f" delayed {amount(response['delayed'])}{due}, dead-lettered {amount(response['dead'])}"
    )
    print(_settings(response))
    if hook := response.get("webhook"):
        print(f"webhook: {hook['state']}" + (f"; {hook['last_error']}" if hook["last_error"] else ""))
    for problem in response.get("problems", ()):
        print(f"{problem['kind']}: {problem['message']}")
    if response["records"]:
        rows = [
            (
                one["partition"], one["offset"], one["attempt"], "due" if one.get("due") else one["state"],
                f"{math.ceil(one['ends_in_ms'] / 1000)}s",
            )
            for one in response["records"]
        ]  # fmt: skip
        print_table(("PARTITION", "OFFSET", "ATTEMPT", "STATE", "FOR"), rows)
    return DONE


def _settings(response: dict[str, Any]) -> str:
    attempts = response["max_attempts"]
    pauses = response["backoff_ms"][: attempts - 1] if attempts else response["backoff_ms"]
    again = f"retried after {', '.join(map(duration_text, pauses))}" if any(pauses) else "retried immediately"
    order = "" if response["order"] == "none" else f"; ordered by {response['order']}"
    if not response["dead_letter"]:
        return f"a failed record is {again}, with no limit on attempts{order}"
    if attempts == 1:
        return f"a failed record is not retried, and moves to {response['dead_letter']}{order}"
    return f"a failed record is {again}, and moves to {response['dead_letter']} after {attempts} attempts{order}"


def _given_settings(options: Options) -> dict[str, Any]:
    settings = {
        "order": options.order,
        "dead_letter": options.dead_letter,
        "max_attempts": options.attempts,
        "backoff_ms": options.backoff,
    }
    return {name: value for name, value in settings.items() if value is not None}


def _set(options: Options) -> int:
    if options.attempts is not None and options.dead_letter is None:
        raise UsageError(
            "--attempts requires --dead-letter, the topic that receives a record after its last attempt; "
            "to change only this setting, use `ayder queue update`"
        )
    return _configure(options, "PUT", _given_settings(options))


def _update(options: Options) -> int:
    changes = _given_settings(options)
    if options.no_dead_letter:
        if changes.keys() & {"dead_letter", "max_attempts"}:
            raise UsageError("--no-dead-letter cannot be combined with --dead-letter or --attempts")
        changes["dead_letter"] = None
    if not changes:
        raise UsageError("give at least one setting to change: --order, --dead-letter, --no-dead-letter, --attempts or --backoff")
    return _configure(options, "PATCH", changes)


def _configure(options: Options, method: str, settings: dict[str, Any]) -> int:
    response = Node(options).json(json_call(method, _path(options), settings))
    report_result(options, response, _settings(response))
    if "warning" in response:
        say(f"warning: {response['warning']}")
    return DONE


def _redrive(options: Options) -> int:
    body: dict[str, Any] = {"filter": {"field": "reason", "op": "contains", "value": options.reason}} if options.reason else {}
    node, redriven, failed = Node(options), 0, 0
    while options.count is None or redriven < options.count:
        if options.count is not None:
            body["limit"] = min(options.count - redriven, _MAX_REDRIVE_LIMIT)
        response = node.json(json_call("POST", f"{_path(options)}/redrive", body))
        redriven += response["redriven"]
        failed += response.get("failed", 0)
        if "next_cursor" in response:
            body["cursor"] = response["next_cursor"]
        elif not response["more"] or not response["redriven"]:  # release 0.2.0 has no cursor and would scan the same records
            break
    report_result(options, {"redriven": redriven}, f"{records_text(redriven)} returned to the queue")
    if failed:
        raise CommandExit(REFUSED, f"{records_text(failed)} could not be moved; redrive again, and check the node's log")
    return DONE


def _purge(options: Options) -> int:
    response = Node(options).json(json_call("POST", f"{_path(options)}/purge", {}))
    report_result(options, response, f"{records_text(response['purged'])} purged from the queue of {options.group}")
    return DONE


def _path(options: Options) -> str:
    return path_of("broker", "queue", options.topic, options.group)


def _queue(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("topic", metavar="TOPIC")
    parser.add_argument("group", metavar="GROUP", help="consumer group of the workers")


def _list_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("topic", metavar="TOPIC", nargs="?", help="list only the queues of this topic")
    parser.add_argument("--problems", action="store_true", help="list only full, stuck and misconfigured queues, with details")


def _show_flags(parser: argparse.ArgumentParser) -> None:
    _queue(parser)
    parser.add_argument("-n", "--count", metavar="N", type=int, default=20, help="maximum records to list (default: %(default)s)")


def _set_flags(parser: argparse.ArgumentParser) -> None:
    _queue(parser)
    parser.add_argument(
        "--order", choices=("none", "key", "partition"), help="deliver records in order per key or per partition (default: none)"
    )
    parser.add_argument(
        "--dead-letter", metavar="TOPIC", help="topic that receives a record after its last attempt (default: retry forever)"
    )
    parser.add_argument(
        "--attempts", metavar="N", type=int, help="maximum delivery attempts; requires --dead-letter (default: 5)"
    )
    parser.add_argument(
        "--backoff",
        metavar="TIME[,TIME]",
        type=value_of(lambda text: [duration_ms(one) for one in text.split(",")]),
        help="retry delays after the first, second and later attempts (default: 1s,10s,1m)",
    )


def _update_flags(parser: argparse.ArgumentParser) -> None:
    _set_flags(parser)
    parser.add_argument("--no-dead-letter", action="store_true", help="stop dead-lettering, and retry without a limit")


def _redrive_flags(parser: argparse.ArgumentParser) -> None:
    _queue(parser)
    parser.add_argument("--reason", metavar="TEXT", help="redrive only dead letters whose reason contains this text")
    parser.add_argument("-n", "--count", metavar="N", type=int, help="redrive at most N records")


ACTIONS = {
    "ls": Action("list queues", _list, _list_flags),
    "show": Action("show a queue's settings and its in-flight and delayed records", _show, _show_flags),
    "set": Action("configure ordering, retries and dead letters; omitted options are reset to their defaults", _set, _set_flags),
    "update": Action("change the given settings and keep the others", _update, _update_flags),
    "redrive": Action("return dead letters to the queue", _redrive, _redrive_flags),
    "purge": Action("mark every record now in the topic as processed by this group", _purge, _queue),
}
