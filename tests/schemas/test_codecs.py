"""Codec plug-ins: lookup by name, construction from ``decode``, and error reporting."""

from __future__ import annotations

from importlib.metadata import EntryPoint
from typing import Any

import pytest

from ayder.schemas.codecs import build_codec
from ayder.schemas.decoding import Decode
from ayder.schemas.errors import SchemaRefused, SpecRefused, Undecodable


class Csv:
    def __init__(self, decode: Decode) -> None:
        if decode.schema_text is None:
            raise SchemaRefused("the names of the columns are needed", "schema_text")
        self._names = decode.schema_text.split(",")

    def decode(self, value: bytes, /) -> object:
        columns = value.decode().split(",")
        if len(columns) != len(self._names):
            raise Undecodable(f"{len(columns)} columns")
        return dict(zip(self._names, columns, strict=True))


@pytest.fixture(autouse=True)
def installed(monkeypatch: pytest.MonkeyPatch) -> None:
    points = [EntryPoint("csv", f"{__name__}:Csv", "ayder.codecs")]

    def entry_points(*, group: str, name: str | None = None) -> list[Any]:
        return [point for point in points if point.group == group and name in (None, point.name)]

    monkeypatch.setattr("importlib.metadata.entry_points", entry_points)


async def test_a_codec_is_found_by_its_name() -> None:
    codec = await build_codec(Decode(type="csv", schema_text="a,b"), "source.decode")
    assert codec.decode(b"1,2") == {"a": "1", "b": "2"}


async def test_a_plug_in_error_is_reported_with_its_path() -> None:
    with pytest.raises(SpecRefused, match=r"source\.decode schema_text: the names"):
        await build_codec(Decode(type="csv"), "source.decode")
    with pytest.raises(SpecRefused, match="must be one of avro, csv, json, proto"):
        await build_codec(Decode(type="xml"), "source.decode")
