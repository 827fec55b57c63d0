"""Validates Avro schemas so that they can safely be passed to fastavro.

fastavro accepts much that the specification forbids, and some legal schemas make it overflow the stack or decode items
forever. This module therefore checks names, references, symbols, sizes and depth, and reports the path of the first error.

Some legal schemas are rejected too:

* recursive types;
* schemas with more than ``MAX_NODES`` types or ``MAX_DEPTH`` levels;
* arrays and maps whose items take no bytes, or consist mostly of values that take none, such as nulls. A few bytes of payload
  could otherwise expand to any number of values.

See the Avro specification 1.12, "Schema Declaration" and "Names".
"""

from __future__ import annotations

import re
from typing import Any, Final

import attrs

from ayder.schemas.avro.names import ITEMS_KEY, PRIMITIVES, full_name, is_named, referenced, with_full_names
from ayder.schemas.errors import MAX_DEPTH, MAX_NODES, MAX_SCHEMA_BYTES, SchemaRefused, Undecodable, json_of

_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*\Z")
_MAX_FIXED_BYTES: Final = 64 << 10
_MAX_HEIGHT: Final = 64
"""Maximum nesting of types with their references expanded. ``MAX_DEPTH`` limits only the nesting in the schema's text."""
_MAX_NAME_CHARACTERS: Final = 4 << 20
"""Maximum total length of all full names. Each name repeats its namespace, so a 64 KiB schema could otherwise need 240 MB."""


@attrs.frozen
class _Bounds:
    """Limits on the encoded size and nesting of an Avro type's values, with references expanded."""

    min_bytes: int
    max_empty_parts: int
    """Maximum number of nested values that are encoded in zero bytes, such as nulls, outside arrays and maps."""
    height: int
    """Nesting depth of the type."""


def checked_schema(text: str) -> Any:
    """Parse and validate a schema and qualify its names. Raise ``SchemaRefused`` with the path of the first error."""
    if len(text.encode("utf-8", "surrogatepass")) > MAX_SCHEMA_BYTES:
        raise SchemaRefused(f"the schema exceeds the limit of {MAX_SCHEMA_BYTES} bytes")
    try:
        schema = json_of(text)
    except Undecodable as error:
        schema = text.strip()  # it may be a primitive without quotes, as some tools write it
        if not _NAME.match(schema):
            raise SchemaRefused(error.reason) from error
    _Validator().bounds(schema, path="$", namespace="", depth=0)
    return with_full_names(schema)


def _is_name(value: Any) -> bool:
    return isinstance(value, str) and _NAME.match(value) is not None


def _is_union(schema: Any) -> bool:
    while isinstance(schema, dict):
        schema = schema.get("type")
    return isinstance(schema, list)


