"""An argument parser that reports an error in one sentence and suggests the flag that was probably meant.

Plain ``argparse`` prints the full usage first, which makes the error hard to spot.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Sequence
from typing import Final, NoReturn

from ayder.cli.exit_codes import UsageError

_REWRITES: Final = {
    r"^argument (?=\S+: )": "",
    r"the following arguments are required: ": "missing: ",
    r"invalid (?:int|float) value: (.+)": r"\1 is not a number",
    r"invalid choice: (.+) \(choose from (.+)\)": r"\1 is not one of \2",
    r"expected one argument": "a value is missing",
}


class CommandParser(argparse.ArgumentParser):
    """An argument parser that raises ``UsageError`` instead of exiting.

    Set ``takes_program`` if the command accepts a program to run after ``--``.
    """

    takes_program = False

    def error(self, message: str) -> NoReturn:
        """Raise ``UsageError`` with a simplified version of argparse's message."""
        for theirs, ours in _REWRITES.items():
            message = re.sub(theirs, ours, message)
        end = "" if message.endswith("?") else "."
        raise UsageError(f"{message}{end} See `{self.prog} --help`")

    def parse_flags(self, arguments: Sequence[str]) -> argparse.Namespace:
        """Parse the arguments, allowing flags between and after positional arguments."""
        options, unknown = self.parse_known_intermixed_args(arguments)
        if unknown:
            self.error(self._explained(unknown[0]))
        return options

    def _explained(self, word: str) -> str:
        if not word.startswith("-"):
            if self.takes_program:
                return f"put the program after --, as in `-- {word}`"
            return f"unexpected argument {word!r}; quote values that contain spaces"
        from difflib import get_close_matches  # noqa: PLC0415  (needed only after a typo)

        flag = word.partition("=")[0]
        near = get_close_matches(flag, self._option_string_actions, n=1, cutoff=0.8)
        return f"unknown flag {flag}" + (f"; did you mean {near[0]}?" if near else "")
