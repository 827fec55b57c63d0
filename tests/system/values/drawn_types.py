"""Draws Avro and Protobuf schemas, their values, every spelling of those, and the classes that read them.

A drawn value is made of Python's own types, with a dict for a record and a ``Tagged`` for a union. It is the truth, with
which Apache's library and Protobuf's parser must agree. A schema has two versions, because some fields are renamed.
"""

import base64
import dataclasses
import datetime
import enum
import functools
import itertools
import operator
import uuid
from collections.abc import Callable
from decimal import Decimal
from typing import Any

import attrs
import msgspec
import pydantic

from tests.schemas.official_avro import Tagged, single

STYLES = ("dataclass", "attrs", "pydantic")
EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_numbers = itertools.count()


@dataclasses.dataclass
class Speaker:
    """Chooses among the spellings of a value."""

    random: Any
    is_old: bool = False
    """Whether it writes the first version."""
    is_avro_json: bool = False
    is_canonical: bool = False
    """Whether it takes the spelling that Protobuf's libraries write, and names each branch."""
    is_doubtful: bool = False
    """Set once it has left a branch unnamed, or written null for 0, false or a symbol, for which a write may be refused."""

    def choose(self, *spellings):
        return spellings[0] if self.is_canonical else self.random.choice(spellings)


@dataclasses.dataclass
class Scalar:
    definition: Any
    python: type
    values: list
    spellings: Callable = lambda value: [value]
    wrong: tuple = ()
    """JSON that no write may accept, although a library does."""
    avro_json: Callable | None = None
    zero: Any = None
    is_number: bool = False

    @property
    def name(self):
        return self.definition if isinstance(self.definition, str) else self.definition.get("name", self.definition["type"])

    def define(self, is_old):
        return self.definition

    def draw(self, random):
        return random.choice(self.values)

    def spell(self, value, speaker):
        if speaker.is_avro_json:
            return self.avro_json(value) if self.avro_json else self.spellings(value)[0]
        return speaker.choose(*self.spellings(value))

    def annotation(self, style):
        return self.python

    def instance(self, value, style):
        return value

    def for_library(self, value):
        return str(value) if isinstance(value, uuid.UUID) else value


class Enum(Scalar):
    def __init__(self, is_protobuf):
        name = f"Colour{next(_numbers)}"
        symbols = [f"{name}_{symbol}" if is_protobuf else symbol for symbol in ("RED", "GREEN", "BLUE")]
        python = enum.Enum(name, dict(zip(symbols, symbols, strict=True)))
        super().__init__({"type": "enum", "name": name, "symbols": symbols}, python, symbols, zero=symbols[0])
        if is_protobuf:
            self.spellings = lambda symbol: [symbol, symbols.index(symbol)]
            self.wrong = (1.5, True)

    def instance(self, value, style):
        return self.python(value)


@dataclasses.dataclass
class Collection:
    name: str
    """``array`` or ``map``."""
    item: Any
    is_number = False
    wrong = ()

    @property
    def zero(self):
        return [] if self.name == "array" else {}

    def define(self, is_old):
        return {"type": self.name, "items" if self.name == "array" else "values": self.item.define(is_old)}

    def draw(self, random):
        items = [self.item.draw(random) for _ in range(random.randrange(3))]
        return items if self.name == "array" else dict(zip(("one_key", "twoKey"), items, strict=False))

    def _each(self, function, value):
        return list(map(function, value)) if self.name == "array" else {key: function(item) for key, item in value.items()}

    def spell(self, value, speaker):
        return self._each(lambda item: self.item.spell(item, speaker), value)

    def annotation(self, style):
        return list[self.item.annotation(style)] if self.name == "array" else dict[str, self.item.annotation(style)]

    def instance(self, value, style):
        return self._each(lambda item: self.item.instance(item, style), value)

    def for_library(self, value):
        return self._each(self.item.for_library, value)


@dataclasses.dataclass
class Union:
    branches: list
    wrong = ()

    def define(self, is_old):
        return [branch.define(is_old) for branch in self.branches]

    def draw(self, random):
        index = random.randrange(len(self.branches))
        return Tagged(index, self.branches[index].draw(random))

    def spell(self, value, speaker):
        branch = self.branches[value.branch]
        inner = branch.spell(value.value, speaker)
        if inner is None or not (speaker.is_avro_json or speaker.choose(True, True, False)):
            speaker.is_doubtful |= inner is not None and self.has_choice
            return inner
        speaker.is_doubtful |= any(other.name == "map" for other in self.branches)  # it may be such a map too
        return {branch.name: inner}

    @property
    def has_choice(self):
        return sum(branch.name != "null" for branch in self.branches) > 1

    def annotation(self, style):
        return functools.reduce(operator.or_, (branch.annotation(style) for branch in self.branches))

    def instance(self, value, style):
        return self.branches[value.branch].instance(value.value, style)

    def for_library(self, value):
        return Tagged(value.branch, self.branches[value.branch].for_library(value.value))


