"""Rewrites msgspec's validation errors in JSON terms, and lists the allowed values of a field where possible."""

from __future__ import annotations

import re
from typing import Any, Final

import msgspec

_TYPES: Final = {
    "int": "an integer", "float": "a number", "str": "a string", "bool": "true or false", "array": "an array",
    "object": "an object", "null": "null",
}  # fmt: skip
_EXPECTED: Final = re.compile(r"expected `([a-z |]+)`(?:, got `([a-z]+)`)?( [<>]=? -?\d+)?", re.IGNORECASE)
_PATTERN: Final = re.compile(r"expected `str` matching regex '\^(.+?)(?:\(\?!.+\))?\$'", re.IGNORECASE)
_CHOICE: Final = re.compile(r"invalid enum value (.+)", re.IGNORECASE | re.DOTALL)


def describe_field_error(message: str, kind: Any, path: str) -> str:
    """Rewrite a msgspec error message, for example as ``must be an integer, not a string``.

    ``kind`` is the type that was being decoded, and ``path`` is the dotted path from it to the field.
    """
    if found := _EXPECTED.fullmatch(message):
        wanted = [_TYPES.get(one, one) for one in found[1].split(" | ") if one != "null"]
        given = f", not {_TYPES.get(found[2], found[2])}" if found[2] else ""
        return f"must be {' or '.join(wanted) or 'null'}{found[3] or ''}{given}"
    if found := _PATTERN.fullmatch(message):
        return f"must match {found[1]}"
    if found := _CHOICE.fullmatch(message):
        choices = _choices(kind, path)
        return f"must be {' or '.join(choices)}, not {found[1]}" if choices else f"cannot be {found[1]}"
    return message[:1].lower() + message[1:]


def _choices(kind: Any, path: str) -> list[str]:
    """Return the allowed values of a literal or enum field, or ``[]`` for any other field."""
    about = [msgspec.inspect.type_info(kind)] if kind is not None else []
    for name in path.split("."):
        structs = [one for one in _alternatives(about) if isinstance(one, msgspec.inspect.StructType)]
        about = [field.type for one in structs for field in one.fields if field.encode_name == name]
    found: list[Any] = []
    for one in _alternatives(about):
        if isinstance(one, msgspec.inspect.LiteralType):
            found += one.values
        elif isinstance(one, msgspec.inspect.EnumType):
            found += [member.value for member in one.cls]
    return [str(one) for one in found]


def _alternatives(about: list[msgspec.inspect.Type]) -> list[msgspec.inspect.Type]:
    plain = [one.type if isinstance(one, msgspec.inspect.Metadata) else one for one in about]
    return [each for one in plain for each in (one.types if isinstance(one, msgspec.inspect.UnionType) else (one,))]
