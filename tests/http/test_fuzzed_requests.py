"""Fuzz every route with malformed parameters, headers and bodies. No response is a 500, and all errors have the standard format.

The seeds are fixed. Run ``python -m tests.http.test_fuzzed_requests SEED COUNT`` to try others.
"""

from __future__ import annotations

import random
import re
import sys
import urllib.parse
from collections.abc import Sequence
from xml.etree import ElementTree

import msgspec
import pytest
import trio

from ayder.http.routes import formatted_document
from tests.support.in_process import Client, running

NUMBERS = [
    "0",
    "1",
    "-1",
    "2",
    "7",
    "1000",
    "10001",
    "9223372036854775807",
    "9223372036854775808",
    "1e3",
    "01",
    "+1",
    "",
    "x",
    " 1",
]
TEXTS = [
    "a",
    "t",
    "r",
    "g",
    "k",
    "%00",
    "%FF",
    "%2F",
    "..",
    "é",
    "*",
    "_x",
    "meta",
    "a" * 129,
    "%",
    "null",
    "true",
    "'",
    '"',
    "a b",
]
NAMES = ["t", "r", "t", "r", "none", "a%2Fb", "%FF", "_x", "a" * 129, "0", "*", "-"]
KEYS = ["k", "a/b", "k/meta", "meta", "%00", "%FF/%FE", "a" * 507, "a" * 508, "a" * 509, "//", "%2F", "..", "%C3%A9"]
HEADERS = {
    b"accept": [b"*/*", b"application/json", b"application/octet-stream", b"application/x-ndjson", b"a/b;q=0", b";;,,", b"\xff"],
    b"if-match": [b'"1"', b'"9999999999999999999"', b"*", b'W/"1"', b"", b'"\xff"', b'"-1"'],
    b"if-none-match": [b"*", b'"1"', b'W/"1", "2"', b"", b",,,"],
    b"idempotency-key": [b"a", b"b", b"\xff\x00", b"x" * 512, b"x" * 513, b""],
    b"last-event-id": [b"1", b"x", b"-1", b"99999999999999999999", b"a:1", b""],
    b"content-type": [b"application/json", b"application/vnd.ayder.records+ndjson", b"text/plain", b"\xff", b""],
    b"ayder-header-x": [b"v", b"\xff", b""],
    b"authorization": [b"Bearer dev", b"Bearer x", b"", b"Basic \xff"],
}
VALUES: list[object] = [
    None, True, 0, 1, -1, 2**63 - 1, 2**63, 1.5, "", "t", "r", "g", "*", "\0", "a" * 129, "rocket", "sealed", [], [1], {},
    {"a": 1}, {"ttl_ms": 1}, {"topic": "t"}, {"topic": "t", "partition": 0}, {"type": "json"}, {"name": "s"}, ["a", "b"],
]  # fmt: skip
FIELDS = [
    "name", "topic", "partition", "partitions", "group", "offset", "next_offset", "reset", "before_offset", "ttl_ms", "max_bytes",
    "storage", "retention", "write_mode", "source", "left", "right", "on", "filter", "aggregate", "node_id", "advertise_addr",
    "http_addr", "priority", "schema", "type", "schema_text", "compatibility", "output", "window", "epoch", "encoding", "version",
]  # fmt: skip
BODIES = [
    b"",
    b"{",
    b"null",
    b"[]",
    b"\xff",
    b"[" * 200,
    b'{"a":' * 40,
    b"NaN",
    b'"\\ud800"',
    b"1" * 400,
    b'{"value":"x"}',
    b"x\n\ny\r\n",
]
SLOW = ("wait_ms", "timeout_ms")


