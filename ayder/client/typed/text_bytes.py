"""Finds the pydantic models that write a ``bytes`` field as text, which is pydantic's default, instead of in Base64."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any


class Seen:
    """Whether this process has encoded such a model. Until then, no value needs to be searched for one."""

    has_text_bytes = False


@lru_cache(maxsize=1024)
def has_text_bytes(model: Any) -> bool:
    """Return whether a pydantic class has such a field, at any depth."""
    return _has_text_bytes(model.__pydantic_core_schema__, is_base64=False)


def _has_text_bytes(part: Any, *, is_base64: bool) -> bool:
    if isinstance(part, list | tuple):
        return any(_has_text_bytes(item, is_base64=is_base64) for item in part)
    if not isinstance(part, Mapping):
        return False
    if isinstance(part.get("type"), str):  # a schema, and not a mapping of field names
        has_own_serializer = part.get("serialization", {}).get("type") == "function-plain"  # as ``Base64Bytes`` has
        if has_own_serializer or part.get("serialization_exclude"):
            return False
        if part["type"] == "bytes":
            return not is_base64
        if "config" in part:
            is_base64 = part["config"].get("ser_json_bytes") == "base64"
        part = {name: item for name, item in part.items() if name not in ("default", "metadata")}
    return _has_text_bytes(list(part.values()), is_base64=is_base64)
