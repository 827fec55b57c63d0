"""The responses that decode and encode values with a topic's schema."""

from __future__ import annotations

from typing import Annotated, Any, NotRequired, TypedDict

from ayder.http.api.fields import Ok


class DecodedValue(TypedDict, total=False):
    json: Annotated[str, "The decoded value, as JSON text"]
    branches: Annotated[Any, "The branches of its Avro unions, as in an export with metadata"]
    error: Annotated[str, "Why the value cannot be decoded"]


class DecodedValues(Ok):
    values: list[DecodedValue]


class EncodedValues(Ok):
    values_b64: Annotated[list[str], "The values to produce, in Base64"]
    warnings: NotRequired[Annotated[list[str], "Parts of the values that may not be stored as they were meant"]]


class EncodedValue(Ok):
    value_b64: Annotated[str, "The value to produce, in Base64"]
    warnings: NotRequired[Annotated[list[str], "Parts of the value that may not be stored as they were meant"]]
