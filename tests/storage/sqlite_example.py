"""Makes the plug-in in ``examples/sqlite`` available to the nodes in this process, without installing it."""

import sys
import tomllib
from importlib.metadata import EntryPoint
from pathlib import Path

EXAMPLE = Path(__file__).parents[2] / "examples" / "sqlite"
sys.path.append(str(EXAMPLE))

from ayder_sqlite.kv import SqliteKv  # noqa: E402
from ayder_sqlite.log import SqliteLogStore  # noqa: E402

__all__ = ["EXAMPLE", "SqliteKv", "SqliteLogStore", "install"]


def install(monkeypatch, **log_stores):
    """Register the example's entry points, and one for each of ``log_stores``."""
    groups = tomllib.loads((EXAMPLE / "pyproject.toml").read_text())["project"]["entry-points"]
    groups["ayder.log_stores"] |= log_stores
    monkeypatch.setattr(
        "ayder.storage.backends.entry_points",
        lambda group: [EntryPoint(name, value, group) for name, value in groups[group].items()],
    )
