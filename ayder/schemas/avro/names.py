"""Helpers for walking Avro schemas: full names, references, aliases and type promotions.

``with_full_names`` resolves all names once. The functions in the second half of this module take its result, in which every
definition, alias and reference is fully qualified. See the Avro specification 1.12, "Names", "Aliases" and "Schema
Resolution".
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from typing import Any, Final

PRIMITIVES: Final = frozenset({"null", "boolean", "int", "long", "float", "double", "bytes", "string"})
PROMOTIONS: Final = {
    "int": {"long", "float", "double"},
    "long": {"float", "double"},
    "float": {"double"},
    "string": {"bytes"},
    "bytes": {"string"},
}
"""Maps a writer's type to the reader's types that it can be promoted to."""
Definitions = dict[str, Any]
"""Maps full names to type definitions."""
_NAMED: Final = frozenset({"record", "error", "enum", "fixed"})
_PARTS: Final = {"array": "items", "map": "values"}


# -- schemas as they are written ----------------------------------------------------------------------------------
def full_name(schema: dict[str, Any], namespace: str) -> str:
    """Return the full name of a definition whose enclosing namespace is ``namespace``."""
    return _qualified(str(schema["name"]), schema.get("namespace", namespace))


def referenced(name: str, namespace: str, known: Container[str]) -> str:
    """Resolve a reference inside ``namespace`` to a full name. ``known`` holds the names defined so far.

    A name with a dot is already full. Other names resolve to the enclosing namespace, falling back to the null namespace.
    """
    qualified = _qualified(name, namespace)
    return qualified if qualified in known else name


def _qualified(name: str, namespace: str) -> str:
    return name if "." in name or not namespace else f"{namespace}.{name}"


def with_full_names(schema: Any) -> Any:
    """Return a copy of a valid schema in which every definition, type alias and reference is fully qualified."""
    known: set[str] = set()

    def walk(node: Any, namespace: str) -> Any:
        if isinstance(node, str):
            return node if node in PRIMITIVES else referenced(node, namespace, known)
        if isinstance(node, list):
            return [walk(branch, namespace) for branch in node]
        kind = node["type"]
        if is_named(node):
            return named(node, full_name(node, namespace))
        if isinstance(kind, str) and kind in _PARTS:
            return {**node, _PARTS[kind]: walk(node[_PARTS[kind]], namespace)}
        return {**node, "type": walk(kind, namespace)}

    def named(definition: dict[str, Any], name: str) -> dict[str, Any]:
        known.add(name)
        inner = name.rpartition(".")[0]
        qualified = {**definition, "name": name, "aliases": [_qualified(alias, inner) for alias in definition.get("aliases", ())]}
        qualified.pop("namespace", None)
        qualified.pop("fields", None)  # in an enum or a fixed type, this is metadata that has not been validated
        if kind_of(definition) == "record":
            qualified["fields"] = [{**field, "type": walk(field["type"], inner)} for field in definition["fields"]]
        return qualified

    return walk(schema, "")


# -- schemas with full names --------------------------------------------------------------------------------------
def is_named(schema: Any) -> bool:
    return isinstance(schema, dict) and isinstance(schema.get("type"), str) and schema["type"] in _NAMED


def branch_name(branch: Any) -> str:
    """Return the name of a union branch: the full name of a named type, otherwise the type name."""
    if isinstance(branch, str):
        return branch
    return str(branch["name"]) if is_named(branch) else branch_name(branch["type"])


def unqualified(name: str) -> str:
    return name.rpartition(".")[2]


def source_field(field: dict[str, Any], written: Mapping[str, dict[str, Any]]) -> dict[str, Any] | None:
    """Return the field in ``written``, the writer's fields by name, that matches the reader's ``field`` by name or alias."""
    return next((written[name] for name in (field["name"], *field.get("aliases", ())) if name in written), None)


def kind_of(schema: Any) -> str:
    """Return the kind of a resolved type, such as ``int``, ``record``, ``array`` or ``union``."""
    if isinstance(schema, list):
        return "union"
    kind = schema if isinstance(schema, str) else str(schema["type"])
    return "record" if kind == "error" else kind


def definitions(schema: Any) -> Definitions:
    return {definition["name"]: definition for definition in _defined_in(schema)}


def _defined_in(schema: Any) -> Iterator[dict[str, Any]]:
    if isinstance(schema, list):
        for branch in schema:
            yield from _defined_in(branch)
    elif is_named(schema):
        yield schema
        for field in schema.get("fields", ()):
            yield from _defined_in(field["type"])
    elif isinstance(schema, dict):
        kind = schema["type"]
        yield from _defined_in(schema[_PARTS[kind]] if isinstance(kind, str) and kind in _PARTS else kind)


def resolved(schema: Any, known: Definitions) -> Any:
    """Return the type that ``schema`` stands for, by looking up type names in ``known`` and unwrapping ``{"type": ...}``."""
    while not isinstance(schema, list):
        if isinstance(schema, str):
            return schema if schema in PRIMITIVES else known[schema]
        kind = schema["type"]
        if isinstance(kind, str) and (kind in PRIMITIVES or kind in _PARTS or kind in _NAMED):
            return schema
        schema = kind
    return schema
