"""Inspects the annotations of msgspec structs, for code that follows a JSON document through its type."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from types import UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin

import msgspec

fields_of: Final = cache(msgspec.structs.fields)


def is_struct(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, msgspec.Struct)


def alternatives(kind: Any) -> list[Any]:
    """Return the members of a union type, or else the type itself, without ``Annotated`` constraints."""
    origin = get_origin(kind)
    if origin is Annotated:
        return alternatives(get_args(kind)[0])
    if origin in (Union, UnionType):
        return [option for member in get_args(kind) for option in alternatives(member)]
    return [kind]


def field_names(kind: Any, path: Sequence[str] = ()) -> list[str]:
    """Return the JSON field names of the structs that ``path`` leads to from ``kind``, through any unions and lists."""
    names: list[str] = []
    for option in alternatives(kind):
        if not is_struct(option):
            names += [name for item in get_args(option) for name in field_names(item, path)]
        elif not path:
            names += [field.encode_name for field in fields_of(option)]
        else:
            on_path = [field.type for field in fields_of(option) if field.encode_name == path[0]]
            names += [name for inner in on_path for name in field_names(inner, path[1:])]
    return names
