"""``ayder kv watch``: print changes to KV keys as they happen, or run a program for each change."""

from __future__ import annotations

import argparse
import os
import sys
from base64 import b64decode
from collections.abc import Iterator
from typing import Any, Final

from ayder.cli.exit_codes import DONE, REFUSED, CommandExit
from ayder.cli.output.standard_streams import write_row
from ayder.cli.parsing.keys import key_text, split_key
from ayder.cli.remote.listing import print_json
from ayder.cli.remote.session import Node
from ayder.cli.requests import Call, path_of
from ayder.cli.runner import Options
from ayder.cli.subprocesses import start, wait

__all__ = ["add_arguments", "changes", "run"]

_WAIT_MS: Final = 8_000
"""Long-poll time, in milliseconds. The client library treats a node as dead after 10 seconds of silence."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``ayder kv watch``."""
    parser.add_argument("prefix", metavar="NAMESPACE[/PREFIX]")
    parser.add_argument(
        "--since",
        metavar="VERSION",
        type=int,
        help="start after this version; 0 replays all retained changes (default: new changes only)",
    )
    parser.add_argument("-n", "--count", metavar="N", type=int, help="exit after N changes")


def run(options: Options) -> int:
    """Print ``VERSION TYPE KEY VALUE`` for each change, or run the program with the value on its standard input."""
    namespace, prefix = split_key(options.prefix)
    for seen, change in enumerate(changes(Node(options), namespace, prefix, options.since), 1):
        if options.program:
            _run_program(options.program, namespace, change)
        elif options.output == "json":
            print_json([change])
        else:
            write_row(str(change["revision"]), change["type"], key_text(namespace, change), os.fsdecode(_value(change)))
        sys.stdout.flush()
        if seen == options.count:
            break
    return DONE


def changes(node: Node, namespace: str, prefix: str, since: int | None) -> Iterator[dict[str, Any]]:
    """Yield every change after version ``since`` (from now on, if it is ``None``), waiting indefinitely for more."""
    while True:
        query = {"watch": 1, "prefix": prefix or None, "since": since, "wait_ms": _WAIT_MS if since is not None else 0}
        page = node.json(Call("GET", path_of("kv", namespace), query))
        yield from page["changes"]
        since = page["next_since"]


def _value(change: dict[str, Any]) -> bytes:
    return b64decode(change.get("value", ""))


def _run_program(program: list[str], namespace: str, change: dict[str, Any]) -> None:
    about = {"AYDER_KEY": key_text(namespace, change), "AYDER_CHANGE": change["type"], "AYDER_VERSION": str(change["revision"])}
    code = wait(start(program, _value(change), **about))
    if code:
        raise CommandExit(
            REFUSED, f"{program[0]} exited with status {code} for version {change['revision']} of {about['AYDER_KEY']}"
        )