@dataclasses.dataclass
class Field:
    name: str
    type: Any
    old_name: str
    default: Any = None
    """A tuple with the value that the field has if it is left out."""
    is_optional: bool = False
    """Whether it is a Protobuf field that can be unset."""
    is_protobuf: bool = False

    def names(self, is_old):
        json_name = self.old_name.replace("_no", "No")
        if not self.is_protobuf:
            return [self.old_name if is_old else self.name]
        return [json_name, self.old_name if is_old else self.name]


@dataclasses.dataclass
class Record:
    fields: list
    name: str = dataclasses.field(default_factory=lambda: f"Part{next(_numbers)}")
    classes: dict = dataclasses.field(default_factory=dict)
    is_number = False
    wrong = ()

    def define(self, is_old):
        fields = []
        for field in self.fields:
            fields.append({"name": field.names(is_old)[0], "type": field.type.define(is_old)})
            if field.name != field.old_name and not is_old:
                fields[-1]["aliases"] = [field.old_name]
            if field.default:
                is_null = isinstance(field.type, Union)
                fields[-1]["default"] = None if is_null else field.type.spell(*field.default, Speaker(None, is_old, True))
        return {"type": "record", "name": self.name, "fields": fields}

    def draw(self, random):
        return {
            field.name: field.default[0] if field.default and random.random() < 0.4 else field.type.draw(random)
            for field in self.fields
        }

    def spell(self, value, speaker):
        spelled = {}
        for field in self.fields:
            name = speaker.choose(*field.names(speaker.is_old))
            item = value[field.name]
            way = speaker.choose("given", "omitted", "null") if field.default == (item,) else "given"
            if item is None or (way == "null" and field.is_protobuf):
                if way != "omitted":
                    spelled[name] = None
                    speaker.is_doubtful |= isinstance(item, int | float) or isinstance(field.type, Enum)
            elif way != "omitted" or speaker.is_avro_json:
                spelled[name] = field.type.spell(item, speaker)
        return spelled

    def annotation(self, style):
        """Each field that may be left out has a default that no value has, so that reading it is noticed."""
        if style not in self.classes:
            fields = {}
            for field in self.fields:
                kind = field.type.annotation(style)
                fields[field.name] = kind | None if field.is_optional else kind, "class default" if field.default else ...
            self.classes[style] = _make_class(style, self.name, fields)
        return self.classes[style]

    def instance(self, value, style):
        items = {
            field.name: None if value[field.name] is None else field.type.instance(value[field.name], style)
            for field in self.fields
        }
        kind = self.annotation(style)
        return kind.model_construct(**items) if style == "pydantic" else kind(**items)

    def for_library(self, value):
        return {field.name: field.type.for_library(value[field.name]) for field in self.fields}


def _make_class(style, name, fields):
    if style == "pydantic":
        return pydantic.create_model(name, **fields)
    if style == "attrs":
        members = {
            name: attrs.field(type=kind, default=attrs.NOTHING if default is ... else default)
            for name, (kind, default) in fields.items()
        }
        kind = attrs.make_class(name, members, kw_only=True)
        kind.__annotations__ = {name: annotation for name, (annotation, _) in fields.items()}
        return kind
    members = [(name, kind) if default is ... else (name, kind, default) for name, (kind, default) in fields.items()]
    return dataclasses.make_dataclass(name, members, kw_only=True)


# -- scalars ----------------------------------------------------------------------------------------------------------
_BYTES = [b"", b"test", b"\xfb\xff\x00", b"\xfb"]
_TEXTS = ["", "RED", "test", "12.50", "привет", "2026-03-01", "NaN"]
_NOT_BASE64 = ("привет", "Hello, world", '{"n":1}')
_INTEGERS = [0, 3, -(2**31)]
_LONGS = [0, 3, 2**53 + 1, -(2**63)]
_DOUBLES = [0.0, 2.0, 0.1, 1 / 3, float("-inf")]
_FLOATS = [0.0, 2.0, 0.1, 0.12345679, float("inf")]
_INSTANTS = [EPOCH + datetime.timedelta(milliseconds=count) for count in (0, 5, -1500, 1772359200123)]


