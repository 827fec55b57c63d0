"""Joins against an oracle that compares every record with every other."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ayder.streams import scheduler
from ayder.streams.join import windowed_join
from ayder.streams.join.join_machine import JoinMachine
from tests.streams.runs import Log, joined
from tests.support.drawn import drawn

LEFT, RIGHT = 0, 1
KINDS = ["inner", "left", "right", "full"]
KEYS = st.sampled_from([1, "1", True, "true", 1.5, "a|b", "b", None, [1], "missing"])
TIME_FIELDS = {"left_time_field": "at", "right_time_field": "at"}
TIMES = st.integers(0, 40)
Records = list[tuple[int, Any]]


def in_order(records: Records) -> Records:
    return sorted(records, key=lambda one: one[0])


def logs(*, ordered: bool) -> st.SearchStrategy[Records]:
    """Log times ascend. Event times are in a field, so that records may be late."""
    times = st.just(None) if ordered else TIMES
    record = st.tuples(TIMES, st.fixed_dictionaries({"k": KEYS, "at": times}))
    return st.lists(record, max_size=14).map(in_order)


def key_of(found: dict[str, Any], paths: list[str]) -> tuple[Any, ...] | None:
    values = [found.get(path) for path in paths]
    if any(value is None or isinstance(value, list | dict) for value in values):
        return None
    return tuple((isinstance(value, bool), isinstance(value, str), value) for value in values)


def nested_loop_join(
    left: Records, right: Records, *, size: int, kind: str, once: bool
) -> Iterator[tuple[int | None, int | None]]:
    """Yield the offsets of the left and right record of each row, in the documented order."""
    lefts, rights = (
        [
            (time_ms if value["at"] is None else value["at"], offset, key_of(value, ["k"]))
            for offset, (time_ms, value) in enumerate(log)
        ]
        for log in (left, right)
    )

    def is_pair(one: Any, other: Any) -> bool:
        has_same_key = one[2] is not None and one[2] == other[2]
        return has_same_key and abs(one[0] - other[0]) <= size and not (once and other[:2] < one[:2])

    if kind != "right":
        for event in lefts:
            partners = [other[1] for other in rights if is_pair(event, other)]
            yield from ((event[1], partner) for partner in partners or ([] if kind == "inner" else [None]))
    for event in rights if kind in ("right", "full") else ():
        partners = [other[1] for other in lefts if is_pair(other, event)]
        if kind == "right" or not partners:
            yield from ((partner, event[1]) for partner in partners or [None])


@pytest.fixture(autouse=True, scope="module")
def _small_blocks() -> Iterator[None]:
    """Make even these short logs span many blocks, none of which stays in memory longer than it must."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(windowed_join, "BLOCK_RECORDS", 2)
        patch.setattr(windowed_join, "SPARE_BYTES", 0)
        yield


def numbered(records: Records) -> Records:
    return [(time_ms, {**value, "n": offset}) for offset, (time_ms, value) in enumerate(records)]


def request(
    kind: str, *, size: int, lateness: int = 0, once: bool = False, max_rows: int = 100_000, **more: Any
) -> dict[str, Any]:
    return {
        "on": {"left_key": "k", "right_key": "k"},
        "join": {"type": kind},
        "window": {"size_ms": size, "allowed_lateness_ms": lateness, **more.pop("window", {})},
        "emit": {"left_fields": ["n"], "right_fields": ["n"], "max_rows": max_rows, **more.pop("emit", {})},
        "dedupe_once": once,
        **more,
    }


def offsets(rows: list[Any]) -> list[tuple[int | None, int | None]]:
    return [
        (None if row["left"] is None else row["left"]["n"], None if row["right"] is None else row["right"]["n"]) for row in rows
    ]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@given(
    left=logs(ordered=False),
    right=logs(ordered=False),
    size=st.integers(0, 25),
    lateness=st.integers(0, 20),
    once=st.booleans(),
    read_at_once=st.integers(1, 5),
)
@drawn(80)
async def test_a_join_matches_a_nested_loop_join(
    kind: str, left: Records, right: Records, size: int, lateness: int, once: bool, read_at_once: int
) -> None:
    """Rows, their order and the counters, with records out of order, equal times, missing keys and duplicates."""
    body = request(kind, size=size, lateness=lateness, once=once, window=TIME_FIELDS)
    scan, rows = await joined(body, {0: Log(numbered(left), read_at_once)}, {0: Log(numbered(right), read_at_once)})
    assert offsets(rows) == list(nested_loop_join(left, right, size=size, kind=kind, once=once))
    assert [side.consumed for side in scan.machine.sides] == [len(left), len(right)] and not scan.has_more
    assert [scan.next_offsets(side) for side in (LEFT, RIGHT)] == [{0: len(left)}, {0: len(right)}]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@given(
    left=logs(ordered=False),
    right=logs(ordered=False),
    partitions=st.integers(1, 3),
    max_rows=st.integers(1, 4),
    limit=st.none() | st.integers(1, 5),
)
@drawn(60)
async def test_pagination_returns_every_row_once(
    kind: str, left: Records, right: Records, partitions: int, max_rows: int, limit: int | None
) -> None:
    sides = [{number: Log(numbered(log)[number::partitions], 2) for number in range(partitions)} for log in (left, right)]
    _, whole = await joined(request(kind, size=10, window=TIME_FIELDS), *sides)
    sources = {side: {"topic": "t", "limit": limit} for side in ("left", "right")}
    paged, starts, skip = list[Any](), [{}, {}], 0
    for _ in range(len(whole) + len(left) + len(right) + 1):
        body = request(kind, size=10, max_rows=max_rows, window=TIME_FIELDS, emit={"skip_rows": skip}, **sources)
        scan, rows = await joined(body, *sides, starts)
        paged += rows
        starts, skip = [scan.next_offsets(side) for side in (LEFT, RIGHT)], scan.machine.next_skip_rows
        if not scan.has_more:
            break
    assert paged == whole and not scan.has_more


