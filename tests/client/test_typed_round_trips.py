"""A typed value is read back equal, or sending it raises. The property test generates both the classes and their values."""

import dataclasses
import enum
import uuid
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, TypeVar

import attrs
import pydantic
import pytest
from hypothesis import given, reject
from hypothesis import strategies as st
from pydantic.alias_generators import to_camel

from ayder.client import Record, typed_values
from ayder.client.records import as_bytes
from tests.support.drawn import drawn


def read_back(value, into=None):
    return Record("t", 0, 0, 0, b"", as_bytes(value)).json(into or type(value))


class Size(enum.Enum):
    SMALL, LARGE = 1, 2


class Mail(pydantic.BaseModel):
    kind: Literal["mail"] = "mail"


class Text(pydantic.BaseModel):
    kind: Literal["text"] = "text"


@dataclasses.dataclass
class Point:
    x: int


@attrs.define
class Pixel:
    x: int
    _colour: str = "red"


def as_dataclass(kind):
    return dataclasses.make_dataclass("Generated", [("the_field", kind)])


def as_attrs(kind):
    return attrs.make_class("Generated", {"the_field": attrs.field(type=kind)})


def as_model(kind, **config):
    return pydantic.create_model("Generated", the_field=(kind, ...), __config__=pydantic.ConfigDict(**config))


def as_aliased_model(kind):
    return as_model(kind, alias_generator=pydantic.AliasGenerator(serialization_alias=to_camel))


def instances(make_class, kind, values):
    made = make_class(kind)
    return made, values.map(lambda value: made(the_field=value))


def nested(children, makers):
    """Return a strategy for larger types. Each type is paired with a strategy for its values."""
    return st.one_of(
        children.map(lambda one: (list[one[0]], st.lists(one[1], max_size=2))),
        children.map(lambda one: (tuple[one[0], int], st.tuples(one[1], st.integers()))),
        children.map(lambda one: (dict[uuid.UUID, one[0]], st.dictionaries(st.uuids(), one[1], max_size=2))),
        children.map(lambda one: (one[0] | None, one[1] | st.none())),
        in_class(children, makers),
    )


def in_class(children, makers):
    return st.builds(lambda make_class, one: instances(make_class, *one), st.sampled_from(makers), children)


SCALARS = [(kind, st.from_type(kind)) for kind in (int, bool, str, date, datetime, time, uuid.UUID, Size, set[int])]
SCALARS += [
    (float, st.floats(allow_nan=False, allow_infinity=False)),
    (Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    (timedelta, st.timedeltas(timedelta(days=-999), timedelta(days=999))),
    (Mail | Text, st.sampled_from([Mail(), Text()])),
]
NOT_IN_MODELS = [(bytes, st.binary()), (Point | Pixel | Mail | int, st.sampled_from([Point(1), Pixel(1), Mail(), 1]))]
LOSSY = [
    (str | date, st.dates() | st.text()),
    (float, st.floats()),
    (int, st.none() | st.text()),
    (list[int], st.tuples(st.integers())),
    (pydantic.SecretStr, st.text().map(pydantic.SecretStr)),
]


@st.composite
def values_of(draw, leaves, makers):
    types = st.recursive(st.sampled_from(leaves), lambda children: nested(children, makers), max_leaves=3)
    try:
        return draw(draw(in_class(types, makers))[1])
    except pydantic.ValidationError:  # unlike a dataclass, a model cannot be built with a value of the wrong type
        reject()


@pytest.mark.slow
@drawn(100)
@given(
    values_of(SCALARS + NOT_IN_MODELS, [as_dataclass, as_attrs]) | values_of(SCALARS, [as_model, as_aliased_model, as_dataclass])
)
def test_supported_types_are_read_back_equal(value):
    assert read_back(value) == value


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")  # for a dataclass with a wrong value inside a model
@drawn(100)
@given(values_of(LOSSY, [as_dataclass, as_model, as_aliased_model]))
def test_no_value_is_read_back_changed(value):
    try:
        sent = as_bytes(value)
    except (TypeError, ValueError):
        return
    assert Record("t", 0, 0, 0, b"", sent).json(type(value)) == value


def test_a_serialization_alias_is_kept_for_other_readers():
    assert as_bytes(as_aliased_model(int)(the_field=1)) == b'{"the_field":1,"theField":1}'


def test_an_attrs_field_needs_no_type():
    value = attrs.make_class("Untyped", ["x"])(1)
    assert read_back(value) == value


def test_the_error_names_the_field():
    with pytest.raises(ValueError, match="the_field would be read back changed"):
        as_bytes([as_dataclass(str)(date(2026, 1, 1))])


@pytest.mark.parametrize("make", [as_dataclass, as_attrs, as_model])
@pytest.mark.parametrize("annotation", [Any, dict, dict[str, Any], dict[str, object] | None])
def test_a_field_that_accepts_any_value_is_plain_json_with_one_warning(make, annotation, caplog):
    typed_values._warn_once.cache_clear()
    value = make(annotation)(the_field={"day": date(2026, 1, 1)})
    assert as_bytes(value) == as_bytes(value) == b'{"the_field":{"day":"2026-01-01"}}'
    (warning,) = caplog.messages
    assert "the_field would be read back changed" in warning


def test_a_class_whose_annotations_cannot_be_resolved_is_sent_with_a_warning(caplog):
    typed_values._warn_once.cache_clear()
    assert as_bytes(as_dataclass("OnlyForTypeCheckers")(1)) == b'{"the_field":1}'
    assert "OnlyForTypeCheckers" in caplog.text


def test_classes_without_equality_and_generic_classes_can_be_sent():
    kind = TypeVar("kind")

    @dataclasses.dataclass(eq=False)
    class Plain:
        points: list[Point]

    @dataclasses.dataclass
    class Box(Generic[kind]):
        item: kind

    assert read_back(Plain([Point(1)])).points == [Point(1)]
    assert read_back(Box(Point(1)), Box[Point]) == Box(Point(1))


@pytest.mark.parametrize("value", [Mail(), Text(), Point(1), Pixel(1), None])
def test_a_union_is_read_as_the_member_that_was_sent(value):
    union = Point | Pixel | Mail | Text | None
    assert read_back(value, union) == read_back(value, Annotated[union, "note"]) == value
    assert read_back({"a": [value]}, dict[str, list[union]]) == {"a": [value]}


@pytest.mark.parametrize(
    ("value", "into"),
    [({"kind": "fax"}, Mail | Text), (b"{", Mail | Text), ({"the_field": 1}, as_dataclass(int) | as_model(int)), (1, complex)],
)
def test_a_value_that_fits_no_member_or_several_raises_value_error(value, into):
    with pytest.raises(ValueError):
        read_back(value, into)
