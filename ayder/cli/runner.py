"""Runs a client command: parses its arguments, calls it, and maps the outcome to an exit code.

A command's module defines either ``add_arguments(parser)`` and ``run(options)``, or ``ACTIONS``, which maps subcommand names
(the ``ls`` in ``ayder topic ls``) to ``Action`` objects. It sets ``IS_LOCAL`` if it contacts no node. ``run`` returns ``None``
on success. To exit with another code, it returns that code or raises ``CommandExit``.
"""

from __future__ import annotations

import argparse
import gc
import re
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from importlib import import_module
from types import ModuleType
from typing import Any, Final, NamedTuple, NoReturn

from ayder.cli.exit_codes import DONE, INTERRUPTED, USAGE_ERROR, CommandExit, UsageError, outcome_of
from ayder.cli.output.progress import say
from ayder.cli.output.standard_streams import discard_output, flush_or_discard, prepare_streams
from ayder.cli.registry import CLIENT_SUMMARIES, SYNONYMS, module_of, move_flags_after_command

Options = argparse.Namespace
"""A command's parsed arguments, plus ``closing``, an ``ExitStack`` that is closed when the command finishes."""
_RUN_PROGRAMS: Final = ("work", "kv lock", "kv watch")
"""Commands that accept a program and its arguments after ``--``. These are stored in ``options.program``."""
_ERROR_REWRITES: Final = {
    r"^argument (?=\S+: )": "",
    r"the following arguments are required: ": "missing: ",
    r"invalid (?:int|float) value: (.+)": r"\1 is not a number",
    r"invalid choice: (.+) \(choose from (.+)\)": r"\1 is not one of \2",
    r"expected one argument": "a value is missing",
}


class Action(NamedTuple):
    """A subcommand, such as ``ls`` in ``ayder topic ls``."""

    summary: str
    run: Callable[[Options], int | None]
    arguments: Sequence[Callable[[argparse.ArgumentParser], object]] = ()
    """Functions that each add one or more arguments to its parser, such as those that ``argument`` returns."""


class Once(argparse.Action):
    """Stores a flag's value, and rejects a second one, which would silently replace it. The default must be ``None``."""

    def __call__(
        self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, values: object, option_string: str | None = None
    ) -> None:
        if getattr(namespace, self.dest) is not None:
            raise argparse.ArgumentError(self, "must not be repeated")
        setattr(namespace, self.dest, values)


def argument(*flags: str, **settings: Any) -> Callable[[argparse.ArgumentParser], object]:
    """Define an argument that subcommands can share. The parameters are those of ``ArgumentParser.add_argument``."""
    return lambda parser: parser.add_argument(*flags, **settings)