@pytest.mark.slow
@given(left=logs(ordered=True), right=logs(ordered=True), parts=st.integers(2, 3))
@drawn(60)
async def test_results_do_not_depend_on_batching(left: Records, right: Records, parts: int) -> None:
    body = request("full", size=7)
    _, one = await joined(body, {0: Log(numbered(left), 1)}, {0: Log(numbered(right), parts)})
    _, other = await joined(body, {0: Log(numbered(left), 50)}, {0: Log(numbered(right), 3)})
    assert one == other


async def test_composite_keys_are_not_joined_as_text() -> None:
    """``("a|b", "c")`` is not ``("a", "b|c")``, ``1`` is not ``"1"``; ``1`` is ``1.0``."""
    left = Log([(1, {"x": "a|b", "y": "c", "n": 0}), (1, {"x": 1, "y": 1.0, "n": 1}), (1, {"x": True, "y": 1, "n": 2})])
    right = Log([(1, {"x": "a", "y": "b|c", "n": 0}), (1, {"x": "1", "y": 1, "n": 1}), (1, {"x": 1.0, "y": 1, "n": 2})])
    body = request("inner", size=5, on={"left_keys": ["x", "y"], "right_keys": ["x", "y"]})
    _, rows = await joined(body, {0: left}, {0: right})
    assert offsets(rows) == [(1, 2)]
    assert (rows[0]["key"], rows[0]["key_parts"]) == ("1|1.0", [1, 1])


async def test_strings_are_returned_unchanged() -> None:
    """They are neither escaped twice nor truncated."""
    text = 'Ca"ra \u0041 \\ \n \u00e9 ' + "x" * 5000
    log = {0: Log([(1, {"k": text, "n": 0, "t": text})])}
    _, rows = await joined(request("inner", size=0, emit={"left_fields": ["t"], "right_fields": ["t"]}), log, log)
    assert rows[0]["key"] == rows[0]["left"]["t"] == rows[0]["right"]["t"] == text


@pytest.mark.parametrize(("missing_as", "shown"), [("null", None), ("empty", {})])
async def test_the_missing_side_of_an_outer_join(missing_as: str, shown: object) -> None:
    log = Log([(5, {"k": "only", "n": 0})])
    body = request("full", size=0, emit={"missing_as": missing_as, "left_fields": ["n"]})
    _, rows = await joined(body, {0: log}, {0: Log([])})
    assert rows == [
        {"key": "only", "key_parts": ["only"], "left_ts_ms": 5, "right_ts_ms": None, "left": {"n": 0}, "right": shown}
    ]


async def test_a_row_larger_than_max_bytes_is_sent_alone() -> None:
    log = {0: Log([(1, {"k": 1, "n": 0, "t": "x" * 500}), (2, {"k": 1, "n": 1, "t": "y"})])}
    scan, rows = await joined(request("inner", size=5, emit={"left_fields": ["t"]}, max_bytes=100), log, log)
    assert len(rows) == 1 and scan.machine.stopped_by == "max_bytes" and scan.machine.next_skip_rows == 1


@pytest.mark.slow
async def test_memory_depends_on_the_window_and_not_on_the_topics() -> None:
    log = {0: Log([(at, {"k": at % 50, "n": at}) for at in range(1500)], 10)}
    scan, rows = await joined(request("left", size=20), log, log, memory_limit=30_000)
    assert offsets(rows) == [(at, at) for at in range(1500)] and not scan.has_more
    scan, rows = await joined(request("left", size=1000), log, log, memory_limit=30_000)
    assert (scan.machine.stopped_by, rows) == ("memory", []), "no record is returned as unmatched"


async def test_an_event_with_many_partners_is_paired_over_several_time_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    feeds, feed = list[int](), JoinMachine.feed
    monkeypatch.setattr(scheduler, "SLICE_S", 0)
    monkeypatch.setattr(JoinMachine, "feed", lambda run, batch: feeds.append(run.rows.count) or feed(run, batch))
    right = Log([(1, {"k": 1, "n": at}) for at in range(50)])
    _, rows = await joined(request("inner", size=5), {0: Log([(1, {"k": 1, "n": 0})])}, {0: right})
    assert offsets(rows) == [(0, at) for at in range(50)] and set(feeds) >= set(range(50))
