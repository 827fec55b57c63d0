"""The copy of a KV table and the wait for its writers, against a scripted node and clock."""

import json
from base64 import b64decode, b64encode
from itertools import count
from random import Random
from types import SimpleNamespace

import duckdb
import pytest

from ayder.client import NotFound, Unavailable
from ayder.client.sql import table_rows
from ayder.client.sql.table_copy import TableCopy
from ayder.client.sql.table_rows import TableRows
from ayder.client.sql.table_writers import TableOutdated, Writers


class Policy:
    """Answers each request with ``respond(parameters)``. A pause takes a second."""

    def __init__(self, respond):
        self.respond = respond
        self.seconds = 0

    def now(self):
        return self.seconds

    def execute(self, call):
        fields = self.respond(call.parameters)
        return at_once(lambda: call.result(SimpleNamespace(body=json.dumps(fields).encode(), json=lambda: fields)))

    def run(self, plan):
        try:
            for _ in range(1000):
                next(plan)
                self.seconds += 1
        except StopIteration as end:
            return end.value
        pytest.fail("the wait does not end")


def at_once(work):
    yield from ()
    return work()


def writer(name="w", read=0, end=0, state="running", erasure=None, identity=None):
    unread = [{"source": 0, "partition": 0, "next_offset": read, "end_offset": end}] if read < end else []
    fields = {"state": state, "topics": [], "pending_erasure": erasure, "unread": unread}
    return {"id": identity or name, "stream": name, "direct": name == "w", **fields}


def wait(listings):
    """Wait, with these writers in successive listings, and return the number of listings that were needed."""
    numbered = enumerate(listings, 1)

    def respond(_parameters):
        number, writers = next(numbered)
        return {"count": 0, "revision": number, "last_erasure": 4 + number, "writers": writers}

    policy = Policy(respond)
    revision, erasure = policy.run(Writers(policy, "t").wait())
    assert erasure == 5
    return revision


WAITS = {
    "no writer": [[]],
    "paused without a lag": [[writer(state="paused")]],
    "slow, and never at the end": [[writer(read=read, end=read + 50)] for read in range(51)],
    "an erasure, but not a later one": [[writer(erasure=5)], [writer(erasure=5, state="paused")], [writer(erasure=6)]],
    "a chain": [[writer("up", end=1), writer()], [writer("up"), writer(end=1)], [writer("up", 1, 2), writer()]],
    "created again": [[writer(end=1)], [writer(read=1, end=2, identity="new")], [writer(identity="new")]],
    "an indirect writer is deleted": [[writer("up", end=1), writer()], [writer()]],
}


@pytest.mark.parametrize("case", WAITS)
def test_the_wait_ends_when_the_earlier_work_is_done(case):
    assert wait(WAITS[case]) == len(WAITS[case])


@pytest.mark.parametrize(
    ("stuck", "reason"),
    [
        ({"end": 1}, "no progress"),
        ({"erasure": 5}, "erased"),
        ({"state": "failed"}, "failed"),
        ({"end": 1, "state": "paused"}, "paused"),
    ],
)
def test_a_stuck_writer_is_reported(stuck, reason):
    with pytest.raises(TableOutdated, match=reason):
        wait([writer(**stuck)] for _ in count())


def test_a_listing_without_writers_is_not_taken_for_a_table_without_any():
    policy = Policy(lambda _: {"count": 1, "revision": 1})
    with pytest.raises(ValueError, match="last_erasure"):
        policy.run(Writers(policy, "t").wait())


class Store:
    """A namespace as a list of changes, with pages of two items. It keeps changing while it is read."""

    def __init__(self, random):
        self.random = random
        self.changes = []
        self.fault = None
        self.listings = 0

    def change(self):
        value = self.random.choice([None, len(self.changes), len(self.changes)])
        self.changes.append((self.random.choice("abcdefg"), value))

    def rows_at(self, revision):
        return {key: value for key, value in dict(self.changes[:revision]).items() if value is not None}

    @staticmethod
    def item(key, value):
        return {"key": key, "cas": 1} | ({} if value is None else {"value": b64encode(b'{"v":%d}' % value).decode()})

    def respond(self, parameters):
        self.change()
        if self.fault == "outage" and self.random.random() < 0.3:
            raise Unavailable("no leader")
        if "watch" in parameters:
            return self.watch(parameters["since"])
        self.listed_at = len(self.changes)
        if "writers" in parameters:
            return {"count": 1, "revision": self.listed_at, "last_erasure": 0}

        after = b64decode(parameters["after_b64"] or "").decode()
        self.listings += not after
        items = [self.item(key, value) for key, value in sorted(self.rows_at(self.listed_at).items()) if key > after]
        return {"items": items[:2], "next_after": items[1]["key"] if items[2:] else None, "revision": self.listed_at}

    def watch(self, since):
        if self.fault == "compacted" or (self.fault == "outage" and self.random.random() < 0.3):
            raise NotFound("gone", code="revision_compacted")
        page = [] if self.fault == "lagging follower" else self.changes[since : since + 2]
        changes = [{"revision": revision, "type": "", **self.item(*one)} for revision, one in enumerate(page, since + 1)]
        return {"changes": changes, "next_since": since + len(page)}


@pytest.mark.slow
def test_the_copy_has_every_earlier_change_whatever_happens_to_the_watch(monkeypatch):
    monkeypatch.setattr(table_rows, "_MIN_GARBAGE_BYTES", 0)
    monkeypatch.setattr(table_rows, "_FLUSH_BYTES", 800)
    random = Random(1)
    store = Store(random)
    policy = Policy(store.respond)
    with duckdb.connect(config={"threads": 1}) as connection:
        copy = TableCopy(policy, at_once, TableRows(connection, "t", ["_key"], {"v": "BIGINT"}))
        for fault in [None, "lagging follower", None, "restore", "compacted", *["outage", None] * 12, *[None] * 20]:
            was_healthy = store.fault is None and store.listings
            store.fault = fault
            for _ in range(3):
                store.change()
            if fault == "restore":
                del store.changes[8:]
            began, listings = len(store.changes), store.listings
            try:
                policy.run(copy.catch_up())
            except Unavailable:
                continue

            rows = dict(connection.sql("select _key, v from kv.t").fetchall())
            states = [store.rows_at(revision) for revision in range(began, len(store.changes) + 1)]
            for key in "abcdefg":
                assert rows.get(key) in [state.get(key) for state in states], fault
            if fault in (None, "restore"):
                assert rows == store.rows_at(store.listed_at)
            if fault is None and was_healthy:
                assert store.listings == listings
        # This size includes the deleted rows that DuckDB still holds.
        assert connection.sql("select max(estimated_size) from duckdb_tables()").fetchall()[0][0] <= 21
