"""Resolves a position in a topic, such as "two hours ago", to an offset in each partition."""

from __future__ import annotations

import re
import time

from ayder.cli.exit_codes import REFUSED, CommandExit
from ayder.cli.parsing.values import Position, position
from ayder.cli.remote.session import Node
from ayder.cli.requests import Call, path_of
from ayder.cli.runner import value_of

Offsets = dict[int, int]
"""Maps each partition to an offset."""
position_argument = value_of(lambda text: position(text, time.time()))
"""The argparse ``type`` of a position."""


def start_argument(text: str) -> Position:
    """The argparse ``type`` of the start of a read, which can also be ``last:N``."""
    last = re.fullmatch(r"last:([0-9]+)", text)
    return Position("last", int(last[1])) if last else position_argument(text)


def offsets_at(node: Node, topic: str, partitions: list[int] | None, place: Position) -> Offsets:
    """Return the offset of the first record at or after ``place`` in each given partition (default: all)."""
    shown = node.get("broker", "topics", topic)["partitions"]
    bounds = {part["partition"]: (part["log_start_offset"], part["high_watermark"]) for part in shown}
    absent = set(partitions or ()) - bounds.keys()
    if absent:
        raise CommandExit(REFUSED, f"{topic} has no partition {min(absent)}; its partitions are 0 to {len(bounds) - 1}")
    return {at: _offset(node, topic, place, at, *bounds[at]) for at in (partitions or bounds)}


def _offset(node: Node, topic: str, place: Position, partition: int, low: int, high: int) -> int:
    match place.kind:
        case "earliest":
            return low
        case "latest":
            return high
        case "tail":
            return max(low, high - int(place.value))
        case "offset":
            return int(place.value)
    page = node.json(Call("GET", path_of("broker", "topics", topic, partition, "records"), {"from": place.word, "limit": 1}))
    return int(page["messages"][0]["offset"]) if page["messages"] else high
