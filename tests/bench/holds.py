"""How long large requests block the event loop: ``python -m tests.bench.holds [--only TEXT] [--topics 9700] [--wide 293]``.

The node is filled close to its limits: 10,000 topics, 300,000 partitions and 10,000 consumer groups. Each request is sent
three times, and the table shows the longest event-loop iteration in milliseconds of CPU time (see ``turns.py``), without and
with the time that the loop waited for other threads. The limit is 50 ms. Linux only.
"""

from __future__ import annotations

import argparse
import gzip
import json
import os
import signal
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.bench.node import Node, fresh_directory, interpreter_line

LIMIT_MS = 50
TIMES = 3
GROUPS = 10_000
AT_ONCE = 64
COMMITS = 900
"""The number that fits in a 64 KiB body."""
TYPED = {"content-type": "application/vnd.ayder.records+ndjson"}
HEADERS = json.dumps({f"h{number:02}": "v" for number in range(64)}, separators=(",", ":"))
PAGE = "limit=10000&max_bytes=16777216"

Call = Callable[[Node], object]


def post(path: str, body: bytes, **headers: str) -> Call:
    return lambda node: node.call("POST", path, body, **headers)


def get(path: str, **headers: str) -> Call:
    return lambda node: node.call("GET", path, **headers)


def listed(path: str, field: str) -> Call:
    """Every page of a list."""

    def run(node: Node) -> None:
        after = ""
        while True:
            page = json.loads(node.call("GET", f"{path}?limit=1000{after}")[0])
            if not page.get("next_after"):
                return
            after = f"&after={page['next_after']}"

    return run


def records(count: int, line: str) -> bytes:
    """A body of equal lines."""
    return "\n".join([line] * count).encode()


def calls(wide: int) -> Iterator[tuple[str, Call]]:
    """Return the requests to measure. The order matters, because some depend on earlier ones."""
    headed = records(10_000, f'{{"value":"v","headers":{HEADERS}}}')
    produce = "/broker/topics/records/produce-ndjson"
    yield "produce 10,000 typed records with 64 headers", post(produce, headed, **TYPED)
    yield "page of 10,000 of these", get(f"/broker/topics/records/0/records?{PAGE}&from=earliest")
    yield "the same as NDJSON", get(f"/broker/topics/records/0/records?{PAGE}&from=earliest", accept="application/x-ndjson")
    typed = records(10_000, '{"json":{"a":[1,2,3],"b":"c"},"key":"k","timestamp_ms":5}')
    yield "produce 10,000 typed records with a key", post(produce, typed, **TYPED)
    yield "produce 10,000 lines", post(produce, records(10_000, "x" * 64))
    yield "produce 10,000 JSON strings", post(produce, records(10_000, '"' + "x" * 64 + '"'))
    yield "page of 10,000 of these", get(f"/broker/topics/records/0/records?{PAGE}&from=tail:10000")
    lines = records(1000, "x" * 8000)
    yield "produce 8 MB in 1,000 lines, once", lambda node: node.call("POST", f"{produce}?idempotency_key={time.time()}", lines)
    yield "produce 8 MB in 10,000 JSON strings", post(produce, records(10_000, '"' + "x" * 800 + '"'))
    yield "produce 8 MB typed, with long keys", post(produce, records(2000, f'{{"value":"v","key":"{"k" * 4000}"}}'), **TYPED)
    yield "page of 16 MiB as text", get(f"/broker/topics/records/0/records?{PAGE}&from=tail:8000")
    yield "page of 16 MiB in base64", get(f"/broker/topics/records/0/records?{PAGE}&from=tail:8000&encoding=b64")
    yield "commit 900 offsets", post("/broker/commit", commits([("wide-0", n, "one") for n in range(COMMITS)]))
    yield "list of all topics", listed("/broker/topics", "topics")
    yield "list of all groups", listed("/broker/groups", "groups")
    yield "a topic of 1,024 partitions", get("/broker/topics/wide-0")
    yield "a group in 900 partitions", get("/broker/groups/one")
    yield "/metrics", get("/metrics")
    yield "create a topic of 1,024 partitions", lambda node: node.create_topic(f"new-{time.monotonic_ns()}", 1024)
    yield "delete a topic of 1,024 partitions", delete_widest(wide)
    yield from large_transactions()
    yield from awkward_bodies()
    yield "snapshot", snapshot
    yield "erase one key among 1,000,000 records", erase


