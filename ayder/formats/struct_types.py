"""Inspects the annotations of msgspec structs, for code that follows a JSON document through its type."""

from __future__ import annotations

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
