"""``ayder tail``: show a topic's last records and follow new ones, like ``ayder consume --from -10 -f``."""

from __future__ import annotations

import argparse

from ayder.cli.commands.data import consume
from ayder.cli.parsing.values import Position
from ayder.cli.runner import Options


def add_arguments(parser: argparse.ArgumentParser) -> None:
    consume.add_reading_arguments(parser)
    parser.add_argument(
        "-n",
        "--lines",
        metavar="N",
        type=int,
        default=10,
        help="number of existing records to show, in total and before any filter (default: %(default)s)",
    )


def run(options: Options) -> None:
    options.start = Position("tail", options.lines) if options.lines > 0 else Position("latest")
    options.end = options.count = options.group = options.default_from = None
    options.since = options.until = None
    options.follow = True
    options.share = False
    consume.run(options)
