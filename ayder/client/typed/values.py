"""Converts between JSON and an application's types: dataclasses, attrs classes, enums and pydantic models.

Such types are recognised by their attributes, so neither attrs nor pydantic is imported.
``checks.py`` checks an instance before it is sent, and ``model_aliases.py`` lets a model read its own aliases.
``value_types.py`` reads the values of a topic that has a schema.
"""

from __future__ import annotations

import dataclasses
import json
from collections import abc
from contextlib import suppress
from datetime import date, time, timedelta
from enum import Enum
from functools import lru_cache, partial
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

from ayder.client.typed.long_numbers import may_have_long_fraction, with_exact_decimals


class Stored:
    """The base class of records, jobs and KV entries. They have fields, but are not values to send."""

    __slots__ = ()


def is_model(kind: Any) -> bool:
    """Return whether a class is a pydantic model or a pydantic dataclass."""
    return hasattr(kind, "__pydantic_validator__")


def declared_fields(kind: Any) -> abc.Sequence[Any]:
    """Return the field objects of a dataclass or attrs class. Any other type has none."""
    return dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else getattr(kind, "__attrs_attrs__", ())


def field_names(kind: Any) -> list[str] | None:
    """Return the field names of a dataclass, attrs class or pydantic model, and ``None`` for any other type."""
    if dataclasses.is_dataclass(kind) or hasattr(kind, "__attrs_attrs__"):
        return [field.name for field in declared_fields(kind)]
    return list(kind.model_fields) if is_model(kind) else None


# -- writing ------------------------------------------------------------------------------------------------------
def plain_scalar(value: Any) -> object:
    """Convert a value without fields that JSON has no type for. Raises ``TypeError`` if it has no JSON form."""
    from decimal import Decimal  # noqa: PLC0415 - most programs need neither, and the CLI's start-up time matters
    from uuid import UUID  # noqa: PLC0415

    kind = type(value)
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, UUID | Decimal):  # a decimal would lose digits as a JSON number
        return str(value)
    if isinstance(value, Enum):
        return value.value
    if hasattr(kind, "__pydantic_serializer__"):  # such as a URL
        return kind.__pydantic_serializer__.to_python(value, mode="json")
    raise TypeError(f"an object of type {kind.__name__} is not JSON serializable: convert it, or send bytes")


def has_fields(value: Any) -> bool:
    """Return whether a value is stored as its fields. An enum is stored as its value, even if it is also a dataclass."""
    kind = type(value)
    return not isinstance(value, Enum) and (is_model(kind) or field_names(kind) is not None)


def to_plain(value: Any, on_model: abc.Callable[[Any, Any], None] = lambda _model, _plain: None) -> Any:
    """Convert an instance, or the value of one of its fields, to the types of JSON.

    ``on_model`` is called with each outermost pydantic model and its converted form.
    """
    kind = type(value)
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, dict):
        return {to_plain(key, on_model): to_plain(item, on_model) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_plain(item, on_model) for item in value]
    if isinstance(value, Stored):
        raise TypeError(f"a {kind.__name__} is not JSON serializable: send its .value")

    if is_model(kind):
        plain = kind.__pydantic_serializer__.to_python(value, mode="json", by_alias=True)
        on_model(value, plain)
        return plain
    if has_fields(value):
        return {field.name: to_plain(getattr(value, field.name), on_model) for field in declared_fields(kind)}

    if isinstance(value, set | frozenset):  # sorted, because a retry with the same idempotency key needs the same body
        return sorted((to_plain(item, on_model) for item in value), key=repr)
    if isinstance(value, timedelta | bytes | bytearray):
        import msgspec  # noqa: PLC0415

        return msgspec.to_builtins(value)
    return to_plain(plain_scalar(value), on_model)


# -- reading ------------------------------------------------------------------------------------------------------
def decode(value: bytes, into: Any) -> Any:
    """Convert JSON to the type ``into``. Raises ``ValueError``."""
    return cached_for(decoder_for, into)(value)


def cached_for(build: abc.Callable[..., Any], into: Any, *arguments: object) -> Any:
    """Return ``build(into, *arguments)``, which is called only once for each type."""
    # ``int | float`` equals ``float | int``, but the order decides between members that match equally.
    try:
        return _cached(build, into, () if isinstance(into, type) else get_args(into), *arguments)
    except TypeError:  # its metadata cannot be hashed
        return build(into, *arguments)


@lru_cache(maxsize=1024)
def _cached(build: abc.Callable[..., Any], into: Any, _order: object, *arguments: object) -> Any:
    return build(into, *arguments)


def decoder_for(into: Any) -> abc.Callable[[bytes], Any]:
    """Return a function that converts JSON to the type ``into``, or raises ``ValueError``."""
    import msgspec  # noqa: PLC0415 - only typed values need it, and start-up time matters

    read: abc.Callable[[bytes], Any] = partial(_decode_any, into=into)
    if isinstance(into, type) and is_model(into):
        read = partial(_decode_model, model=into)
    else:
        with suppress(Exception):  # ``_decode_any`` then finds another way, or reports it
            if not models_in(into) and not (isinstance(into, type) and issubclass(into, Enum)):
                read = partial(_decode_with, msgspec.json.Decoder(into, dec_hook=decode_nested_model).decode, into)

    def decode_or_explain(value: bytes) -> Any:
        try:
            return read(value)
        except Exception as error:  # a validator may raise anything
            raise as_value_error(error, into) from error.__cause__

    return decode_or_explain


