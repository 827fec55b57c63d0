"""``ayder queue``: show, configure and purge a work queue, and redrive its dead letters. See also ``ayder work``."""

from __future__ import annotations

import argparse
import math
from typing import Any

from ayder.cli.exit_codes import DONE, UsageError
from ayder.cli.output.progress import amount, records_text
from ayder.cli.parsing.values import duration_ms, duration_text
from ayder.cli.remote.listing import print_json, print_table, report_result
from ayder.cli.remote.session import Node
from ayder.cli.requests import Call, json_call, path_of
from ayder.cli.runner import Action, Options, value_of

__all__ = ["ACTIONS"]


def _show(options: Options) -> int:
    response = Node(options).json(Call("GET", _path(options), {"limit": options.count}))
    if options.output == "json":
        print_json([response])
        return DONE
    print(
        f"{options.topic}, {options.group}: ready {amount(response['ready'])}, with workers {amount(response['in_flight'])},"
        f" waiting {amount(response['delayed'])}, dead letters so far {amount(response['dead'])}"
    )
    print(_settings(response))
    if hook := response.get("webhook"):
        print(f"webhook: {hook['state']}" + (f"; {hook['last_error']}" if hook["last_error"] else ""))
    if response["records"]:
        rows = [
            (one["partition"], one["offset"], one["attempt"], one["state"], f"{math.ceil(one['ends_in_ms'] / 1000)}s")
            for one in response["records"]
        ]
        print_table(("PARTITION", "OFFSET", "ATTEMPT", "STATE", "FOR"), rows)
    return DONE


def _settings(response: dict[str, Any]) -> str:
    pauses = ", ".join(map(duration_text, response["backoff_ms"])) if any(response["backoff_ms"]) else ""
    attempts = response["max_attempts"]
    dead = (
        f"moves to {response['dead_letter']} after {attempts} attempt{'s' if attempts != 1 else ''}"
        if response["dead_letter"]
        else ""
    )
    again = f"retried after {pauses}" if pauses else "retried immediately"
    order = "" if response["order"] == "none" else f"; ordered by {response['order']}"
    return f"a failed record is {again}{f', and {dead}' if dead else ', with no limit on attempts'}{order}"


def _set(options: Options) -> int:
    if options.attempts is not None and options.dead_letter is None:
        raise UsageError("--attempts requires --dead-letter, the topic that receives a record after its last attempt")
    asked = {
        "order": options.order,
        "dead_letter": options.dead_letter,
        "max_attempts": options.attempts,
        "backoff_ms": options.backoff,
    }
    response = Node(options).json(
        json_call("PUT", _path(options), {name: value for name, value in asked.items() if value is not None})
    )
    report_result(options, response, _settings(response))
    return DONE


def _redrive(options: Options) -> int:
    body = {"filter": {"field": "reason", "op": "contains", "value": options.reason}} if options.reason else {}
    node, left, given = Node(options), options.count, 0
    while left is None or left > 0:
        response = node.json(json_call("POST", f"{_path(options)}/redrive", body if left is None else {**body, "limit": left}))
        given += response["redriven"]
        left = None if left is None else left - response["redriven"]
        if (
            not response["more"] or response["redriven"] == 0
        ):  # If nothing matched, another request would scan the same dead letters.
            break
    report_result(options, {"redriven": given}, f"{records_text(given)} returned to the queue")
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


def _redrive_flags(parser: argparse.ArgumentParser) -> None:
    _queue(parser)
    parser.add_argument("--reason", metavar="TEXT", help="redrive only dead letters whose reason contains this text")
    parser.add_argument("-n", "--count", metavar="N", type=int, help="redrive at most N records")


ACTIONS = {
    "show": Action("show a queue's settings and its in-flight and delayed records", _show, _show_flags),
    "set": Action("configure ordering, retries and dead letters; omitted options are reset to their defaults", _set, _set_flags),
    "redrive": Action("return dead letters to the queue", _redrive, _redrive_flags),
    "purge": Action("mark every record now in the topic as processed by this group", _purge, _queue),
}
