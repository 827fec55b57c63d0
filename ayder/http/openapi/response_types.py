"""Generates the JSON Schemas of response types (``ayder.http.api``).

Request schemas come from msgspec. Its generator is not used here, because it makes every nested type a component, and generated
clients name their classes after the components.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NotRequired,
    Required,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

from msgspec import Meta

from ayder.http.api.annotations import Named, OneOf
from ayder.http.openapi.json_schema import Schema, integer, reference, text

_SCALARS: Final[dict[object, Schema]] = {
    str: text(),
    int: integer(),
    float: {"type": "number"},
    bool: {"type": "boolean"},
    object: {},
    Any: {},
}


class ResponseSchemas:
    """Converts types to schemas, and collects the named schemas to which those refer in ``components``."""

    def __init__(self) -> None:
        self.components: dict[str, Schema] = {}

    def of_response(self, kind: Any) -> Schema:
        """Return a reference to the schema of a whole response, which is a ``TypedDict`` or has a ``Named`` annotation."""
        schema = self._schema(kind)
        return self._add_component(kind.__name__, schema) if is_typeddict(kind) else schema

    def _add_component(self, name: str, schema: Schema) -> Schema:
        if self.components.setdefault(name, schema) != schema:
            raise TypeError(f"two response types are named {name}")
        return reference(name)

    def _schema(self, kind: Any) -> Schema:
        origin = get_origin(kind)
        arguments = get_args(kind)
        if origin is Annotated:
            return self._annotated(arguments[0], arguments[1:])
        if origin in (Required, NotRequired):
            return self._schema(arguments[0])
        if origin in (Union, UnionType):
            return self._union(arguments)
        if origin is Literal:
            return _literal(arguments)
        if origin in (list, tuple, Sequence):
            return {"type": "array", "items": self._schema(arguments[0])}
        if origin in (dict, Mapping):
            # Without ``additionalProperties``, openapi-typescript would generate the type of an empty object.
            return {"type": "object", "additionalProperties": self._schema(arguments[1]) or True}
        if is_typeddict(kind):
            return self._object(kind)
        if kind not in _SCALARS:
            raise TypeError(f"a response cannot have a field of type {kind}")
        return _SCALARS[kind]

    def _annotated(self, kind: Any, metadata: Sequence[object]) -> Schema:
        schema = dict(self._schema(kind))
        for item in metadata:
            if isinstance(item, str):
                schema["description"] = item
            elif isinstance(item, OneOf):
                schema["enum"] = [*item.choices, None] if NoneType in get_args(kind) else list(item.choices)
            elif isinstance(item, Meta):
                keywords = {"minimum": item.ge, "maximum": item.le, "description": item.description}
                schema |= {keyword: value for keyword, value in keywords.items() if value is not None}
                schema |= item.extra_json_schema or {}
            elif isinstance(item, Named):
                schema = self._add_component(item.name, schema)
        return schema

    def _union(self, members: Sequence[Any]) -> Schema:
        options = [self._schema(member) for member in members if member is not NoneType]
        if NoneType not in members:
            return {"anyOf": options}
        if len(options) > 1 or "type" not in options[0]:
            return {"anyOf": [*options, {"type": "null"}]}
        schema = {**options[0], "type": [options[0]["type"], "null"]}
        if "enum" in schema:
            schema["enum"] = [*schema["enum"], None]
        return schema

    def _object(self, kind: Any) -> Schema:
        required: dict[str, Schema] = {}
        optional: dict[str, Schema] = {}
        for name, hint in get_type_hints(kind, include_extras=True).items():
            fields = required if _is_required(kind, name, hint) else optional
            fields[name] = self._schema(hint)
        return {"type": "object", "properties": required | optional, "required": list(required)}


def _is_required(kind: Any, name: str, hint: Any) -> bool:
    # With postponed annotations, ``__required_keys__`` reflects only ``total``.
    if get_origin(hint) in (Required, NotRequired):
        return get_origin(hint) is Required
    return name in kind.__required_keys__


def _literal(values: tuple[Any, ...]) -> Schema:
    if isinstance(values[0], str):
        return text(choices=values)
    (value,) = values
    return {"type": "boolean" if isinstance(value, bool) else "integer", "const": value}
