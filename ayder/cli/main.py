"""The entry point of the command line: prints the top-level help and dispatches to a command.

A command's module is imported only when the command runs. The server commands have their own exit codes.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import Final

from ayder import __version__
from ayder.cli.registry import CLIENT_COMMANDS, CLIENT_FLAGS, CLIENT_SUMMARIES, NODE_COMMANDS, move_flags_after_command

_HELP_HEADER: Final = """\
ayder: an HTTP-native durable event log and message bus.

    ayder serve                       run a node on 127.0.0.1:1109
    ayder produce greetings hello     send it a record
    ayder consume greetings           read it back
"""
_HELP_FOOTER: Final = """\
Run `ayder COMMAND --help` for a command's options. Choose a node with AYDER_URL and AYDER_TOKEN, or with a context.
Exit status: 0 success, 1 rejected, 2 usage error, 3 outcome unknown, 4 no node available, 130 interrupted.
"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code."""
    if argv is None:
        _leave_ascii_locale()
    arguments = move_flags_after_command(list(sys.argv[1:] if argv is None else argv))
    if not arguments:
        print(overview(), end="", file=sys.stderr)  # fail, so that `ayder $UNSET` in a script is noticed
        return 2
    if arguments[0] == "help" and len(arguments) > 1:
        arguments = [*arguments[1:], "--help"]
    name = arguments[0]
    if name in ("-h", "--help", "help"):
        print(overview(), end="")
        return 0
    if name in ("--version", "version"):
        print(f"ayder {__version__}")
        return 0
    if name.partition("=")[0] in CLIENT_FLAGS:
        print("ayder: no command given, as in `ayder -s URL topic ls`; `ayder --help` lists all commands", file=sys.stderr)
        return 2
    starts_node = name == "serve" or name.startswith("-")  # flags alone start a node, as in ayder's C predecessor
    if starts_node and argv is None:  # a caller that passes arguments keeps its own signal handlers
        from ayder.runtime import sighup  # noqa: PLC0415  (each command imports what it needs)

        sighup.ignore_unless_terminal_closed()
    if starts_node or name in NODE_COMMANDS:
        from ayder.cli.commands.local import serve  # noqa: PLC0415  (imports the settings)

        return serve.main(arguments)
    if name == "__complete":
        from ayder.cli.commands.local import completion  # noqa: PLC0415  (each command imports what it needs)

        return completion.complete(arguments[1:])
    if name not in CLIENT_SUMMARIES:
        return _unknown(name)
    from ayder.cli import runner  # noqa: PLC0415

    return runner.run(name, arguments[1:])


def _leave_ascii_locale() -> None:
    """Restart in Python's UTF-8 mode if arguments, file names and the environment could otherwise only be ASCII.

    Python does this by itself in the C locale, unless it is told not to. The mode cannot be changed in a running process.
    """
    if sys.getfilesystemencoding() == "ascii" and "-Xutf8" not in sys.orig_argv:
        os.execv(sys.executable, [sys.executable, "-Xutf8", *sys.orig_argv[1:]])  # noqa: S606  (this same program)


def overview() -> str:
    """Return the text of ``ayder --help``."""
    lines = [_HELP_HEADER]
    for title, commands in (*CLIENT_COMMANDS.items(), ("Server", NODE_COMMANDS)):
        lines += [title, *(f"    {name:<14}{summary}" for name, summary in commands.items()), ""]
    return "\n".join([*lines, _HELP_FOOTER])


def _unknown(name: str) -> int:
    from difflib import get_close_matches  # noqa: PLC0415

    near = get_close_matches(name, [*NODE_COMMANDS, *CLIENT_SUMMARIES], n=1)
    hint = f"did you mean `ayder {near[0]}`?" if near else "`ayder --help` lists all commands"
    print(f"ayder: unknown command {name!r}; {hint}", file=sys.stderr)
    return 2
