"""``ayder token``: generate a client token and print its ``[[auth.tokens]]`` entry, which holds only its SHA-256.

Examples:
  ayder token operator --file ~/.ayder-token >> /etc/ayder/ayder.toml
  ayder token reader 'read:orders.*' >> /etc/ayder/ayder.toml
"""

from __future__ import annotations

import argparse
import json
import os
import secrets
from pathlib import Path

from ayder.cli.exit_codes import UsageError
from ayder.cli.output.progress import say
from ayder.cli.runner import Options

IS_LOCAL = True


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the token in logs and in `ayder top`")
    scope = "scopes to grant, such as read:orders, consume:orders, produce:*, kv:app, admin:shop-* or admin (default: all)"
    parser.add_argument("scopes", metavar="SCOPE", nargs="*", default=[], help=scope)
    parser.add_argument("--file", metavar="FILE", help="save the token in this file; if the file exists, reuse the token in it")


def run(options: Options) -> None:
    """Print the entry to standard output, and write the token to ``--file`` or else to standard error."""
    from ayder.config.loading import ConfigError, load_config, token_hash  # noqa: PLC0415  (slow, and --help does not need it)

    existing = _existing_token(options.file)
    token = existing or secrets.token_hex(32)
    lines = ["", "[[auth.tokens]]", f"name = {json.dumps(options.name)}", f'sha256 = "{token_hash(token)}"']
    lines += [f"scopes = {json.dumps(options.scopes)}"] if options.scopes else []
    try:
        load_config({}, {}, "\n".join(lines))
    except ConfigError as error:
        raise UsageError(error.errors[0].removeprefix("auth.tokens[0].").removesuffix(" (from file)")) from None
    if options.file and not existing:
        _save_token(Path(options.file), token)
    print("\n".join(lines))
    if not options.file:
        say(f"the token of {options.name} is {token}")
        say("save it now, because it is not stored anywhere")


def _existing_token(file: str | None) -> str:
    """Return the token in ``file``, or an empty string if there is no such file."""
    try:
        token = Path(file).read_text(encoding="utf-8").strip() if file else ""
    except FileNotFoundError:
        return ""
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(f"--file {file}: {getattr(error, 'strerror', None) or 'not a text file'}") from None
    if file and not token:
        raise UsageError(f"--file {file} is empty; delete it to generate a new token")
    return token


def _save_token(file: Path, token: str) -> None:
    try:
        with open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8") as out:
            out.write(f"{token}\n")
    except OSError as error:
        raise UsageError(f"--file {file}: {error.strerror}") from None
