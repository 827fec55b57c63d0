"""Access to environment variables, the user's directories and the terminal, for all client commands."""

from __future__ import annotations

import os
import sys


def variable(name: str) -> str:
    return os.environ.get(name, "").strip()


def environment(**more: str) -> dict[str, str]:
    return {**os.environ, **more}


def set_variables(**values: str) -> None:
    os.environ.update(values)


def settings_path(file: str) -> str:
    """Return the path of a user configuration file in ``$XDG_CONFIG_HOME/ayder`` or ``~/.config/ayder``."""
    root = variable("XDG_CONFIG_HOME") or os.path.join(os.path.expanduser("~"), ".config")
    return os.path.join(root, "ayder", file)


def cache_path(name: str) -> str:
    """Return the path of a file or directory in ``$XDG_CACHE_HOME/ayder`` or ``~/.cache/ayder``."""
    root = variable("XDG_CACHE_HOME") or os.path.join(os.path.expanduser("~"), ".cache")
    return os.path.join(root, "ayder", name)


def is_terminal(error: bool = True) -> bool:
    """Return whether standard error is a terminal whose ``TERM`` is not ``dumb``.

    If ``error`` is false, check standard output instead.
    """
    stream = sys.stderr if error else sys.stdout
    return stream.isatty() and variable("TERM") != "dumb"
