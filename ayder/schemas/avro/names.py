"""Helpers for walking Avro schemas: full names, references, aliases and type promotions.

A schema is parsed JSON, in which a type has one of three forms:

* A string is a primitive such as ``"int"``, or a *reference* to a named type.
* A list is a union of its branches.
* A dict is an array, a map, or the *definition* of a named type: a record, enum or fixed type. It can also just wrap another
  type, as in ``{"type": "int"}``.

Inside the namespace ``shop``, the name ``Order`` stands for the *full name* ``shop.Order``. ``with_full_names`` expands all names
once, so that the functions in the second half of this module need not track namespaces.

See the Avro specification 1.12, "Names", "Aliases" and "Schema Resolution".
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
ITEMS_KEY: Final = {"array": "items", "map": "values"}
"""The key under which an array or a map declares the type of its items."""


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
    if "." in name or not namespace:
        return name
    return f"{namespace}.{name}"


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
        if isinstance(kind, str) and kind in ITEMS_KEY:
            return {**node, ITEMS_KEY[kind]: walk(node[ITEMS_KEY[kind]], namespace)}
        return {**node, "type": walk(kind, namespace)}

    def named(definition: dict[str, Any], name: str) -> dict[str, Any]:
        known.add(name)
        namespace, _, _ = name.rpartition(".")  # the aliases and the types inside the definition inherit it
        aliases = [_qualified(alias, namespace) for alias in definition.get("aliases", ())]
        qualified = {**definition, "name": name, "aliases": aliases}
        qualified.pop("namespace", None)
        qualified.pop("fields", None)  # in an enum or a fixed type, this is metadata that has not been validated
        if kind_of(definition) == "record":
            qualified["fields"] = [{**field, "type": walk(field["type"], namespace)} for field in definition["fields"]]
        return qualified

    return walk(schema, "")


# -- schemas with full names --------------------------------------------------------------------------------------
def is_named(schema: Any) -> bool:
    return isinstance(schema, dict) and isinstance(schema.get("type"), str) and schema["type"] in _NAMED


def branch_name(branch: Any) -> str:
    """Return the name of a union branch: the full name of a named type, otherwise the type name."""
    if isinstance(branch, str):
        return branch
    if is_named(branch):
        return str(branch["name"])
    return branch_name(branch["type"])


def unqualified(name: str) -> str:
    return name.rpartition(".")[2]


def source_field(field: dict[str, Any], written: Mapping[str, dict[str, Any]]) -> dict[str, Any] | None:
    """Return the field in ``written``, the writer's fields by name, that matches the reader's ``field`` by name or alias."""
    for name in (field["name"], *field.get("aliases", ())):
        if name in written:
            return written[name]
    return None


def kind_of(schema: Any) -> str:
    """Return the kind of a resolved type, such as ``int``, ``record``, ``array`` or ``union``."""
    if isinstance(schema, list):
        return "union"
    kind = schema if isinstance(schema, str) else str(schema["type"])
    if kind == "error":  # Avro's protocols use this word for a record that describes an error
        return "record"
    return kind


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
        if isinstance(kind, str) and kind in ITEMS_KEY:
            yield from _defined_in(schema[ITEMS_KEY[kind]])
        else:
            yield from _defined_in(kind)


def resolved(schema: Any, known: Definitions) -> Any:
    """Return the type that ``schema`` stands for, by looking up type names in ``known`` and unwrapping ``{"type": ...}``."""
    while not isinstance(schema, list):
        if isinstance(schema, str):
            return schema if schema in PRIMITIVES else known[schema]
        kind = schema["type"]
        if isinstance(kind, str) and (kind in PRIMITIVES or kind in ITEMS_KEY or kind in _NAMED):
            return schema
        schema = kind
    return schema
