"""The JSON Schemas that are generated from response types."""

from __future__ import annotations

from typing import Annotated, Literal, NotRequired, Required, TypedDict

import pytest

from ayder.http.api.annotations import Named, OneOf
from ayder.http.api.fields import Offset
from ayder.http.openapi.response_types import ResponseSchemas

INTEGER = {"type": "integer", "format": "int64"}


class Base(TypedDict):
    always: bool
    sometimes: NotRequired[bool]


class Derived(Base, total=False):
    rarely: bool
    needed: Required[bool]


@pytest.mark.parametrize(
    ("kind", "schema"),
    [
        (Annotated[Offset, "Replaced"], {**INTEGER, "minimum": 0, "description": "Replaced"}),
        (Annotated[int | None, "Or null"], {**INTEGER, "type": ["integer", "null"], "description": "Or null"}),
        (Literal["b", "a"] | None, {"type": ["string", "null"], "enum": ["b", "a", None]}),
        (Annotated[str | None, OneOf(("b", "a"))], {"type": ["string", "null"], "enum": ["b", "a", None]}),
        (Literal[True], {"type": "boolean", "const": True}),
        (dict[str, object], {"type": "object", "additionalProperties": True}),
        (tuple[int, ...] | str, {"anyOf": [{"type": "array", "items": INTEGER}, {"type": "string"}]}),
    ],
)
def test_the_schema_of_a_field(kind, schema):
    assert ResponseSchemas().of_response(kind) == schema


def test_inherited_fields_stay_required_or_optional():
    schemas = ResponseSchemas()
    assert schemas.of_response(Derived) == {"$ref": "#/components/schemas/Derived"}
    assert list(schemas.components["Derived"]["properties"]) == ["always", "needed", "sometimes", "rarely"]
    assert schemas.components["Derived"]["required"] == ["always", "needed"]


def test_only_a_named_nested_type_becomes_a_component():
    schemas = ResponseSchemas()
    schemas.of_response(list[Base] | Annotated[Derived, Named("Item")])
    assert list(schemas.components) == ["Item"]


def test_two_types_cannot_share_a_name():
    schemas = ResponseSchemas()
    schemas.of_response(Base)
    with pytest.raises(TypeError, match="named Base"):
        schemas.of_response(Annotated[Derived, Named("Base")])
