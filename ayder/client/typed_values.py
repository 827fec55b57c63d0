"""Converts between JSON and an application's types: dataclasses, attrs classes, enums and pydantic models.

Such types are recognised by their attributes, so neither attrs nor pydantic is imported. Types and validators can change a value
in too many ways to predict, so an instance is read back before it is sent, and rejected unless the result is equal.
The exception is a field that accepts any value. Like the items of a dict, it is plain JSON, so a change only causes a warning.
"""

from __future__ import annotations

import dataclasses
import json
import logging
from collections import abc
from contextlib import suppress
from datetime import date, time, timedelta
from enum import Enum
from functools import lru_cache, partial
from types import UnionType
from typing import Annotated, Any, TypeVar, Union, get_args, get_origin, get_type_hints, overload

logger = logging.getLogger("ayder.client")

T = TypeVar("T")


class JsonValue:
    """Provides ``text`` and ``json()`` for a class that has a ``value`` in bytes."""

    __slots__ = ()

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
                ``list[Order]`` or ``Mail | Text``.

        Raises:
            ValueError: The value is not valid JSON, does not match the type, or matches several classes of a union equally.
        """
        return json.loads(self.value) if into is None else _decode(self.value, into)


# -- writing ------------------------------------------------------------------------------------------------------
def plain_value(value: Any) -> object:
    """Convert a value that JSON has no type for.

    Raises ``TypeError`` if it has no JSON form, and ``ValueError`` if it is an instance that would be read back changed.
    """
    from decimal import Decimal  # noqa: PLC0415 - most programs need neither, and the CLI's start-up time matters
    from uuid import UUID  # noqa: PLC0415

    kind = type(value)
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, UUID | Decimal):  # a decimal would lose digits as a JSON number
        return str(value)
    if isinstance(value, Enum):
        return value.value
    if _fields(kind) is None:
        if hasattr(kind, "__pydantic_serializer__"):  # such as a URL
            return kind.__pydantic_serializer__.to_python(value, mode="json")
        raise TypeError(f"an object of type {kind.__name__} is not JSON serializable: convert it, or send bytes")
    plain = _plain(value)
    return plain if hasattr(kind, "__pydantic_validator__") else _verified(value, plain)


def _fields(kind: Any) -> list[str] | None:
    """Return the field names of a dataclass, attrs class or pydantic model, and ``None`` for any other type."""
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    if hasattr(kind, "__attrs_attrs__"):
        return [field.name for field in kind.__attrs_attrs__]
    return list(kind.model_fields) if hasattr(kind, "__pydantic_validator__") else None


def _plain(value: Any) -> Any:
    """Convert an instance, or the value of one of its fields, to the types of JSON."""
    kind = type(value)
    if value is None or isinstance(value, str | int | float):
        return value
    if hasattr(kind, "__pydantic_validator__"):
        return _plain_model(value)
    if (names := _fields(kind)) is not None and not isinstance(value, JsonValue):
        return {name: _plain(getattr(value, name)) for name in names}
    if isinstance(value, dict):
        return {_plain(key): _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if isinstance(value, set | frozenset):  # sorted, because a retry with the same idempotency key needs the same body
        return sorted(map(_plain, value), key=repr)
    if isinstance(value, timedelta | bytes | bytearray):
        import msgspec  # noqa: PLC0415

        return msgspec.to_builtins(value)
    if isinstance(value, JsonValue):
        raise TypeError(f"a {kind.__name__} is not JSON serializable: send its .value")
    return _plain(plain_value(value))


def _plain_model(model: Any) -> Any:
    """Convert a pydantic model, naming fields by their aliases. If it does not read those, add the fields' own names."""
    convert = partial(type(model).__pydantic_serializer__.to_python, model, mode="json")
    with suppress(ValueError):
        return _verified(model, convert(by_alias=True))
    return _verified(model, _merged(convert(by_alias=True), convert(by_alias=False)))


def _merged(first: Any, second: Any) -> Any:
    if isinstance(first, dict) and isinstance(second, dict):
        if len(first) != len(second):
            return first
        # The two have the same fields in the same order.
        values = list(map(_merged, first.values(), second.values()))
        return dict(zip(second, values, strict=True)) | dict(zip(first, values, strict=True))
    return list(map(_merged, first, second)) if isinstance(first, list) and isinstance(second, list) else first


def _verified(value: Any, plain: T) -> T:
    """Return ``plain`` if it is read back as ``value``, and otherwise raise ``ValueError``."""
    kind = getattr(value, "__orig_class__", type(value))
    if getattr(kind, "__parameters__", ()):  # a generic class, whose type arguments only the reader knows
        return plain
    try:
        copy = _decode(json.dumps(plain, allow_nan=False).encode(), kind)
    except ValueError as error:
        if not isinstance(error.__context__, NameError):
            raise ValueError(f"this {type(value).__name__} was not sent, because it could not be read back: {error}") from None
        _warn_once(type(value).__name__, f"its annotations cannot be resolved ({error.__context__})")
        return plain
    if not _is_same(copy, value):
        changed = [name for name in _fields(type(value)) or () if not _is_same(getattr(copy, name), getattr(value, name))]
        problem = f"{', '.join(changed) or 'it'} would be read back changed"
        if not _is_same(copy, value, only_typed=True):
            raise ValueError(f"this {type(value).__name__} was not sent, because {problem}: check the types, or send a dict")
        _warn_once(type(value).__name__, problem)
    return plain


