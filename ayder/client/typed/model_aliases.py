"""Renames the keys of a pydantic model's JSON, so that the model can read what it wrote.

A field has an *output name*, under which it is stored, and one or more *input names*, under which pydantic looks for it.
With ``user_id: int = Field(serialization_alias="userId")``, the model writes ``{"userId": 1}`` but reads only ``{"user_id": 1}``.

The names come from the model's core schema, a tree of dicts in which pydantic has already resolved alias generators, type
arguments and forward references. The JSON is walked together with that tree. A value of a union is renamed for the member
with the fewest *mismatches*, which are keys and values that the member would not have written.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

Schema = Mapping[str, Any]

_WITH_FIELDS: Final = ("model-fields", "dataclass-args", "typed-dict")
_WRAPPED: Final = ("schema", "json_schema", "lax_schema")
"""The keys under which a schema, such as a validator's or a default's, holds another one for the same value."""
_JSON_TYPES: Final[Mapping[str, type]] = {
    **dict.fromkeys((*_WITH_FIELDS, "dict"), dict),
    **dict.fromkeys(("list", "tuple", "set", "frozenset", "generator"), list),
    "str": str,
    "int": int,
    "bool": bool,
}


class _Field(NamedTuple):
    output_name: str
    input_paths: list[list[Any]]
    """Each is a single input name, or the steps of an ``AliasPath``."""
    has_output_alias: bool
    is_excluded: bool
    schema: Schema

    @property
    def reads_own_output(self) -> bool:
        return self.is_excluded or [self.output_name] in self.input_paths


class _Move(NamedTuple):
    """Where a field's value is in a stored object, and where pydantic must find it. The two may be the same."""

    source: str
    target: list[Any]
    schema: Schema


class _ObjectPlan(NamedTuple):
    """How a model reads a stored object."""

    moves: list[_Move]
    dropped_keys: list[str]
    mismatched_keys: set[str]
    """The keys that only the object has, or that only the model writes."""


def with_input_names(text: bytes, model: Any) -> bytes | None:
    """Return JSON with its fields under the model's input names, or ``None`` if there is nothing to rename."""
    if not _may_need_renaming(model):
        return None
    try:
        # Numbers stay text, because a Decimal field needs all their digits.
        parsed = json.loads(text, parse_float=msgspec.Raw, parse_constant=msgspec.Raw)
    except ValueError:
        return None  # pydantic will report it
    renamed = parsed_with_input_names(parsed, model)
    return None if renamed == parsed else msgspec.json.encode(renamed)


def parsed_with_input_names(parsed: Any, model: Any) -> Any:
    return _Renamer().rename(parsed, model.__pydantic_core_schema__, {}) if _may_need_renaming(model) else parsed


@lru_cache(maxsize=256)
def has_aliases(model: Any) -> bool:
    """Return whether a field of the model, at any depth, is stored under an alias."""
    return any(part.get("serialization_alias") for part in _parts(model.__pydantic_core_schema__))


@lru_cache(maxsize=256)
def _may_need_renaming(model: Any) -> bool:
    return any(
        part.get("serialization_alias") != part.get("validation_alias") or part.get("validate_by_alias") is False
        for part in _parts(model.__pydantic_core_schema__)
    )


def _parts(schema: Any) -> Iterator[Schema]:
    """Yield every mapping in a core schema."""
    if isinstance(schema, Mapping):
        yield schema
        yield from _parts(list(schema.values()))
    elif isinstance(schema, list | tuple):
        for item in schema:
            yield from _parts(item)