def attempt(path: str, body: Callable[[Node], bytes], **headers: str) -> Call:
    """A request that may be rejected with a 4xx status."""

    def run(node: Node) -> None:
        try:
            node.call("POST", path, body(node), **headers)
        except RuntimeError as error:
            if not str(error).startswith(f"POST {path}: 4"):
                raise

    return run


def transaction(operations: Callable[[Node], list[object]], send: Callable[..., Call] | None = None) -> Call:
    """A transaction that must succeed, unless it is sent with ``attempt``."""

    def body(node: Node) -> bytes:
        return json.dumps({"operations": operations(node)}, separators=(",", ":")).encode()

    return send("/broker/transaction", body) if send else lambda node: node.call("POST", "/broker/transaction", body(node))


def cursor_commits(node: Node, count: int) -> list[dict[str, str]]:
    """Commits of so many groups at the end of a topic with 1,024 partitions."""
    cursor = json.loads(node.call("GET", "/broker/topics/wide-0/records?from=latest")[0])["next_cursor"]
    return [{"topic": "wide-0", "group": f"g{number}", "cursor": cursor} for number in range(count)]


def scattered_receipts(node: Node) -> list[str]:
    """Receipts of 10,000 new records, in an order in which no two form a range."""
    node.call("POST", "/broker/topics/jobs/produce-ndjson", records(10_000, "x"))
    received = json.loads(node.call("POST", "/broker/queue/jobs/g0/receive?limit=10000&lease_ms=3600000")[0])["messages"]
    return [one["receipt"] for one in reversed(received)]


def acknowledgements(node: Node) -> list[object]:
    """As many receipts, and as many ranges of them, as a transaction may have."""
    consecutive, scattered = scattered_receipts(node)[::-1], scattered_receipts(node)[1:]
    return [{"ack": {"topic": "jobs", "group": "g0", "receipts": receipts}} for receipts in (consecutive, scattered)]


def acknowledge_twice(node: Node) -> None:
    """The second request is refused, with a reason for each receipt."""
    body = json.dumps({"receipts": scattered_receipts(node)}).encode()
    for _ in range(2):
        attempt("/broker/queue/jobs/g0/ack", lambda _: body)(node)


def large_transactions() -> Iterator[tuple[str, Call]]:
    """Transactions and commits at their limits."""
    many = range(10_000)

    def puts(value: str) -> Call:
        return transaction(lambda _: [{"put": {"namespace": "n", "key": f"k{n}", "value": value}} for n in many])

    def produces(partitions: int, **fields: object) -> Call:
        places = [(f"wide-{n % partitions // 1024}", n % partitions % 1024) for n in many]
        return transaction(lambda _: [{"produce": {"topic": topic, "partition": n, **fields}} for topic, n in places])

    yield "transaction: 10,000 puts", puts("v")
    yield "transaction: 10,000 puts, 8 MB", puts("v" * 750)
    yield "transaction: 10,000 records with 64 headers", produces(1, value="v", headers=json.loads(HEADERS))
    yield "transaction: records in 1,024 partitions", produces(1024, value="v")
    yield "transaction: records in 10,000 partitions", produces(10_000, value="v")
    yield "transaction: 9 cursors of 1,024", transaction(lambda node: [{"commit": one} for one in cursor_commits(node, 9)])
    yield "transaction: 500 cursors", transaction(lambda node: [{"commit": one} for one in cursor_commits(node, 500)], attempt)
    yield "transaction: 20,000 receipts, half scattered", transaction(acknowledgements)
    yield "ack: 10,000 scattered receipts", acknowledge_twice
    for count in (9, 40):
        yield (
            f"commit {count} cursors",
            attempt("/broker/commit", lambda node, n=count: json.dumps(cursor_commits(node, n)).encode()),
        )


