"""Hypothesis strategies for Avro schemas, values and schema evolution.

Generated schemas pass ``checked_schema`` (no recursion, no zero-byte items). They also avoid the cases where Apache's library
departs from the specification: an empty namespace inside another, and references from a namespace to a name without one.
"""

from __future__ import annotations

import datetime
from decimal import Decimal
from typing import Any

import attrs
import avro.constants
import avro.errors
import avro.schema
import avro.timezones
from hypothesis import reject
from hypothesis import strategies as st

from tests.schemas.official_avro import Tagged, official_schema

__all__ = ["FIXED", "LOGICAL", "Evolved", "covering", "evolutions", "schemas", "unions", "values"]

PRIMITIVES = ["null", "boolean", "int", "long", "float", "double", "bytes", "string"]
LOGICAL: list[Any] = [
    {"type": "int", "logicalType": "date"},
    {"type": "int", "logicalType": "time-millis"},
    {"type": "long", "logicalType": "time-micros"},
    {"type": "long", "logicalType": "timestamp-millis"},
    {"type": "long", "logicalType": "timestamp-micros"},
    {"type": "long", "logicalType": "of-tomorrow"},
    {"type": "string", "logicalType": "uuid"},
    {"type": "bytes", "logicalType": "decimal", "precision": 60, "scale": 20},
    {"type": "bytes", "logicalType": "decimal", "precision": 4},
]
FIXED: list[Any] = [
    {"type": "fixed", "size": 2},
    {"type": "fixed", "size": 16},
    {"type": "fixed", "size": 12, "logicalType": "decimal", "precision": 26, "scale": 3},
    {"type": "fixed", "size": 16, "logicalType": "uuid"},
]
PROMOTIONS = {
    "int": ["long", "float", "double"], "long": ["float", "double"], "float": ["double"],
    "string": ["bytes"], "bytes": ["string"],
}  # fmt: skip
SYMBOLS = ["A", "B", "C", "D"]
TEXTS = st.text(st.characters(exclude_categories=["Cs"]), max_size=4)


@attrs.define
class _Names:
    """Generates unused names and tracks the full names of the types that can be referenced."""

    plain: bool
    used: int = 0
    known: list[str] = attrs.Factory(list)

    def fresh(self) -> str:
        self.used += 1
        return f"N{self.used}"


@st.composite
def schemas(draw: st.DrawFn, *, plain: bool = False) -> Any:
    """``plain``: no logical types, no references, no namespaces."""
    schema = draw(_types(_Names(plain), "", 3))
    try:
        official_schema(schema)
    except avro.errors.SchemaParseException:  # a removed branch defined a type that another branch refers to
        reject()
    return schema


def unions() -> st.SearchStrategy[Any]:
    """Unions whose branches share a Python type and have different plain forms."""
    named = [{**one, "name": f"F{at}"} for at, one in enumerate(FIXED)]
    others = [{"type": "enum", "name": "E", "symbols": SYMBOLS}, "bytes", "string", "int", "double", "null"]
    branches = st.lists(st.sampled_from([*named, *others, *LOGICAL]), min_size=2, max_size=6)
    records = branches.map(lambda types: [_record_of(at, one) for at, one in enumerate(one_of_a_kind(types))])
    return st.one_of(branches.map(one_of_a_kind), records)


def _record_of(at: int, kind: Any) -> Any:
    return {"type": "record", "name": f"R{at}", "fields": [{"name": "v", "type": kind}]}


@st.composite
def _types(draw: st.DrawFn, names: _Names, space: str, depth: int, *, empty: bool = True, within_union: bool = False) -> Any:
    primitives = [one for one in PRIMITIVES if empty or one != "null"]
    kinds = ["primitive", "primitive", "enum", "fixed"] + ([] if names.plain else ["logical", "reference"])
    kinds += ["record", "record", "array", "map"] * (depth > 0) + ["union", "union"] * (depth > 0 and not within_union)
    match draw(st.sampled_from(kinds)):
        case "logical":
            return draw(st.sampled_from(LOGICAL))
        case "reference" if names.known:
            return draw(st.sampled_from(names.known)) if empty else "int"
        case "enum":
            return _define(draw, names, space, {"type": "enum", "symbols": draw(_symbols())})
        case "fixed":
            return _define(draw, names, space, _fixed(draw, names))
        case "record":
            return draw(_records(names, space, depth, empty=empty))
        case "array":
            return {"type": "array", "items": draw(_types(names, space, depth - 1, empty=False))}
        case "map":
            return {"type": "map", "values": draw(_types(names, space, depth - 1))}
        case "union":
            return draw(_unions(names, space, depth))
    return draw(st.sampled_from(primitives))


