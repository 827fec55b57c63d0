"""``ayder systemd-unit``: prints ``deploy/ayder.service`` with the paths of this installation.

Owns: its flags, which directives depend on them. Must not know: the rest of the unit.

Examples:
  useradd --system ayder
  ayder systemd-unit --config /etc/ayder/ayder.toml > /etc/systemd/system/ayder.service
  systemctl daemon-reload && systemctl enable --now ayder
"""

from __future__ import annotations

import argparse
import os
import re
import sys
import tomllib
from collections.abc import Sequence
from typing import Final
from urllib.parse import unquote, urlsplit

from ayder.cli import manual
from ayder.cli.commands import Options
from ayder.cli.outcomes import DONE
from ayder.model.saved_text import decode_text

__all__ = ["IS_LOCAL", "add_arguments", "run"]

IS_LOCAL = True
_STATE: Final = "/var/lib/"
_HOMES: Final = ("/home/", "/root/", "/run/user/")
"""What ``ProtectHome=yes`` hides."""
_TEMPORARY: Final = ("/tmp/", "/var/tmp/")  # noqa: S108
"""What ``PrivateTmp=yes`` hides."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """The flags of ``ayder systemd-unit``."""
    parser.add_argument("--data", metavar="DIR", default=f"{_STATE}ayder", help="data directory (default %(default)s)")
    parser.add_argument("--config", metavar="FILE.toml", help="settings file; a directory archive named in it is made writable")
    parser.add_argument("--user", metavar="NAME", default="ayder", help="who the node runs as (default %(default)s)")


def run(options: Options) -> int:
    """Print the unit."""
    data = os.path.abspath(options.data)
    command = [*_program(), "serve", "--data", data]
    command += ["--config", os.path.abspath(options.config)] if options.config else []
    unit = manual.find_file("deploy/ayder.service").read_text(encoding="utf-8").partition("\n[Unit]\n")
    text = _with(unit[1].lstrip() + unit[2], "ExecStart", " ".join(_quoted(word).replace("$", "$$") for word in command))
    archive = _archive_directory(options.config) if options.config else None
    if archive is not None:
        text = _with(text, "ReadWritePaths", _quoted(f"-{archive}"))
    text = _with(text, "User", options.user)
    if data.startswith(_STATE):
        text = _with(text, "StateDirectory", _quoted(data.removeprefix(_STATE)))
    else:  # systemd makes directories below /var/lib only
        text = _with(text, "StateDirectoryMode", None)
        text = _with(text, "StateDirectory", None, f"ReadWritePaths={_quoted(data)}\n")
    paths = [f"{word}/" for word in (*command, archive or "")]
    if any(path.startswith(_HOMES) for path in paths):
        text = _with(text, "ProtectHome", "read-only")
    if any(path.startswith(_TEMPORARY) for path in (f"{data}/", f"{archive}/")):
        text = _with(text, "PrivateTmp", None, "ReadWritePaths=/tmp /var/tmp\n")  # protoc needs temporary files
    print(text, end="")
    return DONE


def _archive_directory(config: str) -> str | None:
    """The directory in the file's ``archive.url``; ``None`` if there is none. The file need not exist yet."""
    try:
        with open(config, "rb") as file:
            section = tomllib.loads(decode_text(file.read())).get("archive")
        url = urlsplit(str(section.get("url", ""))) if isinstance(section, dict) else None
    except (OSError, ValueError) as error:
        print(f"ayder: warning: cannot read {config} ({error}); check ReadWritePaths if it names an archive", file=sys.stderr)
        return None
    return os.path.normpath(unquote(url.path)) if url is not None and url.scheme == "file" else None


def _program() -> Sequence[str]:
    """This program, as it was called."""
    called = os.path.abspath(sys.argv[0])
    return (called,) if os.path.basename(called) == "ayder" else (sys.executable, "-P", "-m", "ayder")


def _with(unit: str, directive: str, value: str | None, instead: str = "") -> str:
    """The unit with another value of a directive, or with another line."""
    line = instead if value is None else f"{directive}={value}\n"
    changed, count = re.subn(rf"^{directive}=.*\n", lambda _: line, unit, flags=re.MULTILINE)
    assert count == 1, directive
    return changed


def _quoted(word: str) -> str:
    """A word as units write it: ``%`` begins a specifier, and blanks separate words. Only command lines expand ``$``."""
    word = word.replace("\\", "\\\\").replace("%", "%%").replace("\n", "\\n")
    return word if re.fullmatch(r"[^\s\"';]+", word) else '"' + word.replace('"', '\\"') + '"'
