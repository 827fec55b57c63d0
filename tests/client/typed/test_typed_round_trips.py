"""A typed value is read back equal, or sending it logs a warning. The property tests generate the classes and their values."""

import dataclasses
import enum
import itertools
import uuid
from collections import OrderedDict, defaultdict, deque
from collections.abc import Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from unittest import mock
from zoneinfo import ZoneInfo

import attrs
import pydantic
import pytest
from hypothesis import given, reject
from hypothesis import strategies as st
from pydantic.alias_generators import to_camel

from ayder.client import Record
from ayder.client.records import as_bytes
from ayder.client.typed import checks as typed_checks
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
    (int, st.none() | st.text()),
    (list[int], st.tuples(st.integers())),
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
def test_no_value_is_read_back_changed_without_a_warning(value):
    with mock.patch.object(typed_checks.logger, "warning") as warning:
        sent = as_bytes(value)
    if "read back" not in str(warning.call_args_list):
        assert read_back(sent, type(value)) == value


def model_of(config=None, **fields):
    return pydantic.create_model("Generated", __config__=config, **fields)


def stored_as(alias, **options):
    return int, pydantic.Field(0, serialization_alias=alias, **options)


@pytest.mark.parametrize("extra", ["ignore", "forbid", "allow"])
def test_a_field_is_stored_under_its_alias_and_read_from_either_name_or_both(extra, caplog):
    model = model_of({"extra": extra}, user_id=stored_as("userId"))
    value = model(user_id=1)
    assert as_bytes(value) == as_bytes(value) == b'{"userId":1}'
    assert not caplog.messages
    for stored in ({"userId": 1}, {"user_id": 1}, {"user_id": 1, "userId": 1}):
        assert read_back(stored, model) == value


@pytest.mark.parametrize(
    "field",
    [pydantic.Field(alias="b"), pydantic.Field(serialization_alias="b", validation_alias=pydantic.AliasChoices("a", "b"))],
)
def test_a_field_is_stored_under_an_alias_that_it_is_also_read_from(field, caplog):
    assert as_bytes(model_of(a=(int, field))(b=1)) == b'{"b":1}'
    assert not caplog.messages


@pytest.mark.parametrize(
    ("fields", "given"),
    [
        ({"id": stored_as("legacyId"), "uuid": stored_as("id")}, {"id": 1, "uuid": 2}),
        ({"id": stored_as("legacyId"), "uuid": stored_as("id")}, {"id": 1}),
        ({"a": stored_as("out", validation_alias="in")}, {"in": 1}),
        ({"a": stored_as("b")}, {"a": 1, "b": 2}),
        ({"a": stored_as(None, validation_alias="in")}, {"a": 1, "other": 2}),
        ({"a": stored_as(None, validation_alias=pydantic.AliasPath("a", "ids", 1))}, {"a": {"ids": [1, 2]}}),
    ],
)
def test_a_model_reads_its_own_records_and_reads_others_as_pydantic_does(fields, given):
    model = model_of(**fields)
    assert read_back(model(**given)) == model(**given)
    assert read_back(given, model) == model(**given)


@pydantic.dataclasses.dataclass
class AliasedDataclass:
    the_field: int = pydantic.Field(0, serialization_alias="theField")


@pytest.mark.sampled
@pytest.mark.parametrize("inner", [model_of(the_field=stored_as("theField")), AliasedDataclass])
@pytest.mark.parametrize("make", [as_dataclass, as_attrs, as_aliased_model])
def test_aliases_are_read_at_any_depth(make, inner):
    item = inner(the_field=1)
    cases = {list[inner]: [item], Mapping[str, inner | None]: {"a": item}, tuple[int, inner]: (1, item), Mail | inner: item}
    if make is as_aliased_model:
        cases |= {Sequence[inner]: [item], deque[inner]: [item], NamedTuple("Pair", [("a", inner)]): [item]}
        cases |= {OrderedDict[str, inner]: {"a": item}, defaultdict[str, list[inner]]: {"a": [item]}}
    for kind, content in cases.items():
        value = make(kind)(the_field=content)
        assert read_back(value) == value


class Sum(pydantic.BaseModel):
    kind: Literal["sum"] = pydantic.Field("sum", serialization_alias="@type")
    term: "Sum | Product | None" = pydantic.Field(None, serialization_alias="of")


class Product(pydantic.BaseModel):
    kind: Literal["product"] = pydantic.Field("product", serialization_alias="@type")
    factor: Annotated["Sum | Product", pydantic.Field(discriminator="kind", serialization_alias="of")]


