"""Tracks which fields of a query have had no value in any record so far, because their names are probably misspelt."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from ayder.streams.expressions import MISSING, getter


class UnseenFields:
    """A set of paths that shrinks as records are observed."""

    def __init__(self, paths: Iterable[str]) -> None:
        self.paths = {path: getter(path) for path in paths}

    def observe(self, records: Sequence[Any]) -> None:
        """Remove the paths at which any of these records has a value other than ``null``."""
        for path, get in list(self.paths.items()):
            for value in map(get, records):
                if value is not MISSING and value is not None:
                    del self.paths[path]
                    break
