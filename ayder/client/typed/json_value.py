"""The methods with which records, jobs and KV entries parse their values."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, TypeVar, overload

from ayder.client.typed.values import Stored, cached_for, decode

T = TypeVar("T")


class JsonValue(Stored):
    """Provides ``text`` and ``json()`` for a class that has a ``value`` in bytes."""

    __slots__ = ()
    _value_type = ""
    """Describes the schema of the value's topic, if it has one."""

    @property
    def text(self: Any) -> str:
        """The value decoded as UTF-8. Raises ``UnicodeDecodeError`` if it is not valid."""
        value: bytes = self.value
        return value.decode()

    @overload
    def json(self, into: type[T]) -> T: ...
    @overload
    def json(self, into: object = None) -> Any: ...
    def json(self: Any, into: object = None) -> Any:
        """Return the value parsed as JSON.

        Args:
            into: The type to convert it to, such as a dataclass, an attrs class, an enum, a pydantic model,
                ``list[Order]`` or ``Mail | Text``. In a topic with a schema, it gets the value that an export has.

        Raises:
            ValueError: The value is not valid JSON, does not match the type, or matches several classes of a union equally.
        """
        try:
            if into is None:
                return json.loads(self.value)
            if not self._value_type:
                return decode(self.value, into)
            read = cached_for(_reader_for, into, self._value_type)
            return read(self.value) if type(self._value_type) is str else read(self.value, self._value_type.branches)
        except ValueError as error:
            self._explain(error)
            raise

    def _explain(self, error: ValueError) -> None:
        """Add to ``error`` what a subclass knows about why its value cannot be parsed."""


def _reader_for(into: Any, value_type: str) -> Callable[..., Any]:
    from ayder.client.typed.value_types import reader_for  # noqa: PLC0415 - it imports msgspec, and start-up time matters

    return reader_for(value_type, into)
