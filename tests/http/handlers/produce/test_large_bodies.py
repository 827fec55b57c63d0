"""Slow parsing and encoding run in a worker thread, so that the event loop keeps serving other requests."""

from __future__ import annotations

import threading
from collections import Counter
from typing import Any

import msgspec
import pytest

from ayder.http.encoding import pages as page_formats
from ayder.http.handlers.produce import ndjson
from ayder.model import runs
from tests.support.in_process import Client, running

TYPED = {b"content-type": b"application/vnd.ayder.records+ndjson"}
HEADERS = {f"h{number:02}": f"v{number}" for number in range(64)}


def body_of(count: int) -> bytes:
    return b"\n".join(
        msgspec.json.encode({"value": f"{number}", "key": f"{number % 7}", "headers": HEADERS}) for number in range(count)
    )


async def produce(client: Client, topic: str, body: bytes, status: int = 200, query: str = "") -> dict[str, Any]:
    reply = await client.call("POST", f"/broker/topics/{topic}/produce-ndjson{query}", body, headers=TYPED, ok=status)
    return reply.json()


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Counter[tuple[str, bool]]:
    """Counts per-record operations by kind and by whether they ran on the event loop."""
    found: Counter[tuple[str, bool]] = Counter()

    def count(module: Any, name: str) -> None:
        function = getattr(module, name)

        def counted(*args: Any, **more: Any) -> Any:
            found[name, threading.current_thread() is threading.main_thread()] += 1
            return function(*args, **more)

        monkeypatch.setattr(module, name, counted)

    count(ndjson, "typed_record")
    count(page_formats, "decode_text_headers")
    return found


@pytest.mark.slow
@pytest.mark.parametrize("storage", ["sealed", "rocket"])
async def test_a_large_typed_batch_and_its_page(storage: str, calls: Counter[tuple[str, bool]]) -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 3, "storage": storage})
        small, large = body_of(100), body_of(1000)
        assert (await produce(client, "t", small, query="?partition=0"))["count"] == 100
        assert calls == {("typed_record", True): 100}
        calls.clear()
        assert (await produce(client, "t", large, query="?partition=0"))["count"] == 1000
        assert calls == {("typed_record", False): 1000}
        calls.clear()
        page = await client.get("/broker/topics/t/0/records?offset=100&limit=10000&max_bytes=16000000")
        assert calls == {("decode_text_headers", False): 1000}
        assert [one["value"] for one in page["messages"]] == [f"{number}" for number in range(1000)]
        assert all(one["headers"] == HEADERS for one in page["messages"]) and page["next_offset"] == 1100
        lines = await client.call("GET", "/broker/topics/t/0/records?offset=100&limit=10000&max_bytes=16000000",
                                  headers={b"accept": b"application/x-ndjson"}, ok=200)  # fmt: skip
        assert [msgspec.json.decode(line) for line in lines.body.splitlines()] == page["messages"]
        calls.clear()
        binary = {b"accept": b"application/octet-stream"}
        await client.call("GET", "/broker/topics/t/0/records?offset=100&limit=10000", headers=binary, ok=200)
        assert not calls


@pytest.mark.slow
async def test_a_large_page_has_the_same_records_in_every_format() -> None:
    async with running() as client:
        values = [b"%d " % number + b"x" * 40_000 for number in range(150)]
        await client.post("/broker/topics/t/produce-ndjson?partition=0", b"\n".join(values))
        pages = [
            await client.get(f"/broker/topics/t/0/records?offset=0&limit={limit}&max_bytes=16000000") for limit in (100, 1000)
        ]
        assert [page["count"] for page in pages] == [100, 150]
        assert [one["value"].encode() for one in pages[1]["messages"]] == values
        assert pages[1]["messages"][:100] == pages[0]["messages"]


@pytest.mark.slow
async def test_a_large_typed_batch_behaves_like_a_small_one() -> None:
    """Covers partitioning by key, topic auto-creation, atomicity and idempotency keys."""
    async with running(topics__default_partitions=3) as client:
        first = await produce(client, "new", body_of(1000), query="?idempotency_key=k")
        again = await produce(client, "new", body_of(1000), query="?idempotency_key=k")
        assert (first["count"], first["duplicate"], again["duplicate"]) == (1000, False, True)
        assert again["results"] == [{**one, "duplicate": True} for one in first["results"]]
        small = await produce(client, "other", body_of(7))
        assert [one["partition"] for one in small["results"]] == [one["partition"] for one in first["results"]]
        wrong = await produce(client, "new", body_of(1000) + b'\n{"value":1}', status=400)
        assert wrong["line"] == 1001
        assert sum(one["high_watermark"] for one in (await client.get("/broker/topics/new"))["partitions"]) == 1000


@pytest.mark.slow
async def test_a_record_without_a_key_does_not_move_the_others_of_a_large_batch() -> None:
    async with running(topics__default_partitions=3) as client:
        small = await produce(client, "t", body_of(7))
        large = await produce(client, "t", body_of(1000) + b'\n{"value":"no key"}')
        assert {one["partition"] for one in large["results"]} >= {one["partition"] for one in small["results"]}


def test_headers_are_encoded_in_one_pass_and_still_validated() -> None:
    given = {"ü" * 40: "x", "a": "ü", "b": ""}
    (found,) = ndjson.parse_records(
        msgspec.json.encode({"value": "v", "headers": given}), max_records=1, max_key_bytes=1, max_headers=3
    )
    assert isinstance(found.record.headers, bytes)
    assert dict(runs.decode_headers(found.record.headers)) == {name: text.encode() for name, text in given.items()}
    for wrong in ({"": "x"}, {"ü" * 128: "x"}, {"a": "x" * 65536}, {"a": "", "b": "", "c": "", "d": ""}):
        with pytest.raises(ndjson.AyderError):
            ndjson.parse_records(
                msgspec.json.encode({"value": "v", "headers": wrong}), max_records=1, max_key_bytes=1, max_headers=3
            )
