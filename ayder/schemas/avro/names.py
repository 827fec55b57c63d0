"""Names in Avro schemas: full names, references, aliases; and which type may be read as which.

Owns: what every walk over a schema needs. Must not know: values.

Names are resolved once, by ``with_full_names``; all other functions take the schemas it returns, where each definition, alias and
reference has its full name and no other place matters. Source: Avro specification 1.12, "Names", "Aliases", "Schema Resolution".
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from typing import Any, Final

__all__ = [
    "PRIMITIVES", "PROMOTIONS", "Definitions", "branch_name", "definitions", "full_name", "is_named", "kind_of",
    "referenced", "resolved", "source_field", "unqualified", "with_full_names",
]  # fmt: skip

PRIMITIVES: Final = frozenset({"null", "boolean", "int", "long", "float", "double", "bytes", "string"})
PROMOTIONS: Final = {
    "int": {"long", "float", "double"},
    "long": {"float", "double"},
    "float": {"double"},
    "string": {"bytes"},
    "bytes": {"string"},
}
"""Type that was written → other types that read it."""
Definitions = dict[str, Any]
"""Full name → the definition of the type."""
_NAMED: Final = frozenset({"record", "error", "enum", "fixed"})
_PARTS: Final = {"array": "items", "map": "values"}


# -- schemas as they are written ----------------------------------------------------------------------------------
def full_name(schema: dict[str, Any], namespace: str) -> str:
    """The full name of a definition that stands within ``namespace``."""
    return _qualified(str(schema["name"]), schema.get("namespace", namespace))


def referenced(name: str, namespace: str, known: Container[str]) -> str:
    """The full name that a reference within ``namespace`` stands for; ``known`` are the types defined before it.

    A name with a dot is a full name. One without belongs to the namespace around it, or to none if that has no such type.
    """
    qualified = _qualified(name, namespace)
    return qualified if qualified in known else name


def _qualified(name: str, namespace: str) -> str:
    return name if "." in name or not namespace else f"{namespace}.{name}"


def with_full_names(schema: Any) -> Any:
    """A copy of a valid schema in which every definition, alias of a type, and reference has its full name."""
    known: set[str] = set()

    def walk(one: Any, namespace: str) -> Any:
        if isinstance(one, str):
            return one if one in PRIMITIVES else referenced(one, namespace, known)
        if isinstance(one, list):
            return [walk(branch, namespace) for branch in one]
        kind = one["type"]
        if is_named(one):
            return named(one, full_name(one, namespace))
        if isinstance(kind, str) and kind in _PARTS:
            return {**one, _PARTS[kind]: walk(one[_PARTS[kind]], namespace)}
        return {**one, "type": walk(kind, namespace)}

    def named(one: dict[str, Any], name: str) -> dict[str, Any]:
        known.add(name)
        inner = name.rpartition(".")[0]
        found = {**one, "name": name, "aliases": [_qualified(alias, inner) for alias in one.get("aliases", ())]}
        found.pop("namespace", None)
        if "fields" in one:
            found["fields"] = [{**field, "type": walk(field["type"], inner)} for field in one["fields"]]
        return found

    return walk(schema, "")


# -- schemas with full names --------------------------------------------------------------------------------------
def is_named(schema: Any) -> bool:
    """Whether this defines a named type."""
    return isinstance(schema, dict) and isinstance(schema.get("type"), str) and schema["type"] in _NAMED


def branch_name(branch: Any) -> str:
    """The name of a union's branch: the full name of a named type, otherwise the name of the type."""
    if isinstance(branch, str):
        return branch
    return str(branch["name"]) if is_named(branch) else branch_name(branch["type"])


def unqualified(name: str) -> str:
    """A name without its namespace."""
    return name.rpartition(".")[2]


def source_field(field: dict[str, Any], written: Mapping[str, dict[str, Any]]) -> dict[str, Any] | None:
    """The writer's field that a reader's field takes its value from, by name or alias; ``None`` if there is none."""
    return next((written[name] for name in (field["name"], *field.get("aliases", ())) if name in written), None)


def kind_of(schema: Any) -> str:
    """The kind of a type that ``resolved`` returned: the name of a primitive, ``record``, ``array`` …, ``union``."""
    if isinstance(schema, list):
        return "union"
    kind = schema if isinstance(schema, str) else str(schema["type"])
    return "record" if kind == "error" else kind


def definitions(schema: Any) -> Definitions:
    """All named types of a schema."""
    return {one["name"]: one for one in _defined_in(schema)}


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
    """What a reference or a wrapped type stands for: a union, a primitive or a definition."""
    while not isinstance(schema, list):
        if isinstance(schema, str):
            return schema if schema in PRIMITIVES else known[schema]
        kind = schema["type"]
        if isinstance(kind, str) and (kind in PRIMITIVES or kind in _PARTS or kind in _NAMED):
            return schema
        schema = kind
    return schema