def _base64(value):
    return [base64.b64encode(value).decode(), base64.urlsafe_b64encode(value).decode()]


def _latin1(value):
    return value.decode("latin-1")


def _float_spellings(value):
    if abs(value) == float("inf"):
        return ["Infinity" if value > 0 else "-Infinity"]
    return [value, msgspec.Raw(f"{value:.17e}"), *([int(value)] if value.is_integer() else [])]


def _single_spellings(value):
    return [*_float_spellings(value), *_float_spellings(single(value))]


def _instant_spellings(value):
    elsewhere = value.astimezone(datetime.timezone(datetime.timedelta(hours=5, minutes=30)))
    return [value.isoformat().replace("+00:00", "Z"), elsewhere.isoformat(timespec="microseconds")]


def _in_units(unit):
    def count(value):
        since = (
            value - EPOCH
            if isinstance(value, datetime.datetime)
            else datetime.datetime.combine(EPOCH, value, EPOCH.tzinfo) - EPOCH
        )
        return since // datetime.timedelta(**{{"millis": "milliseconds", "micros": "microseconds"}[unit]: 1})

    return count


def _avro_scalars():
    def logical(base, name, /, **more):
        return {"type": base, "logicalType": name, **more}

    def unscaled(size):
        return lambda value: _latin1(int(value.scaleb(2)).to_bytes(size, "big", signed=True))

    def days(value):
        return (value - EPOCH.date()).days

    amounts = [Decimal(text) for text in ("0.00", "0.49", "12.50", "-1200.00", "123456789012345678.91")]
    money = {"precision": 20, "scale": 2}
    fixed = {"name": f"Money{next(_numbers)}", "size": 9}
    dates = [datetime.date(2026, 3, 1), datetime.date(1969, 12, 31)]
    clocks = [datetime.time(0), datetime.time(10, 0, 0, 5000)]
    yield Scalar("boolean", bool, [False, True])
    yield Scalar("int", int, _INTEGERS, is_number=True)
    yield Scalar("long", int, _LONGS, is_number=True)
    yield Scalar("float", float, _FLOATS, _single_spellings, (1e39,), is_number=True)
    yield Scalar("double", float, _DOUBLES, _float_spellings, is_number=True)
    yield Scalar("string", str, _TEXTS)
    yield Scalar("bytes", bytes, _BYTES, _base64, _NOT_BASE64, _latin1)
    yield Scalar({"type": "fixed", "name": f"Three{next(_numbers)}", "size": 3}, bytes, [b"\xfb\xff\x00"], _base64, (), _latin1)
    identifiers = [uuid.UUID(int=0xFE << 100)]
    yield Scalar(logical("string", "uuid"), uuid.UUID, identifiers, lambda value: [str(value)], ("", "order-17"))
    for definition in (logical("bytes", "decimal", **money), logical("fixed", "decimal", **money, **fixed)):
        yield Scalar(
            definition, Decimal, amounts, lambda value: [str(value), value, f"{value:e}"], (), unscaled(9), is_number=True
        )
    yield Scalar(logical("int", "date"), datetime.date, dates, lambda value: [value.isoformat(), days(value)], (), days)
    for base, unit in (("int", "millis"), ("long", "micros")):
        count = _in_units(unit)
        yield Scalar(
            logical(base, f"time-{unit}"),
            datetime.time,
            clocks,
            lambda value, count=count: [value.isoformat(), count(value)],
            (),
            count,
        )
        spell = lambda value, count=count: [*_instant_spellings(value), count(value)]  # noqa: E731
        yield Scalar(logical("long", f"timestamp-{unit}"), datetime.datetime, _INSTANTS, spell, (), count)
    yield Enum(is_protobuf=False)


