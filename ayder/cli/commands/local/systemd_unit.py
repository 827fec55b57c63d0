"""``ayder systemd-unit``: print ``deploy/ayder.service`` with the paths of this installation filled in.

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

from ayder.cli.commands.local import manual
from ayder.cli.runner import Options
from ayder.formats.text_encoding import decode_text
from ayder.runtime import executable

IS_LOCAL = True
_STATE: Final = "/var/lib/"
_HOMES: Final = ("/home/", "/root/", "/run/user/")
"""Directories that ``ProtectHome=yes`` hides from the service."""
_TEMPORARY: Final = ("/tmp/", "/var/tmp/")  # noqa: S108
"""Directories that ``PrivateTmp=yes`` hides from the service."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--data", metavar="DIR", default=f"{_STATE}ayder", help="data directory (default: %(default)s)")
    parser.add_argument(
        "--config",
        metavar="FILE.toml",
        help="configuration file; if it names an archive directory, the unit allows writing to it",
    )
    parser.add_argument("--user", metavar="NAME", default="ayder", help="user that runs the node (default: %(default)s)")


def run(options: Options) -> None:
    data = os.path.abspath(options.data)
    command = [*_program(), "serve", "--data", data]
    command += ["--config", os.path.abspath(options.config)] if options.config else []
    unit = manual.find_file("deploy/ayder.service").read_text(encoding="utf-8").partition("\n[Unit]\n")
    text = _with(unit[1].lstrip() + unit[2], "ExecStart", " ".join(_quoted(word).replace("$", "$$") for word in command))
    archive = _archive_directory(options.config) if options.config else None
    if archive is not None:
        text = _with(text, "ReadWritePaths", _quoted(f"-{archive}"))
    text = _with(text, "User", options.user)
    mounted = dict.fromkeys([data, os.path.realpath(data)])  # systemd does not follow symbolic links to find a mount
    text = _with(text, "RequiresMountsFor", " ".join(_quoted(path) for path in mounted))
    if data.startswith(_STATE):
        text = _with(text, "StateDirectory", _quoted(data.removeprefix(_STATE)))
    else:  # systemd creates state directories only under /var/lib.
        text = _with(text, "StateDirectoryMode", None)
        text = _with(text, "StateDirectory", None, f"ReadWritePaths={_quoted(data)}\n")
    paths = [f"{word}/" for word in (*command, archive or "")]
    if any(path.startswith(_HOMES) for path in paths):
        text = _with(text, "ProtectHome", "read-only")
    if any(path.startswith(_TEMPORARY) for path in (f"{data}/", f"{archive}/")):
        text = _with(text, "PrivateTmp", None, "ReadWritePaths=/tmp /var/tmp\n")  # protoc needs temporary files
    print(text, end="")


def _archive_directory(config: str) -> str | None:
    """Return the directory in the file's ``archive.url``, or ``None``. An unreadable file only causes a warning."""
    try:
        with open(config, "rb") as file:
            section = tomllib.loads(decode_text(file.read())).get("archive")
        url = urlsplit(str(section.get("url", ""))) if isinstance(section, dict) else None
    except (OSError, ValueError) as error:
        print(f"ayder: warning: cannot read {config} ({error}); check ReadWritePaths if it names an archive", file=sys.stderr)
        return None
    return os.path.normpath(unquote(url.path)) if url is not None and url.scheme == "file" else None


def _program() -> Sequence[str]:
    """Return the command that starts this installation of ayder."""
    if executable.DIRECTORY is not None:
        return (sys.executable,)
    called = os.path.abspath(sys.argv[0])
    return (called,) if os.path.basename(called) == "ayder" else (sys.executable, "-P", "-m", "ayder")


def _with(unit: str, directive: str, value: str | None, instead: str = "") -> str:
    """Return the systemd unit text with ``directive`` set to ``value``.

    If ``value`` is ``None``, replace the directive's whole line with ``instead``.
    """
    line = instead if value is None else f"{directive}={value}\n"
    changed, count = re.subn(rf"^{directive}=.*\n", lambda _: line, unit, flags=re.MULTILINE)
    assert count == 1, directive
    return changed


def _quoted(word: str) -> str:
    """Quote a word for a unit file. ``$`` is left to the caller, because systemd expands it only in command lines."""
    word = word.replace("\\", "\\\\").replace("%", "%%").replace("\n", "\\n")
    return word if re.fullmatch(r"[^\s\"';]+", word) else '"' + word.replace('"', '\\"') + '"'