class _Validator:
    """Walks one schema and computes the bounds of each type."""

    def __init__(self) -> None:
        self._named: dict[str, _Bounds | None] = {}
        """The bounds of each named type so far, by full name. They are ``None`` while its definition is being checked."""
        self._nodes = 0
        self._name_characters = 0
        self._valid_namespaces = {""}

    def bounds(self, schema: Any, path: str, namespace: str, depth: int) -> _Bounds:
        """Validate the type at ``path``, inside the enclosing ``namespace``, and return its bounds."""
        self._count_nodes(path)
        if depth > MAX_DEPTH:
            raise SchemaRefused(f"types are nested more than {MAX_DEPTH} deep", path)
        if isinstance(schema, str):
            return self._reference(schema, path, namespace)
        if isinstance(schema, list):
            return self._union(schema, path, namespace, depth)
        if not isinstance(schema, dict):
            raise SchemaRefused("a type must be a name, an object or a union", path)
        kind = schema.get("type")
        match kind:
            case "record" | "error":
                return self._record(schema, path, namespace, depth)
            case "enum":
                return self._enum(schema, path, namespace)
            case "fixed":
                return self._fixed(schema, path, namespace)
            case "array" | "map":
                items = ITEMS_KEY[kind]
                if items not in schema:
                    raise SchemaRefused(f"the {kind} type requires {items!r}", path)
                item = self.bounds(schema[items], f"{path}.{items}", namespace, depth + 1)
                return self._collection(item, kind, path)
            case str():
                return self._reference(kind, f"{path}.type", namespace)
            case _:  # a nested type, as in {"type": ["null", "int"]}, or an invalid one
                return self.bounds(kind, f"{path}.type", namespace, depth + 1)

    def _collection(self, item: _Bounds, kind: str, path: str) -> _Bounds:
        if item.min_bytes == 0 and kind == "array":  # in a map, each key takes at least a byte
            raise SchemaRefused(
                "array items that take no bytes are not supported, because a tiny payload could hold any number of them",
                f"{path}.items",
            )
        if item.max_empty_parts > max(1, item.min_bytes):  # a map of nulls is allowed, because of that byte
            raise SchemaRefused(
                "items with more zero-byte parts (such as null fields) than encoded bytes are not supported", path
            )
        # An empty array or map takes one byte.
        return _Bounds(min_bytes=1, max_empty_parts=0, height=self._height_above(item.height, path))

    @staticmethod
    def _height_above(height: int, path: str) -> int:
        """Return the height of a type whose highest part has ``height``, unless that exceeds the limit."""
        if height >= _MAX_HEIGHT:
            raise SchemaRefused(f"types are nested more than {_MAX_HEIGHT} deep through references", path)
        return height + 1

    def _count_nodes(self, path: str, more: int = 1) -> None:
        self._nodes += more
        if self._nodes > MAX_NODES:
            raise SchemaRefused(f"the schema has more than {MAX_NODES} types, fields and symbols", path)

    def _count_names(self, names: int, namespace: str, path: str) -> None:
        self._name_characters += names * len(namespace)
        if self._name_characters > _MAX_NAME_CHARACTERS:
            raise SchemaRefused(
                f"the schema's full names total more than {_MAX_NAME_CHARACTERS} characters; use a shorter namespace", path
            )

    def _reference(self, name: str, path: str, namespace: str) -> _Bounds:
        if name == "null":
            return _Bounds(min_bytes=0, max_empty_parts=1, height=0)
        if name in PRIMITIVES:
            min_bytes = {"float": 4, "double": 8}.get(name, 1)
            return _Bounds(min_bytes, max_empty_parts=0, height=0)
        self._count_names(1, namespace, path)
        full = referenced(name, namespace, self._named)
        if full not in self._named:
            hint = "; this looks like JSON Schema, but an Avro schema is expected" if name == "object" else ""
            raise SchemaRefused(f"unknown type {name!r} (named types must be defined before they are used){hint}", path)
        bounds = self._named[full]
        if bounds is None:
            raise SchemaRefused(f"{full} contains itself; recursive types are not supported", path)
        return bounds

    def _union(self, branches: list[Any], path: str, namespace: str, depth: int) -> _Bounds:
        if not branches:
            raise SchemaRefused("a union must have at least one branch", path)
        seen: set[str] = set()
        empty = 0
        height = 0
        for number, branch in enumerate(branches):
            at = f"{path}[{number}]"
            if _is_union(branch):
                raise SchemaRefused("a union cannot directly contain another union", at)
            bounds = self.bounds(branch, at, namespace, depth + 1)
            empty = max(empty, bounds.max_empty_parts)
            height = max(height, bounds.height)
            kind = self._branch_name(branch, namespace)
            if kind in seen:
                raise SchemaRefused(f"the union has two branches of type {kind}", at)
            seen.add(kind)
        # The branch's index takes one byte.
        return _Bounds(min_bytes=1, max_empty_parts=empty, height=self._height_above(height, path))

    def _branch_name(self, branch: Any, namespace: str) -> str:
        """Return the name that must be unique among a union's branches. The branch must already be validated."""
        if is_named(branch):
            return full_name(branch, namespace)
        if isinstance(branch, dict):
            kind = branch["type"]
            if kind in ("array", "map"):
                return str(kind)
            return self._branch_name(kind, namespace)
        if branch in PRIMITIVES:
            return str(branch)
        return referenced(branch, namespace, self._named)

    def _define_name(self, schema: dict[str, Any], path: str, namespace: str) -> tuple[str, str]:
        """Validate and register a definition's name. Return its full name, and the namespace for the types inside it."""
        if not isinstance(schema.get("name"), str) or not isinstance(schema.get("namespace", namespace), str):
            raise SchemaRefused("a named type requires a 'name', and its name and namespace must be strings", path)
        full = full_name(schema, namespace)
        inner_namespace, _, short_name = full.rpartition(".")
        has_leading_dot = full.startswith(".")  # the invalid ".a" must not pass as "a" in the empty namespace
        # A namespace can be long and is shared by many names, so it is validated only once.
        has_valid_namespace = inner_namespace in self._valid_namespaces and not has_leading_dot
        parts = [short_name] if has_valid_namespace else full.split(".")
        if not all(map(_NAME.match, parts)) or full in PRIMITIVES:
            raise SchemaRefused(f"{full!r} is not a valid name", path)
        self._valid_namespaces.add(inner_namespace)
        aliases = schema.get("aliases")
        alias_count = len(aliases) if isinstance(aliases, list) else 0  # ``_check_aliases`` rejects other values later
        self._count_names(1 + alias_count, inner_namespace, path)
        if full in self._named:
            raise SchemaRefused(f"{full} is defined twice", path)
        self._named[full] = None
        return full, inner_namespace

    def _record(self, schema: dict[str, Any], path: str, namespace: str, depth: int) -> _Bounds:
        full, inner_namespace = self._define_name(schema, path, namespace)
        fields = schema.get("fields")
        if not isinstance(fields, list):
            raise SchemaRefused("a record requires a 'fields' array", path)
        parts = list[_Bounds]()
        seen = set()
        for number, field in enumerate(fields):
            at = f"{path}.fields[{number}]"
            if not isinstance(field, dict) or "type" not in field or not isinstance(field.get("name"), str):
                raise SchemaRefused("a field requires a 'name' and a 'type'", at)
            if not _NAME.match(field["name"]) or field["name"] in seen:
                raise SchemaRefused(f"the field name {field['name']!r} is invalid or already in use", at)
            seen.add(field["name"])
            self._check_aliases(field, at)
            self._count_nodes(at)
            parts.append(self.bounds(field["type"], f"{at}.type", inner_namespace, depth + 1))
        self._check_aliases(schema, path)
        min_bytes = sum(part.min_bytes for part in parts)
        empty = sum(part.max_empty_parts for part in parts)
        if empty > MAX_NODES:
            raise SchemaRefused(f"the record expands to more than {MAX_NODES} values that take no bytes", path)
        height = self._height_above(max((part.height for part in parts), default=0), path)
        if not fields:  # such a record is itself one value that takes no bytes
            empty = 1
        bounds = _Bounds(min_bytes, max_empty_parts=empty, height=height)
        self._named[full] = bounds
        return bounds

    def _enum(self, schema: dict[str, Any], path: str, namespace: str) -> _Bounds:
        full, _ = self._define_name(schema, path, namespace)
        symbols = schema.get("symbols")
        if not isinstance(symbols, list) or not symbols or not all(map(_is_name, symbols)):
            raise SchemaRefused("an enum requires a non-empty 'symbols' array of valid names", path)
        self._count_nodes(path, len(symbols))
        if len(set(symbols)) != len(symbols):
            raise SchemaRefused("a symbol is listed twice", f"{path}.symbols")
        if "default" in schema and schema["default"] not in symbols:
            raise SchemaRefused("the default is not one of the symbols", f"{path}.default")
        self._check_aliases(schema, path)
        bounds = _Bounds(min_bytes=1, max_empty_parts=0, height=0)
        self._named[full] = bounds
        return bounds

    def _fixed(self, schema: dict[str, Any], path: str, namespace: str) -> _Bounds:
        full, _ = self._define_name(schema, path, namespace)
        size = schema.get("size")
        if type(size) is not int or not 0 <= size <= _MAX_FIXED_BYTES:
            raise SchemaRefused(f"a fixed type requires a 'size' of 0 to {_MAX_FIXED_BYTES} bytes", path)
        self._check_aliases(schema, path)
        empty = 1 if size == 0 else 0
        bounds = _Bounds(min_bytes=size, max_empty_parts=empty, height=0)
        self._named[full] = bounds
        return bounds

    @staticmethod
    def _check_aliases(schema: dict[str, Any], path: str) -> None:
        aliases = schema.get("aliases", [])
        if not isinstance(aliases, list) or not all(isinstance(alias, str) for alias in aliases):
            raise SchemaRefused("aliases must be an array of names", f"{path}.aliases")
