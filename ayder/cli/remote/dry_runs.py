"""Asks the node what an action would do, so that a command shows the same figures as the console."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from ayder.cli.remote.listing import print_json
from ayder.cli.remote.session import Node
from ayder.cli.requests import Call
from ayder.cli.runner import Options, argument
from ayder.client import Invalid

DRY_RUN: Final = argument("--dry-run", action="store_true", help="only say how many records this would affect")


def print_effect(node: Node, options: Options, call: Call, describe: Callable[[Any], str]) -> None:
    """Print the effect that ``call`` would have, as ``describe`` puts it."""
    effect = _effect(node, call)
    if options.output == "json":
        print_json([effect])
    else:
        print(f"{describe(effect)}; nothing was changed")


def expected_effect(node: Node, options: Options, call: Call, describe: Callable[[Any], str]) -> str:
    """Return the words to append to the report of an action that is about to be taken, or ``""`` if there are none."""
    if options.curl or options.quiet or options.output == "json":
        return ""
    try:
        return f"; {describe(_effect(node, call))}"
    except Invalid:  # the node cannot count this, or else the action fails in the same way
        return ""


def _effect(node: Node, call: Call) -> Any:
    return node.json(call._replace(query={"dry_run": 1}))["effect"]
