"""A validator for the subset of JSON Schema that the OpenAPI document uses."""

from __future__ import annotations

from typing import Any


def matches(schema: dict[str, Any], value: Any, components: dict[str, Any]) -> bool:
    """Validate a response against the keywords type, properties, required, items, const, enum, anyOf and ``$ref``."""
    if "$ref" in schema:
        return matches(components[schema["$ref"].rpartition("/")[2]], value, components)
    if "anyOf" in schema:
        return any(matches(each, value, components) for each in schema["anyOf"])
    kinds = {"object": dict, "array": list, "string": str, "integer": int, "number": float, "boolean": bool, "null": type(None)}
    if "type" in schema:
        wanted = [kinds[name] for name in ([schema["type"]] if isinstance(schema["type"], str) else schema["type"])]
        if type(value) not in wanted:
            return False
    if ("const" in schema and value != schema["const"]) or ("enum" in schema and value not in schema["enum"]):
        return False
    if isinstance(value, dict) and "properties" in schema:
        known = schema["properties"]
        return set(schema["required"]) <= value.keys() <= known.keys() and all(
            matches(known[name], each, components) for name, each in value.items()
        )
    return not isinstance(value, list) or all(matches(schema.get("items", {}), each, components) for each in value)