class _Renamer:
    """Walks one parsed value. ``config`` is always that of the innermost model."""

    def __init__(self) -> None:
        self._definitions: dict[str, Schema] = {}
        self._mismatches: dict[tuple[int, int], int] = {}
        """By the identities of value and schema. Without it, a recursive union would take exponential time."""

    def rename(self, value: Any, schema: Schema, config: Schema) -> Any:
        if not isinstance(value, dict | list) or _has_other_type(value, schema):
            return value
        config = schema.get("config", config)
        if schema["type"] in _WITH_FIELDS:
            return self._rename_fields(value, schema, config)
        if (items := _items_with_schemas(value, schema)) is not None:
            renamed = [self.rename(item, item_schema, config) for item, item_schema in items]
            return renamed if isinstance(value, list) else dict(zip(value, renamed, strict=True))

        alternatives = self._alternatives(schema)
        if not alternatives:
            return value
        if len(alternatives) == 1:
            return self.rename(value, alternatives[0], config)
        best = min(alternatives, key=lambda member: self._count_mismatches(value, member, config))
        return self.rename(value, best, config)

    def _rename_fields(self, stored: Any, schema: Schema, config: Schema) -> Any:
        plan = _plan_object(stored, schema, config)
        renamed = dict(stored)
        for key in plan.dropped_keys:
            renamed.pop(key, None)
        for move in plan.moves:
            item = self.rename(stored[move.source], move.schema, config)
            renamed = _with_item(renamed, move.target, item)
        return renamed

    def _count_mismatches(self, value: Any, schema: Schema, config: Schema) -> int:
        """Count the keys and values, at any depth, that the schema would not have written."""
        key = (id(value), id(schema))
        if key not in self._mismatches:
            self._mismatches[key] = self._count_uncached(value, schema, schema.get("config", config))
        return self._mismatches[key]

    def _count_uncached(self, value: Any, schema: Schema, config: Schema) -> int:
        kind = schema["type"]
        if _has_other_type(value, schema):
            return 1
        if kind == "nullable" and value is None:
            return 0
        if kind == "literal":
            expected = [getattr(item, "value", item) for item in schema["expected"]]  # an enum is stored as its value
            return 0 if value in expected else 1
        if kind in _WITH_FIELDS:
            plan = _plan_object(value, schema, config)
            in_fields = [self._count_mismatches(value[move.source], move.schema, config) for move in plan.moves]
            return len(plan.mismatched_keys) + sum(in_fields)
        if (items := _items_with_schemas(value, schema)) is not None:
            return sum(self._count_mismatches(item, item_schema, config) for item, item_schema in items)
        if alternatives := self._alternatives(schema):
            return min(self._count_mismatches(value, alternative, config) for alternative in alternatives)
        return 1 if isinstance(value, dict | list) else 0  # a schema that describes the contents fits better

    def _alternatives(self, schema: Schema) -> list[Schema]:
        """Return the members of a union, or the one schema that this one wraps or refers to."""
        match schema["type"]:
            case "definitions":
                self._definitions.update((definition["ref"], definition) for definition in schema["definitions"])
            case "definition-ref":
                return [self._definitions[schema["schema_ref"]]]
            case "union":  # a member may be paired with a label
                return [choice[0] if isinstance(choice, tuple) else choice for choice in schema["choices"]]
            case "tagged-union":
                return list(schema["choices"].values())
            case "chain":
                return [schema["steps"][0]]
        return [schema[key] for key in _WRAPPED if key in schema]


def _has_other_type(value: Any, schema: Schema) -> bool:
    expected = _JSON_TYPES.get(schema["type"])
    return expected is not None and type(value) is not expected


def _plan_object(stored: dict[str, Any], schema: Schema, config: Schema) -> _ObjectPlan:
    fields = list(_fields_of(schema, config))
    input_names = {path[0] for field in fields for path in field.input_paths}
    output_names = {field.output_name for field in fields if not field.is_excluded}
    output_names.update(field.get("alias") or field["property_name"] for field in schema.get("computed_fields", ()))
    mismatched_keys = stored.keys() ^ output_names
    ignores_extras = config.get("extra_fields_behavior", "ignore") == "ignore"

    moves = []
    dropped_keys = []
    for field in fields:
        if _must_move(field, stored, input_names, is_own_output=not mismatched_keys):
            moves.append(_Move(field.output_name, field.input_paths[0], field.schema))
            # An output name stays where it does no harm, because a validator may look for it.
            if field.output_name in input_names or not ignores_extras:
                dropped_keys.append(field.output_name)
        elif present := _present_inputs(field, stored):
            moves.append(_Move(present[0], [present[0]], field.schema))
    return _ObjectPlan(moves, dropped_keys, mismatched_keys)


