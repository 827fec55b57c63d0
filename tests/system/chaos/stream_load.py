"""Workload and oracle for continuous queries: a query of each kind, input records, and the expected output.

The oracle recomputes the results in one batch from the final input topics, and shares no code with the stream operators. No
window or joined pair may be missing or duplicated, no row may be duplicated or out of order, and every record must be counted
exactly once.
"""

from __future__ import annotations

import base64
import bisect
import json
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final
from urllib.parse import quote

import attrs

__all__ = ["QUERIES", "TOPICS", "Found", "Producer", "all_is_read", "anomalies_of", "read_found", "sentinels"]

SENTINEL_MS: Final = 10_000_000
_WINDOW_MS: Final = 50
_NEAR_MS: Final = 5
_COUNT: Final = {
    "source": {"topic": "clicks", "partition": 0},
    "aggregate": {"group_by": ["user"], "measures": [{"op": "sum", "field": "n", "as": "sum"}]},
    "window": {"type": "tumbling", "size_ms": _WINDOW_MS, "time_field": "at"},
    "idle_ms": 0,
    "into": {"topic": "counts", "kv": "counts"},
}
_TOTAL: Final = {
    "source": {"topic": "clicks", "partition": 0},
    "aggregate": {"group_by": ["user"], "measures": [{"op": "sum", "field": "n", "as": "sum"}]},
    "into": {"topic": "totals", "kv": "totals"},
}
_PASS: Final = {
    "source": {"topic": "clicks", "partition": 0},
    "filter": {"field": "n", "op": "ge", "value": 4},
    "transform": {"left_fields": ["id"]},
    "into": {"topic": "passed", "partition_by": "user"},
}
_JOIN: Final = {
    "left": {"topic": "clicks", "partition": 0},
    "right": {"topic": "users", "partition": 0},
    "on": {"left_key": "user", "right_key": "user"},
    "join": {"type": "left"},
    "window": {"size_ms": _NEAR_MS, "left_time_field": "at", "right_time_field": "at"},
    "emit": {"left_fields": ["at"], "right_fields": ["at"]},
    "idle_ms": 0,
    "into": {"topic": "joined"},
}
QUERIES: Final[dict[str, Mapping[str, Any]]] = {"count": _COUNT, "total": _TOTAL, "pass": _PASS, "join": _JOIN}
TOPICS: Final = {"clicks": 1, "users": 1, "counts": 2, "totals": 2, "passed": 2, "joined": 2}
"""Number of partitions, by topic."""
_USERS: Final = ("ann", "bob", "cy", "di")


class Producer:
    """Sends batches. A batch that got no response is retried with the same idempotency key."""

    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        self.at = 0
        self.batches = 0
        self._records = 0
        self.unanswered: tuple[str, bytes] | None = None

    def next(self) -> tuple[str, bytes]:
        """Return the request target and body of a new batch."""
        topic = self.chance.choice(("clicks", "clicks", "users"))
        lines = []
        for _ in range(self.chance.randrange(1, 30)):
            self.at += self.chance.randrange(3)
            self._records += 1
            one = {"user": self.chance.choice(_USERS), "n": self.chance.randrange(9), "at": self.at, "id": self._records}
            lines.append(json.dumps(one).encode())
        self.batches += 1
        return f"/broker/topics/{topic}/produce-ndjson?partition=0&idempotency_key=b{self.batches}", b"\n".join(lines)

    def send(self, post: Callable[[str, bytes], object]) -> None:
        """Send the unanswered batch if there is one, or else a new one. If ``post`` raises, keep the batch for a retry."""
        self.unanswered = self.unanswered or self.next()
        post(*self.unanswered)
        self.unanswered = None


def sentinels() -> Iterator[tuple[str, bytes]]:
    """Yield requests for far-future records, which close the last windows and flush unmatched join records."""
    for number, topic in enumerate(("clicks", "users", "clicks", "users")):
        body = json.dumps({"user": topic, "at": SENTINEL_MS, "n": 0, "id": 0}).encode()
        yield f"/broker/topics/{topic}/produce?partition=0&idempotency_key=end{number}", body


# -- checking ----------------------------------------------------------------------------------------------------------
@attrs.frozen
class Found:
    """The final state: decoded values by topic and partition, and KV tables by namespace and key."""

    topics: Mapping[str, list[list[Any]]]
    tables: Mapping[str, Mapping[str, Any]]
    records_in: Mapping[str, int]
    """Number of input records that each query reports in its status."""

    def rows(self, topic: str) -> list[Any]:
        """Return the rows of all partitions of a topic."""
        return [row for rows in self.topics[topic] for row in rows]


def anomalies_of(found: Found) -> list[str]:
    """Return the differences between the output and a batch computation over the input."""
    clicks = [one for one in found.rows("clicks") if one["at"] < SENTINEL_MS]
    users = [one for one in found.rows("users") if one["at"] < SENTINEL_MS]
    return [
        *_differences("counts", _expected_counts(clicks), Counter(map(_count_of, found.rows("counts")))),
        *_differences("the table of counts", _expected_counts(clicks), _open_table(found.tables["counts"])),
        *_differences("joined", _expected_pairs(clicks, users), Counter(map(_pair_of, found.rows("joined")))),
        *_passed_anomalies(clicks, found.topics["passed"]),
        *_total_anomalies(clicks, found),
        *_input_anomalies(found),
    ]


