"""The responses of the schema registry."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal, NotRequired, TypedDict

from ayder.http.api.annotations import OneOf
from ayder.http.api.fields import (
    Administered,
    Created,
    LocalRead,
    NextAfter,
    Ok,
    Positive,
)

_Version = Annotated[Positive, "Version number within this schema name"]
_SchemaId = Annotated[Positive, "Registry-wide id of this version, as used in Confluent framing"]
_Compatibility = Literal["none", "backward", "forward", "full"]


class SchemaRegistered(Administered):
    name: str
    version: _Version
    id: _SchemaId
    created: Created
    warnings: NotRequired[list[str]]


class SchemaChecked(Ok):
    name: str
    compatible: Annotated[bool, "Whether the schema could be registered"]
    reasons: Sequence[str]
    compatibility: _Compatibility
    latest_version: int | None
    version: Annotated[int | None, "The existing version, if the schema is already registered"]
    warnings: NotRequired[list[str]]


class SchemaSummary(TypedDict):
    name: str
    version: Annotated[Positive, "Latest version"]
    id: _SchemaId
    versions: Annotated[Positive, "Number of versions"]
    compatibility: _Compatibility


class SchemaList(Ok, LocalRead):
    schemas: list[SchemaSummary]
    next_after: NextAfter


class Schema(Ok, LocalRead):
    name: str
    version: _Version
    id: _SchemaId
    type: Annotated[str, OneOf(("avro", "proto"))]
    schema: Annotated[str, "The schema text, as registered"]
    message: Annotated[str | None, "Protobuf only: the message type"]
    compatibility: _Compatibility
    schemaType: Annotated[Literal["AVRO", "PROTOBUF"], "`type` for Confluent's clients"]  # noqa: N815


class ListedVersion(TypedDict):
    version: _Version
    id: _SchemaId


class SchemaVersions(Ok, LocalRead):
    name: str
    compatibility: _Compatibility
    versions: list[ListedVersion]


class SchemaDeleted(Administered):
    name: str
    deleted: bool
    versions: Sequence[_Version]
    warnings: NotRequired[list[str]]
