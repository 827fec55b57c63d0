"""Tracks what a query's warnings report: the records that it skipped, and the fields that never had a value.

For example, ``sum(price)`` skips a record whose price is ``"12,50"``. ``Omissions`` counts it, and keeps its position and the
reason ``'price' is the string "12,50"``. With ``sum(pirce)``, the misspelt path remains in ``UnseenFields`` to the end.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from ayder.streams.fields.expressions import MISSING, getter

MAX_EXPLAINED: Final = 100
_MAX_REASON_CHARACTERS: Final = 300
_MAX_SHOWN_CHARACTERS: Final = 40


class Omissions:
    """A count of the records skipped for one cause, with one example, or up to ``MAX_EXPLAINED`` if ``explain`` is set."""

    def __init__(self, *, explain: bool) -> None:
        self._limit = MAX_EXPLAINED if explain else 1
        self.count = 0
        self.examples: list[dict[str, Any]] = []
        """Partition, offset and reason of each example."""

    @property
    def wants_example(self) -> bool:
        return len(self.examples) < self._limit

    def add(self, partition: int, offset: int, reason: str) -> None:
        self.count += 1
        if self.wants_example:
            self.examples.append({"partition": partition, "offset": offset, "reason": reason[:_MAX_REASON_CHARACTERS]})

    def add_value(self, partition: int, offset: int, field: str, value: Any) -> None:
        """Count a record that was skipped because of the value of ``field``."""
        reason = ""
        if self.wants_example:  # otherwise the reason is not kept, so it need not be formatted
            reason = f"{field!r} {describe_value(value)}"
        self.add(partition, offset, reason)


class UnseenFields:
    """The paths that have had no value in any record so far, and so are probably misspelt."""

    def __init__(self, paths: Iterable[str]) -> None:
        self.paths = {path: getter(path) for path in paths}
        """Maps each such path to the function that reads it from a record."""

    def observe(self, records: Sequence[Any]) -> None:
        """Remove the paths at which any of these records has a value other than ``null``."""
        for path, get in list(self.paths.items()):
            for value in map(get, records):
                if value is not MISSING and value is not None:
                    del self.paths[path]
                    break


def describe_value(value: Any) -> str:
    """Describe a field's value for a message, for example ``is missing`` or ``is the string "12,50"``."""
    if value is MISSING:
        return "is missing"
    if value is None:
        return "is null"
    if isinstance(value, str):
        if len(value) > _MAX_SHOWN_CHARACTERS:
            value = f"{value[:_MAX_SHOWN_CHARACTERS]}…"
        return f'is the string "{value}"'
    if isinstance(value, dict):
        return "is an object"
    if isinstance(value, list):
        return "is an array"
    if isinstance(value, bool):
        return f"is {str(value).lower()}"
    return f"is {str(value)[:_MAX_SHOWN_CHARACTERS]}"