def _symbols() -> st.SearchStrategy[list[str]]:
    return st.lists(st.sampled_from(SYMBOLS), min_size=1, unique=True)


def _fixed(draw: st.DrawFn, names: _Names) -> dict[str, Any]:
    return dict(draw(st.sampled_from([one for one in FIXED if not names.plain or "logicalType" not in one])))


def _define(draw: st.DrawFn, names: _Names, space: str, schema: dict[str, Any]) -> dict[str, Any]:
    """The schema with a name, declared in one of the possible ways; the name can be referred to from now on."""
    name = names.fresh()
    if names.plain:
        return {**schema, "name": name}
    own = draw(st.sampled_from(["a", "a.b", "c"]))
    way = draw(st.sampled_from(["inherits", "says", "dotted"]))
    full = f"{space}.{name}" if way == "inherits" and space else name if way == "inherits" else f"{own}.{name}"
    if "." in full:
        names.known.append(full)
    if way == "says":
        return {**schema, "name": name, "namespace": own}
    return {**schema, "name": full if way == "dotted" else name}


@st.composite
def _records(draw: st.DrawFn, names: _Names, space: str, depth: int, *, empty: bool) -> Any:
    record = _define(draw, names, space, {"type": "record"})
    full = record["name"] if "." in record["name"] else ".".join(filter(None, (record.get("namespace", space), record["name"])))
    known = names.known
    names.known = [one for one in known if one != full]  # not within itself
    inner = full.rpartition(".")[0]
    count = draw(st.integers(0 if empty else 1, 3))
    record["fields"] = [
        {"name": f"f{at}", "type": draw(_types(names, inner, depth - 1, empty=empty or at > 0))} for at in range(count)
    ]
    names.known = [*known, *(one for one in names.known if one not in known)]
    return record


@st.composite
def _unions(draw: st.DrawFn, names: _Names, space: str, depth: int) -> Any:
    branches = draw(st.lists(st.deferred(lambda: _types(names, space, depth - 1, within_union=True)), min_size=1, max_size=4))
    return one_of_a_kind(branches)


def one_of_a_kind(branches: list[Any]) -> list[Any]:
    """Drop the branches that would duplicate an earlier branch of the union."""
    kept: dict[str, Any] = {}
    for branch in branches:
        kind = branch if isinstance(branch, str) else branch["type"]
        kept.setdefault(branch["name"] if kind in ("record", "enum", "fixed") else kind, branch)
    return list(kept.values())


