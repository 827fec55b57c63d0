"""A validator for the subset of JSON Schema that the OpenAPI document's responses use."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ayder.http.openapi.response_types import ResponseSchemas

_TYPES = {
    "object": (dict,),
    "array": (list,),
    "string": (str,),
    "integer": (int,),
    "number": (int, float),
    "boolean": (bool,),
    "null": (type(None),),
}


def matches_type(kind: Any, value: Any) -> bool:
    """Return whether a decoded response has a type from ``ayder.http.api``."""
    schemas = ResponseSchemas()
    return matches(schemas.of_response(kind), value, schemas.components)


def matches(schema: dict[str, Any], value: Any, components: dict[str, Any]) -> bool:
    return next(mismatches(schema, value, components), None) is None


def mismatches(schema: dict[str, Any], value: Any, components: dict[str, Any], path: str = "$") -> Iterator[str]:
    """Yield a message for each part of ``value`` that violates ``schema``. An object may have only the listed properties."""
    if "$ref" in schema:
        schema = components[schema["$ref"].rpartition("/")[2]]

    if options := schema.get("anyOf") or schema.get("oneOf"):
        found = [list(mismatches(option, value, components, path)) for option in options]
        yield from min(found, key=len)
    elif not _has_type(schema, value):
        yield f"{path} is {value!r}, not of type {schema['type']}"
    elif value != schema.get("const", value) or value not in schema.get("enum", [value]):
        yield f"{path} cannot be {value!r}"
    elif isinstance(value, int | float) and not schema.get("minimum", value) <= value <= schema.get("maximum", value):
        yield f"{path} is {value}, which is out of range"
    elif isinstance(value, dict):
        yield from _object_mismatches(schema, value, components, path)
    elif isinstance(value, list) and schema.get("items"):
        for element in value:
            yield from mismatches(schema["items"], element, components, f"{path}[]")


def _has_type(schema: dict[str, Any], value: Any) -> bool:
    names = schema.get("type", list(_TYPES))
    if isinstance(names, str):
        names = [names]
    return any(type(value) in _TYPES[name] for name in names)


def _object_mismatches(schema: dict[str, Any], value: dict[str, Any], components: dict[str, Any], path: str) -> Iterator[str]:
    for name in schema.get("required", ()):
        if name not in value:
            yield f"{path}.{name} is missing"

    others = schema.get("additionalProperties", "properties" not in schema)
    for name, member in value.items():
        member_schema = schema.get("properties", {}).get(name, others)
        if member_schema is False:
            yield f"{path}.{name} is not declared"
        elif member_schema is not True:
            yield from mismatches(member_schema, member, components, f"{path}.{name}")
