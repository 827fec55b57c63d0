"""Builders of JSON Schemas (2020-12) and OpenAPI parameters."""

from __future__ import annotations

from typing import Any, Final

Schema = dict[str, Any]
OK: Final = {"ok": {"type": "boolean", "const": True}}
"""The field with which a successful response begins."""
ANY_OBJECT: Final = {"type": "object", "additionalProperties": True}
"""Without ``additionalProperties``, openapi-typescript would generate the type of an empty object."""


def integer(description: str = "", *, minimum: int | None = None, maximum: int | None = None) -> Schema:
    """Return the schema of a 64-bit integer."""
    limits = {"minimum": minimum, "maximum": maximum}
    return described(description, {"type": "integer", "format": "int64", **{k: v for k, v in limits.items() if v is not None}})


def text(description: str = "", *, choices: tuple[str, ...] = ()) -> Schema:
    return described(description, {"type": "string", "enum": list(choices)} if choices else {"type": "string"})


def described(description: str, schema: Schema) -> Schema:
    """Return ``schema`` with a description, unless that is empty."""
    return {**schema, "description": description} if description else schema


def boolean(description: str = "") -> Schema:
    return described(description, {"type": "boolean"})


def nullable(schema: Schema) -> Schema:
    """Return a schema that also accepts null."""
    return {**schema, "type": [schema["type"], "null"]}


def array(items: Schema) -> Schema:
    return {"type": "array", "items": items}


def fields(required: dict[str, Schema], optional: dict[str, Schema] | None = None) -> Schema:
    return {"type": "object", "properties": {**required, **(optional or {})}, "required": list(required)}


def reference(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


def query(name: str, schema: Schema) -> Schema:
    """Return an optional query parameter, which takes its description from ``schema``."""
    plain = {key: value for key, value in schema.items() if key != "description"}
    return {**described(schema.get("description", ""), {"name": name, "in": "query", "required": False}), "schema": plain}


def flag(name: str, description: str) -> Schema:
    """Return an optional query parameter that is 0 or 1."""
    return query(name, text(description, choices=("0", "1")))


def header(name: str, schema: Schema) -> Schema:
    """Return an optional request header, which takes its description from ``schema``."""
    return query(name, schema) | {"in": "header"}