# -- values -------------------------------------------------------------------------------------------------------
def _decimals(schema: Any, size: int) -> st.SearchStrategy[Any]:
    digits = min(schema.precision, size)
    bound = 10**digits - 1
    wide = st.integers(bound // 10, bound)
    return st.one_of(st.integers(-bound, bound), wide, wide.map(lambda number: -number)).map(
        lambda number: Decimal(f"{number}E-{schema.scale}")
    )


def values(schema: Any) -> st.SearchStrategy[Any]:
    """Generate a value for Apache's writer, with ``Tagged`` branches. ``schema`` is in the library's parsed form."""
    match schema.type:
        case "union":
            branches = enumerate(schema.schemas)
            return st.one_of([values(branch).map(lambda value, at=at: Tagged(at, value)) for at, branch in branches])  # type: ignore[misc]
        case "record":
            return st.fixed_dictionaries({field.name: values(field.type) for field in schema.fields})
        case "array":
            return st.lists(values(schema.items), max_size=3)
        case "map":
            return st.dictionaries(TEXTS, values(schema.values), max_size=3)
        case "enum":
            return st.sampled_from(schema.symbols)
        case "fixed" if getattr(schema, "logical_type", None) == "decimal":
            return _decimals(schema, 26)
        case "fixed":
            return st.binary(min_size=schema.size, max_size=schema.size)
    return _scalars(schema)


def _scalars(schema: Any) -> st.SearchStrategy[Any]:
    utc = st.just(avro.timezones.utc)
    match getattr(schema, "logical_type", None):
        case avro.constants.DATE:
            return st.dates()
        case avro.constants.TIME_MILLIS:
            return st.times().map(lambda one: one.replace(microsecond=one.microsecond // 1000 * 1000))
        case avro.constants.TIME_MICROS:
            return st.times()
        case avro.constants.TIMESTAMP_MILLIS:
            times = st.datetimes(timezones=utc, allow_imaginary=False)
            return times.map(lambda one: one.replace(microsecond=one.microsecond // 1000 * 1000))
        case avro.constants.TIMESTAMP_MICROS:
            return st.datetimes(datetime.datetime(1, 1, 1), timezones=utc, allow_imaginary=False)
        case avro.constants.UUID:
            return st.uuids().map(str)
        case "decimal":
            return _decimals(schema, 60)
    small: dict[str, st.SearchStrategy[Any]] = {
        "null": st.none(), "boolean": st.booleans(), "int": st.integers(-(2**31), 2**31 - 1),
        "long": st.integers(-(2**63), 2**63 - 1), "float": st.floats(width=32), "double": st.floats(),
        "bytes": st.binary(max_size=4), "string": TEXTS,
    }  # fmt: skip
    return small[schema.type]


def covering(schema: Any) -> list[Any]:
    """Few values that together have every branch and every symbol in them. No logical types."""
    match schema.type:
        case "union":
            return [Tagged(at, value) for at, branch in enumerate(schema.schemas) for value in covering(branch)]
        case "record":
            each = {field.name: covering(field.type) for field in schema.fields}
            count = max(map(len, each.values()), default=1)
            return [{name: found[at % len(found)] for name, found in each.items()} for at in range(count)]
        case "array":
            return [[value] for value in covering(schema.items)]
        case "map":
            return [{"k": value} for value in covering(schema.values)]
        case "enum":
            return list(schema.symbols)
        case "fixed":
            return [b"x" * schema.size]
    one: dict[str, Any] = {
        "null": None, "boolean": True, "int": 5, "long": 6, "float": 0.5, "double": 0.1, "bytes": b"y", "string": "z",
    }  # fmt: skip
    return [one[schema.type]]


# -- evolution ----------------------------------------------------------------------------------------------------
@attrs.define
class Evolved:
    """A reader's schema made from a writer's, and the rules it needs that Apache's library lacks."""

    reader: Any = None
    beyond: set[str] = attrs.Factory(set)
    names: int = 0


NEW_FIELDS: list[tuple[Any, Any]] = [
    ("int", 3), ("string", "d"), ("double", 0.5), ("boolean", True), ("bytes", "ab"), (["null", "int"], None),
    (["int", "null"], 7), (["bytes", "null"], "q"), ({"type": "array", "items": ["bytes", "null"]}, ["a"]),
    ({"type": "map", "values": "bytes"}, {"k": "v"}), ({"type": "enum", "symbols": ["A", "B"]}, "B"),
    ({"type": "fixed", "size": 2}, "xy"),
    ({"type": "record", "fields": [{"name": "n", "type": "bytes", "default": "dd"}, {"name": "m", "type": "int"}]}, {"m": 1}),
]  # fmt: skip
ONLY_OURS: list[tuple[Any, Any]] = [(["null", "string"], "s"), ("double", 3), ("bytes", "\u00ff"), (["int", "bytes"], "b")]


@st.composite
def evolutions(draw: st.DrawFn, writer: Any) -> Evolved:
    """Generate a reader's schema with compatible and incompatible changes from ``writer``, which must be ``plain``."""
    evolved = Evolved()
    evolved.reader = _evolve(draw, writer, evolved)
    return evolved


def _evolve(draw: st.DrawFn, schema: Any, evolved: Evolved) -> Any:
    if isinstance(schema, list):
        return _evolve_union(draw, schema, evolved)
    how = draw(st.sampled_from(["same", "same", "same", "change", "change", "wrap"]))
    if how == "same":
        return schema
    if how == "wrap":
        before = draw(st.sampled_from([[], ["null"], ["string"], ["null", "double"], ["long"]]))
        after = draw(st.sampled_from([[], ["null"], ["boolean"]]))
        branches = one_of_a_kind([*before, schema, *after])
        if schema == "bytes" and "string" in branches[: branches.index("bytes")]:
            evolved.beyond.add("bytes as a string")
        return branches
    if isinstance(schema, str):
        to = draw(st.sampled_from([*PROMOTIONS.get(schema, []), *PROMOTIONS.get(schema, []), "int", "string", "null"]))
        if {schema, to} == {"bytes", "string"}:
            evolved.beyond.add("bytes and strings")
        return to
    changes = {
        "enum": _evolve_enum,
        "fixed": _evolve_fixed,
        "record": _evolve_record,
        "array": _evolve_items,
        "map": _evolve_items,
    }
    return changes[schema["type"]](draw, schema, evolved)


def _evolve_union(draw: st.DrawFn, schema: list[Any], evolved: Evolved) -> Any:
    branches = draw(st.permutations(schema)) if draw(st.booleans()) else schema
    branches = branches[: draw(st.integers(1, len(branches)))]
    made: list[Any] = []
    for branch in branches:
        one = branch if draw(st.booleans()) else _evolve(draw, branch, evolved)
        made += one if isinstance(one, list) else [one]
    if len(made) == 1 and draw(st.booleans()):
        evolved.beyond.add("one type for a union")
        return made[0]
    made = one_of_a_kind(made)
    if {"bytes", "string"} & {one for one in [*schema, *made] if isinstance(one, str)}:
        evolved.beyond.add("bytes and strings")
    return made


def _evolve_enum(draw: st.DrawFn, schema: Any, evolved: Evolved) -> Any:
    changed = {**schema, "symbols": draw(_symbols())}
    if draw(st.booleans()):
        changed["default"] = draw(st.sampled_from(changed["symbols"]))
        evolved.beyond.add("an enum's default")
    return changed


def _evolve_fixed(draw: st.DrawFn, schema: Any, evolved: Evolved) -> Any:
    return _renamed(draw, schema, evolved) if draw(st.booleans()) else {**schema, "size": schema["size"] + 1}


def _renamed(draw: st.DrawFn, schema: Any, evolved: Evolved) -> Any:
    renamed = {**schema, "name": f"Other{schema['name']}"}
    if draw(st.booleans()):
        renamed["aliases"] = [schema["name"]]
        evolved.beyond.add("aliases")
    return renamed


def _evolve_items(draw: st.DrawFn, schema: Any, evolved: Evolved) -> Any:
    part = "items" if schema["type"] == "array" else "values"
    evolved.beyond.add("items of another type")
    return {**schema, part: _evolve(draw, schema[part], evolved)}


def _evolve_record(draw: st.DrawFn, schema: Any, evolved: Evolved) -> Any:
    fields = []
    for field in schema["fields"]:
        match draw(st.sampled_from(["keep", "keep", "keep", "drop", "rename"])):
            case "keep":
                fields.append({**field, "type": _evolve(draw, field["type"], evolved)})
            case "rename":
                fields.append({**field, "name": f"other_{field['name']}", "aliases": [field["name"]]})
                evolved.beyond.add("aliases")
    for at in range(draw(st.integers(0, 2))):
        fields.append(_new_field(draw, f"new{at}", evolved))
    changed = {**schema, "fields": draw(st.permutations(fields))}
    return _renamed(draw, changed, evolved) if draw(st.integers(0, 9)) == 0 else changed


def _new_field(draw: st.DrawFn, name: str, evolved: Evolved) -> Any:
    kind, default = draw(st.sampled_from([*NEW_FIELDS, *ONLY_OURS]))
    if (kind, default) in ONLY_OURS:
        evolved.beyond.add("a default")
    if isinstance(kind, dict) and kind["type"] in ("enum", "fixed", "record"):
        evolved.names += 1
        kind = {**kind, "name": f"New{evolved.names}"}
    field = {"name": name, "type": kind}
    return {**field, "default": default} if draw(st.integers(0, 5)) else field
