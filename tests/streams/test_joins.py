"""Joins against an oracle that compares every record with every other."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.streams.runs import Log, joined
from tests.support.drawn import drawn

LEFT, RIGHT = 0, 1
KINDS = ["inner", "left", "right", "full"]
KEYS = st.sampled_from([1, "1", True, "true", 1.5, "a|b", "b", None, [1], "missing"])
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


class Oracle:
    """The join by its definition, without any index."""

    def __init__(
        self, sides: tuple[Records, Records], *, size: int, lateness: int, kind: str, once: bool, paths: list[str]
    ) -> None:
        self.size, self.kind, self.once, self.paths = size, kind, once, paths
        merged = sorted(
            ((time_ms, side, offset, value) for side, log in enumerate(sides) for offset, (time_ms, value) in enumerate(log)),
            key=lambda one: one[:3],
        )
        self.events: list[tuple[int, int, int, Any]] = []
        """Side, event time, offset, object, in the order of arrival; without the late ones."""
        self.late = [0, 0]
        newest: list[int | None] = [None, None]
        for time_ms, side, offset, value in merged:
            if key_of(value, paths) is None:
                continue
            event = time_ms if value.get("at") is None else value["at"]
            known = newest[side]
            newest[side] = event if known is None else max(known, event)
            if None not in newest and event < min(newest) - lateness - size:  # type: ignore[type-var,operator]
                self.late[side] += 1
            else:
                self.events.append((side, event, offset, value))

    def pairs(self, left: tuple[int, int, int, Any], right: tuple[int, int, int, Any]) -> bool:
        """Whether two events are a pair."""
        if key_of(left[3], self.paths) != key_of(right[3], self.paths) or abs(left[1] - right[1]) > self.size:
            return False
        return not (self.once and (right[1], right[2]) < (left[1], left[2]))

    def rows(self) -> Iterator[tuple[int | None, int | None]]:
        """Offsets of left and right, in the documented order."""
        driver = RIGHT if self.kind == "right" else LEFT
        events = list(enumerate(self.events))
        drivers = [one for one in events if one[1][0] == driver]
        others = [one for one in events if one[1][0] != driver]
        for arrival, event in drivers:
            mine = [one for one in others if self.pairs(*((event, one[1]) if driver == LEFT else (one[1], event)))]
            before = sorted((one for one in mine if one[0] < arrival), key=lambda one: (one[1][1], one[0]))
            for _, partner in [*before, *(one for one in mine if one[0] > arrival)]:
                yield (event[2], partner[2]) if driver == LEFT else (partner[2], event[2])
            if not mine and self.kind != "inner":
                yield (event[2], None) if driver == LEFT else (None, event[2])
        if self.kind == "full":
            for _, event in others:
                if not any(self.pairs(one, event) for _, one in drivers):
                    yield None, event[2]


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


@pytest.mark.parametrize("kind", KINDS)
@given(
    left=logs(ordered=False),
    right=logs(ordered=False),
    size=st.integers(0, 25),
    lateness=st.integers(0, 20),
    once=st.booleans(),
    read_at_once=st.integers(1, 5),
)
@drawn(120)
async def test_a_join_matches_a_nested_loop_join(
    kind: str, left: Records, right: Records, size: int, lateness: int, once: bool, read_at_once: int
) -> None:
    """Rows, their order and the counters, with late records, equal times, missing keys and duplicates."""
    fields = {"left_time_field": "at", "right_time_field": "at"}
    body = request(kind, size=size, lateness=lateness, once=once, window=fields)
    expected = Oracle((left, right), size=size, lateness=lateness, kind=kind, once=once, paths=["k"])
    run, rows = await joined(body, {0: Log(numbered(left), read_at_once)}, {0: Log(numbered(right), read_at_once)})
    assert offsets(rows) == list(expected.rows())
    assert run.join.late == expected.late
    assert run.scanned == [len(left), len(right)] and not run.is_cut
    assert run.next_offsets == {(LEFT, 0): len(left), (RIGHT, 0): len(right)}


@pytest.mark.parametrize("kind", KINDS)
@given(left=logs(ordered=True), right=logs(ordered=True), size=st.integers(0, 25), once=st.booleans(), max_rows=st.integers(1, 4))
@drawn(120)
async def test_pagination_returns_every_row_once(
    kind: str, left: Records, right: Records, size: int, once: bool, max_rows: int
) -> None:
    """Rows that did not fit come with the next offsets, and no row comes twice."""
    sides = ({0: Log(numbered(left))}, {0: Log(numbered(right))})
    _, whole = await joined(request(kind, size=size, once=once, window={}), *sides)
    found, starts, skip = list[Any](), dict[tuple[int, int], int](), 0
    for _ in range(len(whole) + 1):
        body = request(kind, size=size, once=once, max_rows=max_rows, emit={"skip_rows": skip})
        run, rows = await joined(body, *sides, starts)
        assert len(rows) == min(max_rows, len(whole) - len(found))
        found += rows
        assert run.is_cut == (len(found) < len(whole))
        starts, skip = run.next_offsets, run.next_skip_rows
        if not run.is_cut:
            break
    assert found == whole
    assert starts == {(LEFT, 0): len(left), (RIGHT, 0): len(right)} and skip == 0


@pytest.mark.parametrize("kind", ["inner", "left", "right"])
@given(records=logs(ordered=True), others=logs(ordered=True), spread=st.integers(2, 3), max_rows=st.integers(1, 3))
@drawn(60)
async def test_pagination_over_many_partitions(kind: str, records: Records, others: Records, spread: int, max_rows: int) -> None:
    def split(log: Records) -> dict[int, Log]:
        return {number: Log(numbered(log)[number::spread], 2) for number in range(spread)}

    sides = (split(records), split(others))
    _, whole = await joined(request(kind, size=10), *sides)
    found, starts, skip = list[Any](), dict[tuple[int, int], int](), 0
    while True:
        run, rows = await joined(request(kind, size=10, max_rows=max_rows, emit={"skip_rows": skip}), *sides, starts)
        found += rows
        starts, skip = run.next_offsets, run.next_skip_rows
        if not run.is_cut:
            break
    assert found == whole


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
    run, rows = await joined(request("inner", size=5, emit={"left_fields": ["t"]}, max_bytes=100), log, log)
    assert len(rows) == 1 and run.stopped_by == "max_bytes" and run.next_skip_rows == 1
    assert json.dumps(rows)


async def test_a_hot_key_stops_the_join_before_memory_runs_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ayder.streams.join_machine.MAX_PAIRS", 50)
    log = {0: Log([(1, {"k": 1, "n": at}) for at in range(100)])}
    run, rows = await joined(request("inner", size=5), log, log)
    assert run.stopped_by == "memory" and run.join.pairs < 200 and len(rows) == run.join.pairs
    assert run.next_offsets == {(LEFT, 0): run.scanned[LEFT], (RIGHT, 0): run.scanned[RIGHT]}
    assert sum(run.scanned) < 200
