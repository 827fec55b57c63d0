"""The options of ``ayder consume`` that select records by their key's partition or by time, and ``last:N`` with ``--to``."""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Any

from ayder.cli.exit_codes import UsageError
from ayder.cli.parsing.values import position
from ayder.cli.remote.offsets import Offsets
from ayder.cli.remote.session import Node
from ayder.cli.runner import Once, Options, value_of
from ayder.client import Record
from ayder.client.reading import is_several


def add_own_partition_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--own-partition",
        action="store_true",
        help="search only the partition to which --key hashes; this misses records that a producer put elsewhere, "
        "or that are from before partitions were added",
    )


def add_time_arguments(parser: argparse.ArgumentParser) -> None:
    for flag, relation in (("--since", "at or after"), ("--until", "before")):
        text = f"print only the records whose timestamp is {relation} this time, such as @2h or @2026-12-01T08:00Z"
        parser.add_argument(flag, metavar="TIME", type=value_of(_time), action=Once, help=text)


def _time(text: str) -> str:
    """Parse a time as in a position, with or without its ``@``, and return it in RFC 3339."""
    return str(position(f"@{text.removeprefix('@')}", time.time()).value)


def check_own_partition(options: Options) -> None:
    if options.own_partition and (not options.key or options.partition or is_several(options.topic)):
        raise UsageError("--own-partition needs --key and a single topic, and cannot be combined with --partition")


def conditions(options: Options) -> dict[str, Any]:
    """Return the filter as arguments of ``Topic.read``."""
    return {name: getattr(options, name) for name in ("key", "key_prefix", "header", "own_partition", "since", "until")}


def query_parameters(options: Options) -> dict[str, object]:
    """Return the filter for ``--curl``."""
    if options.follow and (options.since or options.until):
        raise UsageError("--since and --until cannot be combined with --curl and --follow, because an event stream has no bounds")
    parameters = conditions(options) | {"own_partition": 1 if options.own_partition else None}
    if options.key and options.end is not None and options.end.kind == "offset":
        parameters["end_offset"] = options.end.value
    return parameters


def last_before(node: Node, options: Options, ends: Offsets) -> Iterator[Sequence[Record]]:
    """Yield pages of the key's last records before ``ends``. Each partition is read separately, because it has its own end."""
    topic = node.client.topic(options.topic)
    watermarks = [partition["high_watermark"] for partition in topic.info()["partitions"]]
    numbers = sorted(ends)
    if options.own_partition:  # only the node knows which partition that is
        numbers = [record.partition for record in topic.read("last:1", key=options.key, own_partition=True, limit=1)]

    def read(number: int) -> Iterator[Record]:
        where = None if options.own_partition else number
        end_offset = min(ends.get(number, 0), watermarks[number])
        return topic.read(options.start.word, partition=where, end_offset=end_offset, **conditions(options))

    def merged() -> Iterator[Record]:
        readers = {number: read(number) for number in numbers}
        firsts = {number: first for number, reader in readers.items() if (first := next(reader, None)) is not None}
        if len(firsts) == 1:
            ((number, first),) = firsts.items()
            yield from chain([first], readers[number])
        elif firsts:  # only a read of all the partitions together has the order of storing
            for record in topic.read(partition=list(firsts), **conditions(options)):
                if firsts[record.partition].offset <= record.offset < ends[record.partition]:
                    yield record

    records = islice(merged(), options.count)
    while page := list(islice(records, options.page_size)):
        yield page
