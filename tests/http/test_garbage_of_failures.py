"""A request that fails, or a value that cannot be decoded, is freed at once instead of staying in a reference cycle."""

import json
import re

import pytest

from ayder.http import routes
from ayder.http.messages import Request
from tests.support.garbage import LARGE_BYTES, no_large_garbage
from tests.support.in_process import running

pytestmark = pytest.mark.slow

HEADERS = {b"host": b"127.0.0.1:1109", b"authorization": b"Bearer dev"}
TEXT = b"x" * 5 * LARGE_BYTES
WRONG_JSON = json.dumps({"id": TEXT.decode()}).encode()
SCHEMA = {"type": "avro", "schema": json.dumps({"type": "record", "name": "R", "fields": [{"name": "id", "type": "long"}]})}


@pytest.mark.parametrize("size", [LARGE_BYTES, len(TEXT)])
@pytest.mark.parametrize("name", ["t", "missing"])
@pytest.mark.parametrize("form", [b"%b", b'{"id":"%b"}'])
async def test_an_invalid_body_on_any_route(size, name, form):
    rejected = 0
    async with running() as client:
        await client.produce("t", b"1")
        with no_large_garbage():
            for route in routes.table():
                target = re.sub(r"\{.*?\}", name, route.template)
                limit = client.application.open(Request(route.method, target.encode(), b"", dict(HEADERS)))
                if route.method in ("POST", "PUT", "PATCH") and isinstance(limit, int) and limit > size:
                    response = await client.call(route.method, f"{target}?partition=99", form % TEXT[:size])
                    rejected += response.status >= 400
    assert rejected > 10


@pytest.mark.parametrize("value", [TEXT, WRONG_JSON], ids=["text", "json"])
@pytest.mark.parametrize("encoding", [None, "json", "binary"])
async def test_a_large_value_that_cannot_be_decoded(value, encoding):
    async with running() as client:
        await client.post("/broker/topics/t/produce", value)
        await client.call("PUT", "/schemas/s", SCHEMA)
        if encoding:
            await client.call("PUT", "/broker/topics/t/schema", {"name": "s", "encoding": encoding}, ok=200)
        with no_large_garbage():
            await client.call("GET", "/broker/topics/t/export", ok=200)
            await client.post("/broker/query", {"source": {"topic": "t"}})
            for action in ("produce", "produce-ndjson", "encode") if encoding else ():
                response = await client.call("POST", f"/broker/topics/t/{action}", value)
                assert 400 <= response.status < 500