def _protobuf_scalars():
    def integers(value):
        return [str(value), value, msgspec.Raw(f"{value}.0"), f"{value}e0"]

    def quoted_too(spellings):
        return lambda value: [*spellings(value), *map(str, spellings(value)[:1])]

    def unpadded_too(value):
        return [*_base64(value), _base64(value)[1].rstrip("=")]

    yield Scalar("bool", bool, [False, True], zero=False)
    yield Scalar("sint32", int, _INTEGERS, integers, ("1_000", "٣"), zero=0)
    yield Scalar("int64", int, _LONGS, integers, zero=0)
    yield Scalar("float", float, _FLOATS, quoted_too(_single_spellings), (True, "1e39"), zero=0.0)
    yield Scalar("double", float, _DOUBLES, quoted_too(_float_spellings), (True, "inf"), zero=0.0)
    yield Scalar("string", str, _TEXTS, zero="")
    yield Scalar("bytes", bytes, _BYTES, unpadded_too, (*_NOT_BASE64, "hi"), zero=b"")
    yield Scalar("google.protobuf.Int64Value", int, _LONGS, integers)
    yield Scalar("google.protobuf.BytesValue", bytes, _BYTES, unpadded_too, _NOT_BASE64)
    yield Scalar("google.protobuf.Timestamp", datetime.datetime, _INSTANTS, _instant_spellings, ("2026-03-01T10:00:00.1e1Z",))
    yield Enum(is_protobuf=True)


# -- schemas ----------------------------------------------------------------------------------------------------------
def _field(random, number, kind, **more):
    name = f"field_no{number}"
    return Field(f"renamed_{number}" if random.random() < 0.3 else name, kind, name, **more)


def _avro_type(random, depth):
    shape = random.choice(["scalar"] * 4 + (["array", "map", "record", "optional", "union", "twins"] if depth else []))
    if shape == "scalar":
        return random.choice(list(_avro_scalars()))
    if shape in ("array", "map"):
        return Collection(shape, _avro_type(random, depth - 1))
    if shape == "record":
        return avro_record(random, random.randint(1, 3), depth - 1)

    null = Scalar("null", type(None), [None])
    if shape == "twins":
        return Union([Record([_field(random, 1, Scalar("long", int, _LONGS))]) for _ in range(2)])
    branches = []
    for kind in (_avro_type(random, depth - 1) for _ in range(1 if shape == "optional" else 4)):
        # Which of several numeric branches takes a number is left open, and a class cannot tell two of one type apart.
        if not isinstance(kind, Union) and not any(_are_alike(kind, other) for other in branches):
            branches.append(kind)
    return Union([null, *branches] if shape == "optional" or random.random() < 0.5 or not branches else branches)


def _are_alike(first, second):
    return first.name == second.name or (first.is_number and second.is_number)


def avro_record(random, count, depth):
    fields = [_field(random, number, _avro_type(random, depth)) for number in range(count)]
    for field in fields:
        if isinstance(field.type, Union) and field.type.branches[0].name == "null":
            field.default = (Tagged(0, None),)
        elif isinstance(field.type, Scalar) and random.random() < 0.5:
            field.default = (field.type.values[-1] if field.type.python is not float else 2.0,)
    return Record(fields)


def protobuf_record(random, count, depth):
    fields = []
    for number in range(count):
        is_message = depth and random.random() < 0.25
        kind = (
            protobuf_record(random, random.randint(1, 3), depth - 1) if is_message else random.choice(list(_protobuf_scalars()))
        )
        shape = random.choice(["plain", "plain", "optional", "array", "map"])
        if shape in ("array", "map"):
            kind = Collection(shape, kind)
        is_optional = shape == "optional" or getattr(kind, "zero", None) is None
        default = None if is_optional else kind.zero
        fields.append(_field(random, number, kind, default=(default,), is_optional=is_optional, is_protobuf=True))
    return Record(fields)


def protobuf_text(record, is_old):
    imports = "".join(f'import "google/protobuf/{name}.proto"; ' for name in ("timestamp", "wrappers"))
    return f'syntax = "proto3"; {imports}{_message(record, is_old)}'


def _message(record, is_old):
    parts = []
    for number, field in enumerate(record.fields, 1):
        kind = field.type.item if isinstance(field.type, Collection) else field.type
        if isinstance(kind, Record):
            parts.append(_message(kind, is_old))
        if isinstance(kind, Enum):
            parts.append(f"enum {kind.name} {{ {' '.join(f'{name} = {at};' for at, name in enumerate(kind.values))} }}")
        form = {"array": "repeated {}", "map": "map<string, {}>"}.get(
            field.type.name, "optional {}" if field.is_optional else "{}"
        )
        json_name, name = field.names(is_old)
        parts.append(f'{form.format(kind.name)} {name} = {number} [json_name = "{json_name}"];')
    return f"message {record.name} {{ {' '.join(parts)} }}"