def _differences(what: str, expected: Counter[str], seen: Counter[str]) -> Iterator[str]:
    for row, count in (expected - seen).items():
        yield f"{what}: {row} is missing ({count})"
    for row, count in (seen - expected).items():
        yield f"{what}: {row} is there though it should not be ({count})"


def _expected_counts(clicks: list[Any]) -> Counter[str]:
    """Return the expected rows, one per user and window."""
    counts, sums = Counter[tuple[str, int]](), Counter[tuple[str, int]]()
    for click in clicks:
        counts[click["user"], click["at"] // _WINDOW_MS * _WINDOW_MS] += 1
        sums[click["user"], click["at"] // _WINDOW_MS * _WINDOW_MS] += click["n"]
    return Counter(f"{user} {start} {count} {sums[user, start]}" for (user, start), count in counts.items())


def _count_of(row: Any) -> str:
    return f"{row['group']['user']} {row['window']['start_ms']} {row['count']} {row['sum']}"


def _open_table(table: Mapping[str, Any]) -> Counter[str]:
    """Return the table's rows, excluding the windows that the sentinels opened."""
    return Counter(_count_of(row) for row in table.values() if row["window"]["start_ms"] < SENTINEL_MS)


def _expected_pairs(clicks: list[Any], users: list[Any]) -> Counter[str]:
    """Return the expected left join: each click with every nearby record of its user, or with ``None``."""
    by_user: dict[str, list[int]] = defaultdict(list)
    for user in users:
        bisect.insort(by_user[user["user"]], user["at"])
    found = Counter[str]()
    for click in clicks:
        times, at = by_user[click["user"]], click["at"]
        near: list[int | None] = [*times[bisect.bisect_left(times, at - _NEAR_MS) : bisect.bisect_right(times, at + _NEAR_MS)]]
        found.update(f"{click['user']} {at} {other}" for other in near or [None])
    return found


def _pair_of(row: Any) -> str:
    return f"{row['key']} {row['left']['at']} {row['right'] and row['right']['at']}"


def _passed_anomalies(clicks: list[Any], partitions: list[list[Any]]) -> Iterator[str]:
    expected = Counter(str(click["id"]) for click in clicks if click["n"] >= 4)
    yield from _differences("passed", expected, Counter(str(row["id"]) for rows in partitions for row in rows))
    for number, rows in enumerate(partitions):
        ids = [row["id"] for row in rows]
        if ids != sorted(ids):
            yield f"passed: the rows of partition {number} are not in order"


def _total_anomalies(clicks: list[Any], found: Found) -> Iterator[str]:
    """Check the changelog: each key's count increases, its last row has the total, and the table matches that row."""
    counts, sums = Counter[str](), Counter[str]()
    for click in clicks:
        counts[click["user"]] += 1
        sums[click["user"]] += click["n"]
    expected = Counter(f"{user} {counts[user]} {sums[user]}" for user in counts)
    table = {row["group"]["user"]: (row["count"], row["sum"]) for row in found.tables["totals"].values()}
    yield from _differences("the table of totals", expected, _totals(table))
    last: dict[str, tuple[int, int]] = {}
    for row in found.rows("totals"):
        user = row["group"]["user"]
        if row["count"] <= last.get(user, (0, 0))[0]:
            yield f"totals: {row} follows {last[user]}"
        last[user] = row["count"], row["sum"]
    yield from _differences("the last rows of totals", expected, _totals(last))


def _totals(rows: Mapping[str, tuple[int, int]]) -> Counter[str]:
    return Counter(f"{user} {count} {total}" for user, (count, total) in rows.items() if user != "clicks")


def _input_anomalies(found: Found) -> Iterator[str]:
    clicks, users = len(found.rows("clicks")), len(found.rows("users"))
    for name, count in found.records_in.items():
        expected = clicks + users * (name == "join")
        if count != expected:
            yield f"{name} says that it took in {count} records of {expected}"


# -- reading --------------------------------------------------------------------------------------------------------
def read_found(get: Callable[[str], Any]) -> Found:
    """Read the final state. ``get`` returns the JSON response for a request target."""
    topics = {name: [_records(get, name, number) for number in range(count)] for name, count in TOPICS.items()}
    tables = {name: _table(get, name) for name in ("counts", "totals")}
    return Found(topics, tables, {name: get(f"/streams/{name}")["records_in"] for name in QUERIES})


def _records(get: Callable[[str], Any], topic: str, partition: int) -> list[Any]:
    found: list[Any] = []
    page = {"next_offset": 0, "truncated": True}
    while page["truncated"]:
        page = get(f"/broker/topics/{topic}/{partition}/records?offset={page['next_offset']}&limit=5000&max_bytes=4000000")
        found += [json.loads(message["value"]) for message in page["messages"]]
    return found


def _table(get: Callable[[str], Any], namespace: str) -> dict[str, Any]:
    found: dict[str, Any] = {}
    after = ""
    while True:
        page = get(f"/kv/{namespace}?values=1&limit=1000&after={quote(after)}")
        found |= {item["key"]: json.loads(base64.b64decode(item["value"])) for item in page["items"]}
        if page["next_after"] is None:
            return found
        after = page["next_after"]


def all_is_read(status: Any, name: str) -> bool:
    """Return whether a query has processed all of its input, including the sentinels."""
    assert status["state"] == "running", status
    has_windows = name in ("count", "join")
    return bool(status["lag"] == 0 and status["watermark_ms"] == (SENTINEL_MS if has_windows else None))
