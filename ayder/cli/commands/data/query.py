"""``ayder query``: filter and aggregate the records of a topic, or join two topics.

Examples:
  ayder query 'orders where n > 3'
  ayder query 'orders where item in (tea, milk) group by item select sum(n) as total'
  ayder query 'scores group by player select max(score) as best order by best desc' -n 10
  ayder query 'requests window 1m group by path select p95(ms)'
  ayder query 'orders join customers on orders.customer = customers.id select orders.total, customers.name'
  ayder query -F query.json                     send the body of POST /broker/query or /broker/join
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta, tzinfo
from decimal import Decimal
from typing import Any, Final
from zoneinfo import ZoneInfo

import msgspec

from ayder.cli.exit_codes import DONE, UsageError
from ayder.cli.output.progress import amount, say
from ayder.cli.parsing.files import read_request
from ayder.cli.parsing.join import is_join, parse_join
from ayder.cli.parsing.query import Order, parse_query
from ayder.cli.remote.listing import print_table
from ayder.cli.remote.session import Node
from ayder.cli.requests import json_call, path_of
from ayder.cli.runner import Options

__all__ = ["add_arguments", "run"]

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MAX_RECORDS: Final = 100_000
"""Maximum number of records that a node reads for one query."""
_decode = msgspec.json.Decoder(float_hook=Decimal).decode
_encode = msgspec.json.Encoder(decimal_format="number").encode
"""Encodes JSON with numbers exactly as they were stored, so that 12.50 does not become 12.5."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``ayder query``."""
    parser.add_argument(
        "query",
        metavar="QUERY",
        nargs="*",
        default=[],
        help="TOPIC [where …] [group by …] [select …] [window TIME] [order by …] [limit N]",
    )
    parser.add_argument("-F", "--file", metavar="FILE", help="read a JSON query or join from this file (- for standard input)")
    parser.add_argument("-n", "--count", metavar="N", type=int, help="print at most N rows or groups")


def run(options: Options) -> int:
    """Run the query. Print rows as JSON lines and groups as a table."""
    if bool(options.query) == bool(options.file):
        raise UsageError("give either a query or --file, as in: ayder query 'orders where n > 3'")
    if options.file:
        body = read_request(options.file)
        is_pair = isinstance(body, dict) and "left" in body
        _show(_ask(Node(options), body, "join" if is_pair else "query"), options, {} if is_pair else body)
        return DONE
    text = " ".join(options.query)
    if is_join(text):
        return _join(text, options)
    try:
        body, order, limit = parse_query(text)
    except ValueError as error:
        raise UsageError(str(error)) from None
    options.count = limit if options.count is None else options.count
    body["source"]["limit"] = _MAX_RECORDS
    if "aggregate" in body:
        response = _ask(Node(options), body)
        response["aggregates"] = _ordered(response["aggregates"], order or [("window", False)])[: options.count]
        _show(response, options, body)
        if not options.quiet:
            _warn_of_empty_columns(response["aggregates"])
        if response["truncated"]:
            say(
                f"the result covers only the first {amount(response['source']['consumed'])} records; a continuous query has "
                "no such limit"
            )
    else:
        _all_rows(body, options)
    return DONE


def _join(text: str, options: Options) -> int:
    try:
        body, _, limit = parse_join(text)
    except ValueError as error:
        raise UsageError(str(error)) from None
    max_rows = body["emit"]["max_rows"] = min(options.count or limit or _MAX_RECORDS, _MAX_RECORDS)
    response = _ask(Node(options), body, "join")
    if options.output == "text":
        topics = [(side, body[side]["topic"]) for side in ("left", "right") if body["emit"][f"{side}_fields"]]
        response["rows"] = [{topic: row[side] for side, topic in topics} for row in response["rows"]]
    _show(response, options, {})
    if response["truncated"] and len(response["rows"]) < max_rows:
        say(
            f"the result is incomplete: a join reads up to {amount(_MAX_RECORDS)} records per topic, and its response "
            "size is limited"
        )
    return DONE


def _ask(node: Node, body: dict[str, Any], what: str = "query") -> Any:
    return _decode(node.ask(json_call("POST", path_of("broker", what), body)).body)


def _ordered(groups: list[dict[str, Any]], order: Order) -> list[dict[str, Any]]:
    """Sort groups by the given columns: numbers before strings in ascending order, and missing values always last."""
    for name, is_descending in reversed(order):
        columns = [
            one["window"]["start_ms"] if name == "window" and name in one else {**one, **one["group"]}.get(name) for one in groups
        ]
        if name != "window" and groups and not any(name in one or name in one["group"] for one in groups):
            raise UsageError(f"cannot order by {name}: there is no such column in the result")
        there = [(_rank(value), at) for at, value in enumerate(columns) if value is not None]
        there.sort(key=lambda one: one[0], reverse=is_descending)
        groups = [groups[at] for _, at in there] + [one for one, value in zip(groups, columns, strict=True) if value is None]
    return groups


def _rank(value: Any) -> tuple[bool, Any]:
    """Return a sort key that matches how filters compare values, so a numeric string sorts as a number."""
    from ayder.streams.comparisons import comparable  # noqa: PLC0415  (most queries order nothing)

    compared = comparable(value)
    return isinstance(compared, str), compared


def _all_rows(body: dict[str, Any], options: Options) -> None:
    """Print all matching rows, sending further requests until the topic or the row limit is exhausted."""
    node, left = Node(options), options.count
    while left is None or left > 0:
        body["transform"] = {**body.get("transform", {}), "emit_rows": min(_MAX_RECORDS, left or _MAX_RECORDS)}
        response = _ask(node, body)
        _show(response, options, body)
        left = None if left is None else left - len(response["rows"])
        if not response["truncated"]:
            return
        body["source"]["offsets"] = response["source"]["next_offsets"]


def _show(response: dict[str, Any], options: Options, body: dict[str, Any]) -> None:
    _print(response["rows"])
    groups = response.get("aggregates", [])[: options.count]
    if groups and options.output == "json":
        _print(groups)
    elif groups:
        names = [*groups[0]["group"], *(name for name in groups[0] if name not in ("key", "group", "window"))]
        heads = ["window", *names] if "window" in groups[0] else names
        zone = _zone((body.get("window") or {}).get("time_zone"))
        print_table(heads, [_row(one, zone) for one in groups])
    if not options.quiet:
        for warning in response.get("warnings", []):
            say(warning)


def _format_time(time_ms: int, zone: tzinfo) -> str:
    try:
        moment = (_EPOCH + timedelta(milliseconds=time_ms)).astimezone(zone)
    except OverflowError:  # After the year 9999.
        return str(time_ms)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _warn_of_empty_columns(groups: list[dict[str, Any]]) -> None:
    """Warn about each ``group by`` field that never has a value, because it is probably misspelt."""
    for name in groups[0]["group"] if groups else ():
        if all(one["group"][name] is None for one in groups):
            say(f"no record has a value in {name}")


def _print(documents: Iterable[Any]) -> None:
    for document in documents:
        print(_encode(document).decode())


def _zone(name: str | None) -> tzinfo:
    """Return the query's time zone, or UTC if it has none or this machine does not know the zone."""
    try:
        return UTC if name is None else ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        return UTC


def _row(group: dict[str, Any], zone: tzinfo) -> list[object]:
    window = [_format_time(group["window"]["start_ms"], zone)] if "window" in group else []
    return [
        *window,
        *group["group"].values(),
        *(value for name, value in group.items() if name not in ("key", "group", "window")),
    ]
