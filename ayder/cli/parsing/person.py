"""The options with which several commands declare the fields that hold people's keys."""

from __future__ import annotations

import argparse
from typing import Any, Final

from ayder.cli.exit_codes import UsageError

OPTIONS: Final[dict[str, dict[str, Any]]] = {
    "--person": {"metavar": "FIELD", "action": "append", "help": "for erasures, this field holds people's keys (repeatable)"},
    "--no-person": {"action": "store_true", "help": "for erasures, no field holds people's keys"},
}


def add_options(parser: argparse._ActionsContainer) -> None:
    for flag, settings in OPTIONS.items():
        parser.add_argument(flag, **settings)


def declared(options: Any) -> list[str] | None:
    """Return the declared fields, or ``None`` if neither option is given."""
    if options.person and options.no_person:
        raise UsageError("--person and --no-person contradict each other")
    return [] if options.no_person else options.person
