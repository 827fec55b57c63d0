"""Schema texts as people and programs send them: saved by editors and shells, encoded once too often."""

from __future__ import annotations

import json

import msgspec
import pytest

from ayder.schemas.errors import SchemaRefused
from ayder.schemas.versions.schema_text import plain_schema_text
from tests.schemas.orders import PROTO, V1, put
from tests.support.in_process import running

PRETTY = json.dumps(json.loads(V1), indent=2)
LINES = PROTO.replace("; ", ";\n")


@pytest.mark.parametrize(
    ("kind", "text"), [("avro", V1), ("avro", PRETTY), ("proto", PROTO), ("proto", LINES), ("avro", '"int"')]
)
def test_a_schema_may_be_encoded_as_json_more_than_once(kind: str, text: str) -> None:
    assert plain_schema_text(text, kind) is text
    for form in (json.dumps(text), json.dumps(json.dumps(text)), "\n" + json.dumps(text) + "\n", "\ufeff" + text):
        assert plain_schema_text(form, kind) == text
    if text != '"int"':
        assert plain_schema_text(json.dumps(text)[1:-1], kind) == text, "without the quotes around it"


@pytest.mark.parametrize(
    "text", ["string", '"string"', '"a.Name"', '["null","string"]', "{", "", '"', '{"type":"string","doc":"\\\\"}']
)
def test_other_texts_are_unchanged(text: str) -> None:
    assert plain_schema_text(text, "avro") == text


@pytest.mark.parametrize(
    ("data", "read_as", "expected"),
    [
        ('{\n "doc": "Gr\u00fc\u00dfe"}'.encode("latin-1"), "utf-8", "line 2, character 12 was lost"),
        (V1.encode("utf-16"), "latin-1", "UTF-16"),
        (V1.encode("utf-16-le"), "utf-8", "UTF-16"),
        (V1.encode("utf-8-sig"), "latin-1", "read as Latin-1"),
        (b'{"a":' * 901 + b"1" + b"}" * 901, "ascii", "nests deeper than 900 levels"),
    ],
)
def test_corrupted_text_is_rejected_with_the_cause(data: bytes, read_as: str, expected: str) -> None:
    with pytest.raises(SchemaRefused, match=expected):
        plain_schema_text(data.decode(read_as, "replace"), "avro")


@pytest.mark.parametrize(("kind", "text"), [("avro", V1), ("proto", PROTO)], ids=["avro", "proto"])
def test_long_leading_white_space_does_not_hang(kind: str, text: str) -> None:
    """A pattern that tries every way to split the white space would need over half an hour."""
    padded = " \n" * 125_000 + text
    assert plain_schema_text(padded, kind) is padded


NOTED = V1.replace('"fields"', '"doc":"Gr\u00fc\u00dfe","fields"')


@pytest.mark.sampled
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("text", [NOTED, NOTED.replace(",", ",\r\n")], ids=["one-line", "crlf"])
async def test_a_body_may_be_a_file_that_a_shell_saved(encoding: str, text: str) -> None:
    async with running() as client:
        body = json.dumps({"type": "avro", "schema": text}, ensure_ascii=False, indent=2).replace("\n", "\r\n").encode(encoding)
        assert (await client.call("PUT", "/schemas/order", body, ok=200)).json()["created"] is True
        assert (await client.get("/schemas/order"))["schema"] == text
        assert (await client.call("POST", "/schemas/order/check", body, ok=200)).json()["version"] == 1
        await client.produce("t", b'{"id":1,"item":"x"}')
        decode = {"type": "avro", "encoding": "json", "schema_text": text}
        query = {"source": {"topic": "t", "partition": 0, "decode": decode}, "transform": {"emit_rows": 1}}
        asked = json.dumps(query, ensure_ascii=False).encode(encoding)
        assert (await client.call("POST", "/broker/query", asked, ok=200)).json()["rows"] == [{"id": 1, "item": "x"}]


async def test_latin_1_is_rejected_with_the_position() -> None:
    async with running() as client:
        body = json.dumps({"type": "avro", "schema": NOTED}, ensure_ascii=False, indent=2).encode("latin-1")
        error = (await client.call("PUT", "/schemas/order", body, ok=400)).json()
        assert error["error"] == "invalid_json" and "(0xfc) is not UTF-8" in error["message"]


@pytest.mark.parametrize(("kind", "text"), [("avro", V1), ("proto", PROTO)])
async def test_the_registry_stores_the_normalised_text(kind: str, text: str) -> None:
    async with running() as client:
        assert (await put(client, "s", json.dumps(text), kind=kind))["version"] == 1
        assert (await client.get("/schemas/s"))["schema"] == text
        for form in ("\ufeff" + text, text.replace(" ", "\r\n") + "\r\n"):
            assert (await put(client, "s", form, kind=kind))["created"] is False
        refused = await put(client, "s", text.encode("utf-16-le").decode("utf-8"), kind=kind, ok=422)
        assert "UTF-16" in refused["reason"]
        assert msgspec.json.encode(refused)