@lru_cache(maxsize=256)
def _warn_once(class_name: str, problem: str) -> None:
    logger.warning("%s is sent as plain JSON, although %s", class_name, problem)


def _is_same(first: Any, second: Any, *, only_typed: bool = False) -> bool:
    """Compare like ``==``, except that instances of a class that does not define it are compared by their fields.

    With ``only_typed``, ignore the fields that accept any value.
    """
    if first == second or type(first) is not type(second):
        return bool(first == second)
    is_same = partial(_is_same, only_typed=only_typed)
    if isinstance(first, list | tuple):
        return len(first) == len(second) and all(map(is_same, first, second))
    if isinstance(first, dict):
        return first.keys() == second.keys() and all(is_same(item, second[key]) for key, item in first.items())
    names = _fields(type(first))
    if names is None or getattr(first, "__pydantic_private__", None) != getattr(second, "__pydantic_private__", None):
        return False
    names += getattr(second, "__pydantic_extra__", None) or ()
    if only_typed:
        hints = _annotations(type(first))
        names = [name for name in names if not _accepts_anything(hints.get(name, Any))]
    return all(is_same(getattr(first, name, None), getattr(second, name)) for name in names)


def _annotations(kind: Any) -> dict[str, Any]:
    if hasattr(kind, "model_fields"):
        return {name: field.annotation for name, field in kind.model_fields.items()}
    return get_type_hints(kind)


def _accepts_anything(annotation: Any) -> bool:
    return annotation in (Any, object, dict, list, tuple) or any(map(_accepts_anything, get_args(annotation)))


# -- reading ------------------------------------------------------------------------------------------------------
def _decode(value: bytes, into: Any) -> Any:
    import msgspec  # noqa: PLC0415 - only typed values need it, and start-up time matters

    if isinstance(into, type) and issubclass(into, Enum) and issubclass(into, str):
        with suppress(ValueError):  # a string enum is stored as plain text, without JSON quotes
            return into(value.decode())
    try:
        if isinstance(into, type) and hasattr(into, "__pydantic_validator__"):
            return into.__pydantic_validator__.validate_json(value)
        with suppress(TypeError, KeyError):  # msgspec supports neither a union of classes nor a field without a type
            return msgspec.json.decode(value, type=into, dec_hook=_decode_nested_model)
        return _decode_parts(value, into)
    except Exception as error:  # a validator may raise anything
        if isinstance(error, ValueError) and not isinstance(error, msgspec.DecodeError):
            raise
        raise ValueError(f"the value cannot be read as {getattr(into, '__name__', into)}: {error}") from None


def _decode_nested_model(kind: type, parsed: object) -> object:
    if kind is object:
        return parsed
    validator = getattr(kind, "__pydantic_validator__", None)
    if validator is None:
        raise NotImplementedError(f"JSON cannot be converted to {kind.__name__}")
    return validator.validate_json(json.dumps(parsed))


def _decode_parts(value: bytes, into: Any) -> Any:
    """Decode a union, or one level of a type that msgspec does not support as a whole."""
    import msgspec  # noqa: PLC0415

    def split(container: Any) -> Any:
        return msgspec.json.decode(value, type=container)

    origin, arguments = get_origin(into), get_args(into)
    if origin is Annotated or hasattr(into, "__value__"):  # the latter is made by a ``type`` statement
        return _decode(value, arguments[0] if origin is Annotated else into.__value__)
    if origin in (Union, UnionType):
        return _decode_union(value, arguments)
    if origin in (dict, abc.Mapping):
        return {key: _decode(bytes(raw), arguments[1]) for key, raw in split(origin[arguments[0], msgspec.Raw]).items()}
    if origin in (list, tuple, set, frozenset, abc.Sequence):
        items = split(list[msgspec.Raw])
        kinds = arguments if origin is tuple and ... not in arguments else arguments[:1] * len(items)
        decoded = [_decode(bytes(raw), kind) for raw, kind in zip(items, kinds, strict=True)]
        return decoded if origin is abc.Sequence else origin(decoded)
    if _fields(into) is None:
        raise TypeError("the type is not supported")
    parts, hints = split(dict[str, msgspec.Raw]), get_type_hints(into, include_extras=True)
    fields = dataclasses.fields(into) if dataclasses.is_dataclass(into) else into.__attrs_attrs__
    given = [field for field in fields if field.init and field.name in parts]
    return into(**{getattr(f, "alias", f.name): _decode(bytes(parts[f.name]), hints.get(f.name, Any)) for f in given})


def _decode_union(value: bytes, members: tuple[Any, ...]) -> Any:
    """Return the value as the member whose fields differ least from it. Of several, choose the first, unless they are classes."""
    parsed, matches, problems = json.loads(value), [], []
    for member in members:
        try:
            match = _decode(value, member)
        except ValueError as error:
            problems.append(str(error))
            continue
        written = None
        with suppress(TypeError, ValueError):
            written = json.loads(json.dumps(_plain(match)))
        names, known = (set(one) if isinstance(one, dict) else set() for one in (parsed, written))
        matches.append(((written != parsed, len(names - known), len(known - names)), match))
    if not matches:
        raise ValueError("; ".join(problems))
    least = min(difference for difference, _ in matches)
    best = [match for difference, match in matches if difference == least]
    if len(classes := [type(match).__name__ for match in best if _fields(type(match)) is not None]) > 1:
        raise ValueError(f"the value matches {' and '.join(classes)} equally: give each a field with its own Literal type")
    return best[0]