class Drawn:
    """Generates a sequence of requests from a seed."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        paths = msgspec.json.decode(formatted_document())["paths"]
        self._routes = [
            (method.upper(), path, list(about.get("parameters", ())), "requestBody" in about)
            for path, methods in sorted(paths.items())
            for method, about in sorted(methods.items())
            if path not in ("/openapi.json", "/metrics")
        ]

    def request(self) -> tuple[str, str, bytes, dict[bytes, bytes]]:
        rng = self._rng
        method, path, parameters, takes_body = rng.choice(self._routes)
        target = re.sub(r"\{(\w+)\*?\}", lambda found: self._segment(found[1]), path)
        asked = [f"{one['name']}={self._parameter(one)}" for one in parameters if one["in"] == "query" and rng.random() < 0.2]
        if rng.random() < 0.1:
            asked.append(rng.choice(("%", "=", "&&", "x", "cas=1&cas=2", "%FF=1")))
        headers = {name: rng.choice(some) for name, some in HEADERS.items() if rng.random() < (0.03 if name[0] == 97 else 0.15)}
        if b"event-stream" in headers.get(b"accept", b""):
            del headers[b"accept"]
        body = self._body() if takes_body or rng.random() < 0.1 else b""  # an unexpected body is refused before the handler runs
        return method, target + ("?" + "&".join(asked) if asked else ""), body, headers

    def _segment(self, name: str) -> str:
        some = {"partition": ["0", "1", "9", "-1", "x", "01"], "key": KEYS, "id": NUMBERS, "version": [*NUMBERS, "latest"]}
        found = self._rng.choice(some.get(name, NAMES))
        return urllib.parse.quote(found, safe="%/") or "0"

    def _parameter(self, about: dict[str, object]) -> str:
        if about["name"] in SLOW:
            return self._rng.choice(["0", "1", "-1", "x", "99999999999999999999"])
        return urllib.parse.quote(self._rng.choice(self._rng.choice((NUMBERS, TEXTS))), safe="%")

    def _body(self) -> bytes:
        rng = self._rng
        if rng.random() < 0.4:
            return rng.choice(BODIES)
        fields = {rng.choice(FIELDS): rng.choice(VALUES) for _ in range(rng.randrange(6))}
        if rng.random() < 0.6:
            fields |= {"topic": "t", "name": rng.choice(("t", "r", "n"))}
        return msgspec.json.encode(fields if rng.random() < 0.9 else [fields])


async def ask(client: Client, request: tuple[str, str, bytes, dict[bytes, bytes]]) -> int:
    """Send one request, check that the response is well-formed, and return its status."""
    method, target, body, headers = request
    with trio.fail_after(20):
        response = await client.ask(method, target, body, headers)
    # 308 redirects to the console's path with a trailing slash
    is_error = response.status >= 300 and response.status not in (304, 308) and method != "HEAD"
    if is_error and target.startswith("/123456789012/") and response.body.startswith(b"<"):  # the SQS Query protocol
        error = ElementTree.fromstring(response.body)
        assert error.tag == "UnknownOperationException" or error.findtext("{*}Error/{*}Code"), (request, response.body)
    elif is_error:
        reply = msgspec.json.decode(response.body)
        assert reply["ok"] is False and reply["error"] and reply["message"], (request, reply)
        assert reply["outcome"] == ("unknown" if response.status in (500, 504) else "not_applied"), (request, reply)
    assert response.status != 500, (request, response.body)
    return response.status


async def run(seed: int, count: int) -> dict[int, int]:
    """Return the number of responses with each status."""
    found: dict[int, int] = {}
    async with running(http__max_long_poll_ms=10, http__default_produce_timeout_ms=5_000) as client:
        for name, storage in (("t", "sealed"), ("r", "rocket")):
            await client.post("/broker/topics", {"name": name, "partitions": 2, "storage": storage})
        drawn = Drawn(seed)
        for _ in range(count):
            status = await ask(client, drawn.request())
            found[status] = found.get(status, 0) + 1
        assert (await client.get("/ready"))["ready"] is True
    return found


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_no_request_breaks_the_node(seed: int) -> None:
    found = await run(seed, 700)
    assert found[200] > 50 and found[400] > 100 and found[404] > 20, found


def main(arguments: Sequence[str]) -> None:
    """Send ``COUNT`` requests generated from ``SEED``."""
    print(trio.run(run, int(arguments[0]), int(arguments[1])))


if __name__ == "__main__":
    main(sys.argv[1:])
