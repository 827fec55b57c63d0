"""Derives the payload decoding options of a request from the field paths that it uses.

They matter for Protobuf. A field has a ``.proto`` name and a JSON name, and is decoded under the one that the request uses.
Proto3 also omits a field that holds its default, such as 0, so the codec must be told which fields to restore.

For example, ``where retry_count = 0`` needs the name ``retry_count`` instead of ``retryCount``, and needs the 0 to be restored.
``where retry_count missing`` needs the same name, but would never match if the 0 were restored.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import msgspec

from ayder.schemas.decoding import ReadOptions
from ayder.streams.fields.expressions import segments
from ayder.streams.spec import JoinRequest, QueryRequest

_FIELDS_WITH_PATHS: Final = frozenset({
    "each", "field", "group_by", "left_fields", "left_key", "left_keys", "left_time_field", "partition_by", "right_fields",
    "right_key", "right_keys", "right_time_field", "time_field", "value_field",
})  # fmt: skip
"""Request fields that contain paths."""
_KEY_AND_TIME_FIELDS: Final = frozenset({
    "left_key", "left_keys", "left_time_field", "partition_by", "right_key", "right_keys", "right_time_field", "time_field",
})  # fmt: skip
"""Request fields that select a key or a time. Defaults are not restored for them, because 0 or "" usually means "not set"."""
_PRESENCE_AND_TIME_OPS: Final = frozenset({"before", "exists", "missing", "since"})
"""Filter operators that test presence or a time, for which defaults are not restored either."""


def read_options(request: QueryRequest | JoinRequest) -> ReadOptions:
    """Return the decoding options for a request."""
    names: set[str] = set()
    with_default: set[str] = set()
    without_default: set[str] = set()
    for path, needs_default in _paths_in(msgspec.to_builtins(request)):
        parts = segments(path)
        names.update(parts)
        field_name = parts[-1]
        if needs_default:
            with_default.add(field_name)
        else:
            without_default.add(field_name)
    return ReadOptions(
        names=frozenset(names),
        needs_default=frozenset(with_default - without_default),  # a field that is used in both ways stays missing
    )


def paths_of(part: object, ignored: tuple[str, ...] = ()) -> list[str]:
    """Return the distinct field paths in a request or a part of one, in order.

    ``ignored`` has prefixes of request fields to leave out. For example, ``("right_",)`` leaves out a join's right side.
    """
    paths = [path for path, _ in _paths_in(msgspec.to_builtins(part), ignored)]
    return list(dict.fromkeys(paths))


def _paths_in(value: Any, ignored: tuple[str, ...] = ()) -> Iterator[tuple[str, bool]]:
    """Yield each path in a request, and whether that field must be restored when Protobuf omits it for being 0 or empty."""
    if isinstance(value, list):
        for item in value:
            yield from _paths_in(item, ignored)
    elif isinstance(value, dict):
        for name, inner in value.items():
            if name in ("decode", "value"):  # these hold user data, in which any name can occur
                continue
            if name not in _FIELDS_WITH_PATHS:
                yield from _paths_in(inner, ignored)
            elif inner is not None and not name.startswith(ignored):
                may_be_missing = name in _KEY_AND_TIME_FIELDS or value.get("op") in _PRESENCE_AND_TIME_OPS
                paths = [inner] if isinstance(inner, str) else inner
                for path in paths:
                    yield path, not may_be_missing