def filled(before: bytes, unit: bytes, after: bytes, size: int) -> Callable[[Node], bytes]:
    """A body of about ``size`` bytes, nearly all of which are repetitions of ``unit``."""
    return lambda _: before + unit * ((size - len(before) - len(after)) // len(unit)) + after


def awkward_bodies() -> Iterator[tuple[str, Call]]:
    """Bodies that are expensive to parse: the largest that are parsed on the event loop, and the largest allowed."""
    lines, actions = "/broker/topics/records/produce-ndjson", "/broker/transaction"
    units = {
        "empty lines": b"\n", "CRLF": b"\r\n", "tiny lines": b"a\n", "spaces": b" ", "commas": b",", "quotes": b'"',
        "brackets": b"[]", "objects": b"{}", "backslashes": b"\\", "UTF-16": b" \0",
    }  # fmt: skip
    shapes = {name: (b"", unit, b"x") for name, unit in units.items()} | {"brace, empty lines": (b"{", b"\n", b"x")}
    deep = b"[" * 800 + b"]" * 800 + b","
    values = {"wide JSON": b"1,", "deep JSON": deep, "JSON strings": b'"[",'}
    record = b'{"operations":[{"produce":{"topic":"records",'
    typed = {name: (b'{"json":[', unit, b"1]}") for name, unit in values.items()}
    operations = {name: (record + b'"json":[', unit, b"1]}}]}") for name, unit in values.items()} | {
        "empty operations": (b'{"operations":[', b"{},", b"{}]}"),
        "long field name": (b'{"', b"\x7f", b'":1}'),
        "long cursor": (b'{"operations":[{"commit":{"topic":"records","group":"g0","cursor":"', b"A", b'"}}]}'),
    }
    receipts = {"many receipts": (b'{"receipts":[', b'"",', b'""]}'), "long receipt": (b'{"receipts":["', b"a", b'"]}')}
    for target, path, headers, inline_bytes, bodies in (
        ("lines", lines, {"content-type": "application/json"}, 1 << 20, shapes | {"wide array": (b"[\n", b"1,", b"1]")}),
        ("typed", lines, TYPED, 256 << 10, shapes | typed),
        ("CSV", f"{lines}?format=csv", {}, 0, shapes),
        ("transaction", actions, {}, 256 << 10, shapes | operations),
        ("ack", "/broker/queue/jobs/g0/ack", {}, 384 << 10, receipts),
    ):
        for name, shape in bodies.items():
            for size in filter(None, (inline_bytes, 8 << 20)):
                yield f"{target}: {size >> 10} KiB of {name}", attempt(path, filled(*shape, size), **headers)

    def wide_headers(_: Node) -> bytes:
        return b'{"value":"","headers":{%b"":""}}' % b"".join(b'"%x":"",' % number for number in range(700_000))

    yield "typed: 700,000 headers", attempt(lines, wide_headers, **TYPED)
    survey = b",".join(b"How satisfied were you with part %02d of our service?" % number for number in range(40))
    yield "CSV: 22 MB as JSON", post(f"{lines}?format=csv", survey + (b"\n" + b",".join([b"3"] * 40)) * 10_000)
    members = gzip.compress(b"x") * 10_000
    yield "gzip: 10,000 members", post(lines, members, **{"content-encoding": "gzip"})
    yield "1 MB in one-byte chunks", one_byte_chunks


def one_byte_chunks(node: Node) -> None:
    """Produce a record with the smallest possible HTTP chunks."""
    head = b"POST /broker/topics/records/produce HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Bearer dev\r\n"
    with socket.create_connection(("127.0.0.1", node.port)) as link:
        link.sendall(head + b"Transfer-Encoding: chunked\r\n\r\n" + b"1\r\nx\r\n" * 1_000_000 + b"0\r\n\r\n")
        assert link.recv(1024).startswith(b"HTTP/1.1 200")


def commits(places: list[tuple[str, int, str]]) -> bytes:
    """The body of one commit call."""
    asked = [{"topic": topic, "partition": number, "group": group, "offset": 0} for topic, number, group in places]
    return json.dumps(asked, separators=(",", ":")).encode()


def delete_widest(wide: int) -> Call:
    """Delete one wide topic after the other."""
    names = iter(f"wide-{number}" for number in range(wide - 1, 0, -1))
    return lambda node: node.call("DELETE", f"/broker/topics/{next(names)}")


def snapshot(node: Node) -> None:
    """Seal a segment and write a checkpoint."""
    node.call("POST", "/broker/topics/records/produce", b"one more")
    node.call("POST", "/admin/snapshot")


def erase(node: Node) -> None:
    """Produce a record with a key, erase the key, and wait until it is gone from every file."""
    node.call("POST", "/broker/topics/people/produce?partition=0&key=k7", b"v")
    erasure = json.loads(node.call("POST", "/broker/erase", b'{"keys":["k7"],"topics":["people"]}')[0])
    while not json.loads(node.call("GET", f"/broker/erase/{erasure['id']}")[0])["done"]:
        time.sleep(0.2)


def fill_people(node: Node) -> None:
    """A million records with keys, in runs of ten."""
    node.create_topic("people", 1000)
    for first in range(0, 1_000_000, 10_000):
        lines = [f'{{"value":"{"v" * 40}","partition":{n % 1000},"key":"k{(first + n) % 9973}"}}' for n in range(10_000)]
        node.call("POST", "/broker/topics/people/produce-ndjson", "\n".join(lines).encode(), **TYPED)


def fill(node: Node, topics: int, wide: int) -> None:
    """The topics, and a record in each partition of the first wide one."""
    node.create_topic("records", 1)
    node.create_topic("jobs", 1)
    with ThreadPoolExecutor(AT_ONCE) as pool:  # so that they share a sync
        list(pool.map(lambda number: node.create_topic(f"wide-{number}", 1024), range(wide)))
        list(pool.map(lambda number: node.create_topic(f"narrow-{number}", 1), range(topics)))
    lines = [f'{{"value":"v","partition":{number}}}' for number in range(1024)]
    if wide:
        node.call("POST", "/broker/topics/wide-0/produce-ndjson", "\n".join(lines).encode(), **TYPED)
        for first in range(0, GROUPS, COMMITS):
            node.call("POST", "/broker/commit", commits([("wide-0", 0, f"g{first + n}") for n in range(COMMITS)]))


def longest(node: Node, call: Call, times: int) -> tuple[float, float]:
    """Return the longest iteration in milliseconds, without and with the time spent waiting for other threads."""
    node.turns.unlink(missing_ok=True)
    os.kill(node.pid, signal.SIGUSR2)
    time.sleep(0.02)
    for _ in range(times):
        call(node)
        time.sleep(0.1)
    os.kill(node.pid, signal.SIGUSR2)
    while True:
        try:
            turns = json.loads(node.turns.read_text())["turns"]
        except (FileNotFoundError, json.JSONDecodeError):
            time.sleep(0.05)
            continue
        return max(own for own, _ in turns), max(both for _, both in turns)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="calls whose name has this text")
    parser.add_argument("--topics", type=int, default=9700, help="topics of one partition")
    parser.add_argument("--wide", type=int, default=293, help="topics of 1,024 partitions")
    parser.add_argument("--times", type=int, default=TIMES, help="repetitions of each call")
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    print(interpreter_line(), flush=True)
    os.environ["BENCH_TURNS"] = "wake"
    with fresh_directory(options.data_root) as directory, Node(directory) as node:
        fill(node, options.topics, options.wide)
        if any(options.only in name and call is erase for name, call in calls(1)):
            fill_people(node)
        print(f"{'longest turn, ms':<48}{'loop':>8}{'+ threads':>11}", flush=True)
        for name, call in calls(options.wide):
            if options.only in name:
                own, both = longest(node, call, options.times)
                print(f"{name:<48}{own:>8.1f}{both:>11.1f}{'  TOO LONG' if both > LIMIT_MS else ''}", flush=True)


if __name__ == "__main__":
    main()