def value_of(read: Callable[[str], Any]) -> Callable[[str], Any]:
    """Wrap a parsing function as an argparse ``type``, so that the user sees the message of any ``ValueError`` it raises."""

    def convert(text: str) -> Any:
        try:
            return read(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return convert


def run(name: str, arguments: list[str]) -> int:
    """Run the command ``name`` with the given arguments and return its exit code."""
    prepare_streams()
    try:
        gc.disable()  # the imports create many objects and little garbage
        module = import_module(f"ayder.cli.{module_of(name)}")
        gc.enable()
        options = _parse(name, module, arguments)
        with ExitStack() as options.closing:
            code: int = options.run(options) or DONE
        sys.stdout.flush()
        return code
    except KeyboardInterrupt:
        return INTERRUPTED
    except BrokenPipeError:  # Not an error: the reader is done, as in `ayder consume orders | head`.
        discard_output(sys.stdout)
        return DONE
    except Exception as error:
        end = outcome_of(error)
        if end is None:
            raise
        if end.message:
            with suppress(OSError):
                say(end.message)
        return end.code
    finally:
        flush_or_discard()


def _parse(name: str, module: ModuleType, arguments: list[str]) -> Options:
    actions: dict[str, Action] | None = getattr(module, "ACTIONS", None)
    is_client = not getattr(module, "IS_LOCAL", False)
    if actions is None:
        return _parse_flags(name, _only_action(name, module), module.__doc__ or "", arguments, is_client=is_client)
    arguments = move_flags_after_command(arguments)
    if not arguments or arguments[0] in ("-h", "--help"):
        print(_overview(name, actions), file=sys.stdout if arguments else sys.stderr)
        raise CommandExit(DONE if arguments else USAGE_ERROR)
    arguments = [_resolve_synonym(arguments[0], actions), *arguments[1:]]
    if arguments[0] not in actions:
        raise UsageError(f"`ayder {name}` has no subcommand {arguments[0]!r}; choose from {', '.join(actions)}")
    return _parse_flags(f"{name} {arguments[0]}", actions[arguments[0]], "", arguments[1:], is_client=is_client)


def _resolve_synonym(word: str, actions: dict[str, Action]) -> str:
    """Resolve a synonym, such as ``list``, to the subcommand's name, such as ``ls``. Return any other word unchanged."""
    return next((name for name in (word, *SYNONYMS.get(word, ())) if name in actions), word)


def _only_action(name: str, module: ModuleType) -> Action:
    return Action(CLIENT_SUMMARIES[name], module.run, [module.add_arguments])


def flags_of(command: str) -> list[str]:
    """Return the long flags of a command such as ``consume`` or ``topic ls``."""
    name, _, action = command.partition(" ")
    module = import_module(f"ayder.cli.{module_of(name)}")
    about = module.ACTIONS[action] if action else _only_action(name, module)
    parser = _parser(command, about, "", is_client=not getattr(module, "IS_LOCAL", False))
    return sorted(set(re.findall(r"--[\w-]+", parser.format_usage() + parser.format_help())))


def _overview(name: str, actions: dict[str, Action]) -> str:
    lines = [f"usage: ayder {name} {'|'.join(actions)} ...", ""]
    width = max(9, *(len(action) + 2 for action in actions))
    lines += [f"    {action:<{width}}{about.summary}" for action, about in actions.items()]
    return "\n".join([*lines, "", f"Run `ayder {name} {next(iter(actions))} --help` to see the options of a subcommand."])


def _parse_flags(command: str, action: Action, document: str, arguments: Sequence[str], *, is_client: bool) -> Options:
    parser = _parser(command, action, document, is_client=is_client)
    program: list[str] = []
    if command in _RUN_PROGRAMS:
        at = list(arguments).index("--") if "--" in arguments else len(arguments)
        program = list(arguments[at + 1 :])
        arguments = arguments[:at]
        parser.takes_program = True
        parser.usage = f"{parser.format_usage().removeprefix('usage: ').strip()} -- PROGRAM [ARGUMENT ...]"
    options = parser.parse_flags(arguments)
    options.program = program
    options.run = action.run
    return options


def _parser(command: str, action: Action, document: str, *, is_client: bool) -> CommandParser:
    parser = CommandParser(
        prog=f"ayder {command}",
        description=f"{action.summary[0].upper()}{action.summary[1:]}.",
        epilog=_examples(document),
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,  # A new flag could make an abbreviation ambiguous and break scripts.
    )
    for add in action.arguments:
        add(parser)
    if is_client:
        _add_common_flags(parser)
    return parser


def _examples(document: str) -> str | None:
    """Return the "Examples:" section of a module docstring, formatted for ``--help``, or ``None``."""
    _, heading, examples = document.partition("\nExamples:\n")
    return f"examples:\n{examples.rstrip()}" if heading else None


class _StoreTimeout(argparse.Action):
    """Stores ``--timeout``, and records that the user gave it."""

    def __call__(self, _parser: argparse.ArgumentParser, options: Options, value: object, _flag: str | None = None) -> None:
        options.timeout = value
        options.has_explicit_timeout = True


def _add_common_flags(parser: argparse.ArgumentParser) -> None:
    common = parser.add_argument_group("common options")
    common.add_argument(
        "-s",
        "--server",
        metavar="URL[,URL]",
        help="URL of a node, or of several nodes of one cluster (default: $AYDER_URL, the current context, or "
        "http://127.0.0.1:1109)",
    )
    common.add_argument("--context", metavar="NAME", help="use the URL and token saved by `ayder context set`")
    common.add_argument("--token-file", metavar="FILE", help="read the token from this file instead of $AYDER_TOKEN")
    formats = parser.get_default("output_formats") or ("text", "json")
    common.add_argument("-o", "--output", choices=formats, default="text", help="json prints one object per line (default: text)")
    common.add_argument(
        "--timeout",
        metavar="TIME",
        default="30s",
        action=_StoreTimeout,
        help="how long to keep retrying a request, such as 5m (default: %(default)s)",
    )
    parser.set_defaults(has_explicit_timeout=False)
    common.add_argument("-q", "--quiet", action="store_true", help="do not print progress or a summary")
    common.add_argument("--curl", action="store_true", help="print the request as a curl command instead of sending it")


class CommandParser(argparse.ArgumentParser):
    """An argument parser that raises ``UsageError`` with one sentence, and suggests the flag that was probably meant.

    Plain ``argparse`` prints the full usage first, which makes the error hard to spot.
    Set ``takes_program`` if the command accepts a program to run after ``--``.
    """

    takes_program = False

    def error(self, message: str) -> NoReturn:
        for theirs, ours in _ERROR_REWRITES.items():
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