def _items_with_schemas(value: Any, schema: Schema) -> list[tuple[Any, Schema]] | None:
    """Pair the items of an array, or the values of a mapping, with their schemas. Return ``None`` for anything else."""
    if isinstance(value, dict) and "values_schema" in schema:
        return [(item, schema["values_schema"]) for item in value.values()]
    if isinstance(value, list) and (schemas := _item_schemas(schema)):
        last = len(schemas) - 1  # the last schema repeats
        return [(item, schemas[min(position, last)]) for position, item in enumerate(value)]
    return None


def _item_schemas(schema: Schema) -> list[Schema]:
    """Return the schemas of an array's items by position, or an empty list if this is not the schema of an array."""
    if schema["type"] == "call":  # a named tuple
        return [argument["schema"] for argument in schema["arguments_schema"].get("arguments_schema", ())]
    if schema["type"] == "named-tuple":
        return [field["schema"] for field in schema["fields"]]
    items = schema.get("items_schema", [])
    return items if isinstance(items, list) else [items]


def _fields_of(schema: Schema, config: Schema) -> Iterator[_Field]:
    fields = schema["fields"]
    if isinstance(fields, list):  # of a dataclass
        fields = {field["name"]: field for field in fields}
    for name, field in fields.items():
        yield _Field(
            output_name=field.get("serialization_alias") or name,
            input_paths=_input_paths(name, field.get("validation_alias"), config),
            has_output_alias=bool(field.get("serialization_alias")),
            is_excluded=bool(field.get("serialization_exclude")),
            schema=field["schema"],
        )


def _input_paths(name: str, alias: Any, config: Schema) -> list[list[Any]]:
    """Return where pydantic looks for a field, whose validation alias is a name, a path or a list of paths."""
    if not alias or config.get("validate_by_alias") is False:
        return [[name]]
    if isinstance(alias, str):
        alias = [alias]
    paths = list(alias) if isinstance(alias[0], list) else [alias]
    if config.get("validate_by_name") or config.get("populate_by_name"):
        paths.append([name])
    return paths


def _present_inputs(field: _Field, stored: dict[str, Any]) -> list[str]:
    return [name for name, *rest in field.input_paths if name in stored and not rest]


def _must_move(field: _Field, stored: dict[str, Any], input_names: set[str], *, is_own_output: bool) -> bool:
    """Return whether to read a field from its output name. ``is_own_output`` says that the model writes exactly these keys."""
    if field.reads_own_output or field.output_name not in stored:
        return False
    is_nested_input = any(path[0] == field.output_name for path in field.input_paths)
    if is_nested_input and isinstance(stored[field.output_name], dict | list):
        return False
    if is_own_output:
        return True

    # Another program wrote the record, and a key that is not a distinct alias may mean something else there.
    if not field.has_output_alias or field.output_name in input_names:
        return False
    # Release 0.5.0 wrote the same value under both names. If the values differ, the input name counts.
    return all(stored[path[0]] == stored[field.output_name] for path in field.input_paths if path[0] in stored)


def _with_item(container: Any, path: list[Any], item: Any) -> Any:
    """Return a copy of ``container`` with ``item`` at a path of keys and indexes. Missing levels are created."""
    if not path:
        return item
    step, *rest = path
    if isinstance(step, int):
        items = list(container) if isinstance(container, list) else []
        items += [None] * (abs(step) + 1 - len(items))
        items[step] = _with_item(items[step], rest, item)
        return items
    fields = dict(container) if isinstance(container, dict) else {}
    fields[step] = _with_item(fields.get(step), rest, item)
    return fields
