"""Rewrites msgspec's validation errors in JSON terms, and lists the allowed values of a field where possible."""

from __future__ import annotations

import re
from enum import Enum
from typing import Any, Final, Literal, get_args, get_origin

from ayder.formats.struct_types import alternatives, fields_of, is_struct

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
    if match := _EXPECTED.fullmatch(message):
        expected, actual, bound = match.groups("")
        allowed = " or ".join(_TYPES.get(name, name) for name in expected.split(" | ") if name != "null")
        given = f", not {_TYPES.get(actual, actual)}" if actual else ""
        return f"must be {allowed or 'null'}{bound}{given}"
    if match := _PATTERN.fullmatch(message):
        return f"must match {match[1]}"
    if match := _CHOICE.fullmatch(message):
        choices = _choices(kind, path)
        return f"must be {' or '.join(choices)}, not {match[1]}" if choices else f"cannot be {match[1]}"
    return message[:1].lower() + message[1:]


def _choices(kind: Any, path: str) -> list[str]:
    """Return the allowed values of a literal or enum field, or ``[]`` for any other field."""
    options = alternatives(kind)
    for name in path.split("."):
        fields = [field for struct in filter(is_struct, options) for field in fields_of(struct) if field.encode_name == name]
        options = [option for field in fields for option in alternatives(field.type)]
    choices: list[Any] = []
    for option in options:
        if get_origin(option) is Literal:
            choices += sorted(get_args(option))
        elif isinstance(option, type) and issubclass(option, Enum):
            choices += [member.value for member in option]
    return list(map(str, choices))