def as_value_error(error: Exception, into: Any) -> ValueError:
    import msgspec  # noqa: PLC0415

    if isinstance(error, ValueError) and not isinstance(error, msgspec.DecodeError):
        return error
    return ValueError(f"the value cannot be read as {getattr(into, '__name__', into)}: {error}")


def _decode_with(decode_all: abc.Callable[[bytes], Any], into: Any, value: bytes) -> Any:
    try:
        return decode_all(value)
    except (TypeError, KeyError):
        return _decode_parts(value, into)


def _decode_any(value: bytes, into: Any) -> Any:
    import msgspec  # noqa: PLC0415

    if isinstance(into, type) and issubclass(into, Enum) and issubclass(into, str):
        with suppress(ValueError):  # a string enum is stored as plain text, without JSON quotes
            return into(value.decode())
    with suppress(TypeError, ValueError):  # a record with the fields' own names is left to msgspec
        loses_digits = models_in(into) and may_have_long_fraction(value)  # msgspec hands floats to a nested model
        if loses_digits or _contains_aliased_dataclass(into):
            return _decode_parts(value, into)
    with suppress(TypeError, KeyError):  # msgspec supports neither a union of classes nor a field without a type
        return msgspec.json.decode(value, type=into, dec_hook=decode_nested_model)
    return _decode_parts(value, into)


def _decode_model(value: bytes, model: Any) -> Any:
    if may_have_long_fraction(value):
        return with_exact_decimals(value, lambda text: _validated(text, model))
    return _validated(value, model)


def _validated(value: bytes, model: Any) -> Any:
    from ayder.client.typed.model_aliases import with_input_names  # noqa: PLC0415 - it imports msgspec

    validate = model.__pydantic_validator__.validate_json
    renamed = with_input_names(value, model)
    if renamed is None:
        return validate(value)
    try:
        return validate(renamed)
    except KeyError:  # the model has a validator that renames the fields itself
        return validate(value)


def decode_nested_model(kind: type, parsed: object) -> object:
    if kind is object:
        return parsed
    if not is_model(kind):
        raise NotImplementedError(f"JSON cannot be converted to {kind.__name__}")
    return _decode_model(json.dumps(parsed).encode(), kind)


@lru_cache(maxsize=256)
def _contains_aliased_dataclass(into: Any) -> bool:
    """Return whether a type contains a pydantic dataclass with aliases, which msgspec would read as an ordinary dataclass."""
    from ayder.client.typed.model_aliases import has_aliases  # noqa: PLC0415

    return any(declared_fields(model) and has_aliases(model) for model in models_in(into))


@lru_cache(maxsize=256)
def models_in(into: Any) -> list[Any]:
    """Return the outermost pydantic classes in a type."""
    kinds = [into]
    for kind in kinds:  # the list grows
        if is_model(kind):
            continue
        parts = list(get_args(kind))
        if declared_fields(kind):
            with suppress(NameError):
                parts += get_type_hints(kind).values()
        kinds += [part for part in parts if part not in kinds]
    return list(filter(is_model, kinds))


def _decode_parts(value: bytes, into: Any) -> Any:
    """Decode a union, or one level of a type that msgspec does not support as a whole."""
    import msgspec  # noqa: PLC0415

    def split(container: Any) -> Any:
        return msgspec.json.decode(value, type=container)

    origin = get_origin(into)
    arguments = get_args(into)
    if origin is Annotated or hasattr(into, "__value__"):  # the latter is made by a ``type`` statement
        return decode(value, arguments[0] if origin is Annotated else into.__value__)
    if origin in (Union, UnionType):
        return _decode_union(value, arguments)
    if origin in (dict, abc.Mapping):
        return {key: decode(bytes(raw), arguments[1]) for key, raw in split(origin[arguments[0], msgspec.Raw]).items()}
    if origin in (list, tuple, set, frozenset, abc.Sequence):
        items = split(list[msgspec.Raw])
        kinds = arguments if origin is tuple and ... not in arguments else arguments[:1] * len(items)
        decoded = [decode(bytes(raw), kind) for raw, kind in zip(items, kinds, strict=True)]
        return decoded if origin is abc.Sequence else origin(decoded)
    if field_names(into) is None:
        raise TypeError("the type is not supported")
    parts = split(dict[str, msgspec.Raw])
    hints = get_type_hints(into, include_extras=True)
    given = [field for field in declared_fields(into) if field.init and field.name in parts]
    return into(**{getattr(f, "alias", f.name): decode(bytes(parts[f.name]), hints.get(f.name, Any)) for f in given})


def _decode_union(value: bytes, members: tuple[Any, ...]) -> Any:
    """Return the value as the member whose fields differ least from it. Of several, choose the first, unless they are classes."""
    parsed = json.loads(value)
    matches = []
    problems = []
    for member in members:
        try:
            match = decode(value, member)
        except ValueError as error:
            problems.append(str(error))
            continue
        written = None
        with suppress(TypeError, ValueError):
            written = json.loads(json.dumps(to_plain(match)))
        names, known = (set(one) if isinstance(one, dict) else set() for one in (parsed, written))
        unknown = names.difference(known, field_names(type(match)) or ())  # 0.5.0 wrote an aliased field under both names
        matches.append(((written != parsed, len(unknown), len(known - names)), match))
    if not matches:
        raise ValueError("; ".join(problems))
    least = min(difference for difference, _ in matches)
    best = [match for difference, match in matches if difference == least]
    if len(classes := [type(match).__name__ for match in best if field_names(type(match)) is not None]) > 1:
        raise ValueError(f"the value matches {' and '.join(classes)} equally: give each a field with its own Literal type")
    return best[0]
