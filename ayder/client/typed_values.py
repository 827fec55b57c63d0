"""Converts between JSON and an application's types: dataclasses, attrs classes, enums and pydantic models.

Such types are recognised by their attributes, so neither attrs nor pydantic is imported.
"""

from __future__ import annotations

import dataclasses
import json
from contextlib import suppress
from enum import Enum
from typing import Any, TypeVar, overload

T = TypeVar("T")


def plain_value(value: Any) -> object:
    """Convert an enum to its value, and a model, dataclass or attrs instance to a dict. Raises ``TypeError`` for other types."""
    kind = type(value)
    if isinstance(value, Enum):
        return value.value
    if hasattr(kind, "__pydantic_serializer__"):
        return kind.__pydantic_serializer__.to_python(value, mode="json", by_alias=True)
    if dataclasses.is_dataclass(kind):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(kind)}
    if hasattr(kind, "__attrs_attrs__"):
        return {field.name: getattr(value, field.name) for field in kind.__attrs_attrs__}
    raise TypeError(f"an object of type {kind.__name__} is not JSON serializable: convert it, or send bytes")


class JsonValue:
    """Provides ``json()`` for a class that has a ``value`` in bytes."""

    __slots__ = ()

    @overload
    def json(self, into: type[T]) -> T: ...
    @overload
    def json(self, into: object = None) -> Any: ...
    def json(self: Any, into: object = None) -> Any:
        """Return the value parsed as JSON.

        Args:
            into: The type to convert it to, such as a dataclass, an attrs class, an enum, a pydantic model or ``list[Order]``.

        Raises:
            ValueError: The value is not valid JSON, or does not match the type.
        """
        return json.loads(self.value) if into is None else _decode(self.value, into)


def _decode(value: bytes, into: Any) -> Any:
    import msgspec  # noqa: PLC0415 - only typed reads need it, and start-up time matters

    if hasattr(into, "__pydantic_validator__"):
        return into.__pydantic_validator__.validate_json(value)
    if isinstance(into, type) and issubclass(into, Enum) and issubclass(into, str):
        with suppress(ValueError):  # a string enum is stored as plain text, without JSON quotes
            return into(value.decode())
    try:
        return msgspec.json.decode(value, type=into, dec_hook=_decode_nested_model)
    except msgspec.DecodeError as error:
        raise ValueError(f"the value cannot be read as {getattr(into, '__name__', into)}: {error}") from None


def _decode_nested_model(kind: type, parsed: object) -> object:
    validator = getattr(kind, "__pydantic_validator__", None)
    if validator is None:
        raise NotImplementedError(f"JSON cannot be converted to {kind.__name__}")
    return validator.validate_json(json.dumps(parsed))
