"""Deletes many resources by name. Several requests run at a time, so that they share commits."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from ayder.cli.exit_codes import DONE, UNKNOWN, CommandExit, UsageError, outcome_of
from ayder.cli.output.progress import counted, say
from ayder.cli.remote.session import Node
from ayder.cli.runner import Options
from ayder.client import AyderError, NotFound

_AT_ONCE: Final = 16


def delete_each(
    options: Options, node: Node, names: Sequence[str], delete: Callable[[str], Any], report: Callable[[str, Any], int]
) -> int:
    """Call ``delete`` for each name, and then ``report`` with the name and its response, in order. Return the exit code.

    ``report`` returns an exit code too. A missing resource does not stop the command. Any other error does, once the outcome of
    each request in progress has been reported.
    """
    names = list(dict.fromkeys(names))
    if len(names) == 1:
        return report(names[0], delete(names[0]))
    if options.curl:
        raise UsageError("--curl prints one request, so it takes one name")

    _ = node.client  # created now, so that the threads share it
    codes = {DONE}
    with ThreadPoolExecutor(_AT_ONCE) as threads:
        for start in range(0, len(names), _AT_ONCE):
            requests = {name: threads.submit(delete, name) for name in names[start : start + _AT_ONCE]}
            must_stop = False
            for name, request in requests.items():
                try:
                    codes.add(report(name, request.result()))
                except AyderError as error:
                    outcome = outcome_of(error)
                    assert outcome is not None
                    say(f"{name}: {outcome.message}")
                    codes.add(outcome.code)
                    must_stop |= not isinstance(error, NotFound)
            if must_stop:
                left = names[start + _AT_ONCE :]
                message = f"stopped before {left[0]}, with {counted(len(left), 'name')} left" if left else ""
                raise CommandExit(UNKNOWN if UNKNOWN in codes else max(codes), message)
    return max(codes)