def test_aliases_are_read_in_a_recursive_union():
    value = Sum()
    for _ in range(15):
        value = Sum(term=Product(factor=value))
    assert read_back(value) == value


def test_an_invalid_value_under_an_alias_is_not_replaced_with_the_default():
    with pytest.raises(ValueError, match="valid integer"):
        read_back({"b": "many"}, model_of(a=stored_as("b")))


@pytest.mark.parametrize("extra", ["ignore", "forbid"])
def test_a_validator_may_rename_a_field_itself(extra):
    class User(pydantic.BaseModel, extra=extra):
        user_id: int = pydantic.Field(serialization_alias="userId")

        @pydantic.model_validator(mode="before")
        @classmethod
        def rename(cls, fields):
            return {"user_id": fields["userId"]}

    assert read_back({"userId": 1}, User).user_id == 1


@pytest.mark.parametrize("make", [as_dataclass, as_attrs, as_model])
@pytest.mark.parametrize("secret", [pydantic.SecretStr("a"), pydantic.SecretBytes(b"a")])
def test_a_masked_secret_is_never_sent(make, secret):
    kind = make(list[type(secret)])
    as_bytes(kind(the_field=()))  # a warning for the class must not end the check
    for value in (kind(the_field=[secret]), {"in": as_dataclass(kind)(kind(the_field=[secret]))}):
        with pytest.raises(ValueError, match="the_field would be masked"):
            as_bytes(value)


@pytest.mark.parametrize(
    ("option", "sent"),
    [(pydantic.Field(exclude=True), {}), (pydantic.PlainSerializer(lambda secret: secret.get_secret_value()), {"token": "a"})],
)
def test_a_secret_may_be_excluded_or_revealed(option, sent):
    model = model_of(token=(Annotated[pydantic.SecretStr, option], ...), rule=(str, "*" * 10))
    assert read_back(model(token="a"), dict) == sent | {"rule": "*" * 10}


@pytest.mark.parametrize("make", [as_dataclass, as_attrs, as_model])
@pytest.mark.parametrize("local", [datetime(2026, 10, 25, 2, 30, fold=1), datetime(2026, 3, 29, 2, 30)])
def test_a_time_during_a_clock_change_gets_no_warning(make, local, caplog):
    at = local.replace(tzinfo=ZoneInfo("Europe/Berlin"))
    assert read_back(make(datetime)(the_field=at), dict) == {"the_field": at.isoformat()}
    assert not caplog.messages


def test_the_check_uses_up_no_serial_number():
    numbers = itertools.count(1)

    @dataclasses.dataclass
    class Invoice:
        number: int = dataclasses.field(init=False)

        def __post_init__(self):
            self.number = next(numbers)

    assert [as_bytes(Invoice()) for _ in range(2)] == [b'{"number":1}', b'{"number":2}']


def test_a_warning_does_not_quote_the_record(caplog):
    as_bytes(model_of(name=(str, ...), password=(str, pydantic.Field(exclude=True)))(name="Ada", password="b"))
    assert "password" in caplog.text
    assert "Ada" not in caplog.text


def test_an_attrs_field_needs_no_type():
    value = attrs.make_class("Untyped", ["x"])(1)
    assert read_back(value) == value


def test_each_class_gets_one_warning_that_names_the_field(caplog):
    for kind in (as_dataclass(str), as_dataclass(str)):
        sent = as_bytes([kind(date(2026, 1, 1)), kind(None), kind(1)])
        assert sent == b'[{"the_field":"2026-01-01"},{"the_field":null},{"the_field":1}]'
    assert caplog.messages == ["Generated is sent as plain JSON, although the_field would be read back changed"] * 2


@pytest.mark.sampled
@pytest.mark.parametrize("make", [as_dataclass, as_attrs, as_model])
@pytest.mark.parametrize("annotation", [Any, dict, dict[str, Any], dict[str, object] | None])
def test_a_field_that_accepts_any_value_is_plain_json_with_one_warning(make, annotation, caplog):
    value = make(annotation)(the_field={"day": date(2026, 1, 1)})
    assert as_bytes(value) == as_bytes(value) == b'{"the_field":{"day":"2026-01-01"}}'
    (warning,) = caplog.messages
    assert "the_field would be read back changed" in warning


def test_a_class_whose_annotations_cannot_be_resolved_is_sent_with_a_warning(caplog):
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
