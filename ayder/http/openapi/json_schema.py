"""Builders of JSON Schemas (2020-12) and OpenAPI parameters."""

from __future__ import annotations

from typing import Any

Schema = dict[str, Any]


def integer(description: str = "", *, minimum: int | None = None, maximum: int | None = None) -> Schema:
    """Return the schema of a 64-bit integer."""
    limits = {"minimum": minimum, "maximum": maximum}
    return described(description, {"type": "integer", "format": "int64", **{k: v for k, v in limits.items() if v is not None}})


def text(description: str = "", *, choices: tuple[str, ...] = ()) -> Schema:
    return described(description, {"type": "string", "enum": list(choices)} if choices else {"type": "string"})


def described(description: str, schema: Schema) -> Schema:
    """Return ``schema`` with a description, unless that is empty."""
    return {**schema, "description": description} if description else schema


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
