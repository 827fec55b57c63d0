"""Says which release, machine and other software the figures come from."""

from __future__ import annotations

import importlib.metadata
import platform
import re
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

from ayder import __version__
from bench import page
from bench.cluster import machine_line
from bench.node import REPOSITORY


def _output_of(*words: str) -> str:
    return subprocess.run(words, cwd=REPOSITORY, capture_output=True, text=True, check=True).stdout.strip()


def _program_version(name: str) -> str:
    return re.findall(r"v=?(\d[\d.]+)", _output_of(name, "--version"))[0]


def _npm_version(package: str) -> str:
    # A package need not export its manifest, so look for the file in the directories that `require` searches.
    manifests = f'require.resolve.paths("{package}").map((directory) => `${{directory}}/{package}/package.json`)'
    return _output_of("node", "--print", f"require({manifests}.find(fs.existsSync)).version")


nats_version = partial(_program_version, "nats-server")
_SOFTWARE: dict[str, tuple[str, Callable[[], str]]] = {
    "Redis": ("Redis|redis-py|BullMQ|Celery|Dramatiq", partial(_program_version, "redis-server")),
    "NATS": ("NATS|JetStream", nats_version),
    "nats-py": ("nats-py", partial(importlib.metadata.version, "nats-py")),
    "nats.js": (r"nats\.js", partial(_npm_version, "@nats-io/jetstream")),
    "Node.js": ("JavaScript", partial(_program_version, "node")),
    "BullMQ": ("BullMQ", partial(_npm_version, "bullmq")),
    "Celery": ("Celery", partial(importlib.metadata.version, "celery")),
    "Dramatiq": ("Dramatiq", partial(importlib.metadata.version, "dramatiq")),
    "redis-py": ("redis-py|Celery|Dramatiq", partial(importlib.metadata.version, "redis")),
    "DuckDB": ("DuckDB", partial(importlib.metadata.version, "duckdb")),
}
"""For each program, a pattern that finds the tables which depend on it, and a function that returns its version."""


class Setup:
    def __init__(self, root: Path) -> None:
        self._release = f"{__version__}, at commit `{_output_of('git', 'log', '-1', '--format=%h')}`"
        self._machine = f"{machine_line(root)}; {platform.system()}"

    def table(self) -> str:
        """Describe a run of all sections."""
        rows = [("Release", self._release), ("Machine", self._machine), ("Software", _versions(list(_SOFTWARE)))]
        return page.table(("Item", "Setup"), rows)

    def caption(self, text: str) -> str:
        """Describe the run that gave the tables in ``text``."""
        used = [name for name, (pattern, _) in _SOFTWARE.items() if re.search(pattern, text)]
        return f"Release {self._release}; {self._machine}; {_versions(used)}."


def _versions(names: list[str]) -> str:
    return ", ".join([f"CPython {platform.python_version()}", *(f"{name} {_SOFTWARE[name][1]()}" for name in names)])
