"""``ayder top``: a live view of the busiest topics and tokens, and the groups with the most lag.

Rates are computed from two consecutive samples of the leader's metrics. Tokens are counted on all members, and are shown only
with the admin scope.
"""

from __future__ import annotations

import argparse
import time
from contextlib import suppress
from typing import Any, Final, NamedTuple

from ayder.cli.commands.admin.status import leader_url
from ayder.cli.commands.admin.token_rates import TokenSample, sample_tokens, token_rates, token_table
from ayder.cli.commands.admin.topic_rates import TopicSample, sample_topics, topic_rates
from ayder.cli.environment import is_terminal
from ayder.cli.exit_codes import REFUSED, UNAVAILABLE, CommandExit
from ayder.cli.output.progress import amount, bytes_text, say
from ayder.cli.parsing.metrics_text import labels_of, samples
from ayder.cli.parsing.values import duration_ms
from ayder.cli.remote.direct import NoResponse, error_message, get
from ayder.cli.remote.listing import print_json, table
from ayder.cli.remote.session import Node
from ayder.cli.runner import Options, value_of
from ayder.client import AyderError, Refused

_CLEAR_SCREEN: Final = "\x1b[H\x1b[J"
_UNFINISHED: Final = ("ayder_queue_ready_records", "ayder_queue_in_flight_records", "ayder_queue_delayed_records")
_TIMEOUT_S: Final = 5.0


class Sample(NamedTuple):
    url: str
    taken_at: float
    values: dict[tuple[str, str], float]
    """The value of each metric, by name and labels."""
    topics: TopicSample
    tokens: TokenSample | None = None


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "-i", "--interval", metavar="TIME", type=value_of(duration_ms), default=2000, help="refresh interval (default: 2s)"
    )
    parser.add_argument("-n", "--count", metavar="N", type=int, help="exit after N refreshes")
    parser.add_argument(
        "-t", "--topics", metavar="N", type=int, default=15, help="maximum rows of each table (default: %(default)s)"
    )
    parser.add_argument("--tokens", action="store_true", help="show only the tokens; without this, -o json leaves them out")


def run(options: Options) -> None:
    node = Node(options)
    if options.tokens:
        _show_tokens(node, options)
    else:
        _show_all(node, options)


def _show_tokens(node: Node, options: Options) -> None:
    before = sample_tokens(node)
    shown = 0
    while shown != options.count:
        _sleep(options)
        now = sample_tokens(node)
        rates = token_rates(before, now)
        if options.output == "json":
            print_json(rates[: options.topics])
        else:
            _draw(token_table(rates[: options.topics]))
        _report_omissions([rates], now, options)
        before = now
        shown += 1


def _show_all(node: Node, options: Options) -> None:
    before = _sample(node, with_tokens=options.output != "json")
    shown = 0
    while shown != options.count:
        _sleep(options)
        now = _sample(node, with_tokens=before.tokens is not None)
        if now.url != before.url:  # the leader has changed, and the counters of two nodes are unrelated
            before = now
            continue
        all_topics = topic_rates(before.topics, now.topics, now.taken_at - before.taken_at)
        all_groups = _groups(before, now)
        all_tokens = token_rates(before.tokens, now.tokens) if before.tokens and now.tokens else []
        topics = [topic | _size(node, topic["topic"]) for topic in all_topics[: options.topics]]
        groups = all_groups[: options.topics]
        if options.output == "json":
            print_json([*topics, *groups])
        else:
            _draw(_tables(topics, groups, all_tokens[: options.topics]))
        _report_omissions([all_topics, all_groups, all_tokens], now.tokens, options)
        before = now
        shown += 1


def _sleep(options: Options) -> None:
    time.sleep(max(0.1, options.interval / 1000))


def _report_omissions(tables: list[list[dict[str, Any]]], tokens: TokenSample | None, options: Options) -> None:
    if omitted := sum(len(rows[options.topics :]) for rows in tables):
        say(f"{omitted} more not shown; raise --topics to see them")
    if tokens is not None:
        for member, reason in tokens.missing.items():
            say(f"tokens are not counted on {member}: {reason}")


def _sample(node: Node, *, with_tokens: bool) -> Sample:
    """Sample the metrics of the leader, which handles all records."""
    url = leader_url(node)
    tokens = None
    if with_tokens:
        with suppress(Refused):  # the token lacks the admin scope
            tokens = sample_tokens(node)
    taken_at = time.monotonic()
    try:
        status, body = get(url, "/metrics", node.target.token, timeout_s=_TIMEOUT_S)
    except NoResponse as error:
        raise CommandExit(UNAVAILABLE, str(error)) from None
    if status == 401:
        raise CommandExit(REFUSED, f"{url}: {error_message(body)}")
    values = samples(body.decode())
    return Sample(url, taken_at, values, sample_topics(node, values), tokens)


def _size(node: Node, topic: str) -> dict[str, int]:
    try:
        parts = node.get("broker", "topics", topic)["partitions"]
    except AyderError:  # The topic was deleted, or this label aggregates all remaining topics.
        return {}
    return {
        "records": sum(part["high_watermark"] - part["log_start_offset"] for part in parts),
        "bytes": sum(part["bytes"] for part in parts),
    }


def _lags(sample: Sample) -> dict[tuple[str, str], float]:
    """Return the lag by group and topic. A queue that has acknowledged nothing may have only the metrics of a queue."""
    groups = dict[tuple[str, str], float]()
    queues = dict[tuple[str, str], float]()
    for (name, labels), records in sample.values.items():
        if name == "ayder_group_lag_records" or name in _UNFINISHED:
            lags = queues if name in _UNFINISHED else groups
            key = labels_of(labels)["group"], labels_of(labels)["topic"]
            lags[key] = lags.get(key, 0) + records
    return queues | groups


def _groups(before: Sample, now: Sample) -> list[dict[str, Any]]:
    groups: list[dict[str, Any]] = []
    earlier = _lags(before)
    for (group, topic), lag in _lags(now).items():
        # A redrive group only tracks dead letters, and has no consumer that could catch up.
        if not group.endswith(".redrive"):
            change = (lag - earlier.get((group, topic), lag)) / (now.taken_at - before.taken_at)
            groups.append({"group": group, "topic": topic, "lag": int(lag), "change": change})
    return sorted(groups, key=lambda group: (-group["lag"], group["group"]))


def _tables(topics: list[dict[str, Any]], groups: list[dict[str, Any]], tokens: list[dict[str, Any]]) -> list[str]:
    rows = [
        (
            topic["topic"],
            *(amount(topic[name]) for name in ("in", "out")),
            *(bytes_text(topic[name]) for name in ("bytes_in", "bytes_out")),
            amount(topic["records"]) if "records" in topic else None,
            bytes_text(topic["bytes"]) if "bytes" in topic else None,
        )
        for topic in topics
    ]
    lines = table(("TOPIC", "IN/s", "OUT/s", "BYTES IN/s", "BYTES OUT/s", "RECORDS", "SIZE"), rows)
    if groups:
        lagging = [(group["group"], group["topic"], amount(group["lag"]), f"{group['change']:+,.0f}") for group in groups]
        lines += ["", *table(("GROUP", "TOPIC", "LAG", "CHANGE/s"), lagging)]
    if tokens:
        lines += ["", *token_table(tokens)]
    return lines


def _draw(lines: list[str]) -> None:
    print((_CLEAR_SCREEN if is_terminal(error=False) else "") + "\n".join(lines), end="\n\n", flush=True)
