"""Run continuous operators without a log, and the batch query that they must match."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from ayder.schemas.decoding import Decode, JsonCodec
from ayder.streams.continuous.state_codec import pack, unpack
from ayder.streams.continuous.steps import ContinuousMachine, Effects
from ayder.streams.machine import Batch
from ayder.streams.queries.query_machine import QueryMachine
from ayder.streams.spec import QueryRequest

CODEC = JsonCodec(Decode())
Event = tuple[int, dict[str, Any]]
"""Source and value."""


class World:
    """The applied effects of all steps, which survive the loss of the operator."""

    def __init__(self, fresh: Callable[[], ContinuousMachine]) -> None:
        self._fresh = fresh
        self.rows: list[Any] = []
        self.table: dict[bytes, bytes] = {}
        self.state: dict[int, bytes] = {}
        self.step_metadata = b""
        """The counters and the watermark, as stored with the latest step."""
        self.at = 0
        """The number of records whose steps have been applied."""
        self.machine = fresh()

    def restart(self) -> None:
        """Replace the operator with one that has loaded the stored state, as a new leader does."""
        self.machine = self._fresh()
        for number, remembered in sorted(self.state.items()):
            self.machine.load(number, remembered)
        if self.step_metadata:
            self.machine.resume(unpack(self.step_metadata))

    def step(self, events: Sequence[Event], *, lost: bool) -> None:
        """Consume these records. With ``lost``, the node fails before the step is applied."""
        at = self.at
        for source, value in events:
            batch = Batch(source, 0, at, [json.dumps(value).encode()], [value.get("ts", 0)])
            assert self.machine.feed(batch) == 1
            at += 1
        effects = self.machine.take()
        if lost:
            self.restart()
            return
        self.at, self.step_metadata = at, pack(self.machine.step_metadata())
        self.do(effects)

    def do(self, effects: Effects) -> None:
        self.rows += [json.loads(row.value) for row in effects.rows]
        for key, row in effects.table.items():
            if row is None:
                del self.table[key]
            else:
                self.table[key] = row
        for number, remembered in effects.state.items():
            if remembered is None:
                self.state.pop(number, None)
            else:
                self.state[number] = remembered


def canonical(rows: Sequence[Any]) -> Counter[str]:
    return Counter(json.dumps(_with_float_averages(row), sort_keys=True, default=float) for row in rows)


def _with_float_averages(row: Any) -> Any:
    """A one-off query writes a whole average as 10, and a continuous one as 10.0."""
    return {name: float(value) if name.startswith("avg_") and value is not None else value for name, value in row.items()}


WINDOWS: list[Any] = [
    {"type": "tumbling", "size_ms": 10},
    {"type": "hopping", "size_ms": 12, "slide_ms": 4},
    {"type": "session", "gap_ms": 5},
]


def batch_of(request: QueryRequest, values: Sequence[Any]) -> list[Any]:
    run = QueryMachine(request, CODEC)
    for at, value in enumerate(values):
        run.feed(Batch(0, 0, at, [json.dumps(value).encode()], [0]))
    for _ in run.render_groups():
        pass
    found: list[Any] = json.loads(b"[" + b"".join(run.aggregates.all()) + b"]")
    return found


def batch(values: Sequence[Any], source: int = 0, partition: int = 0) -> Batch:
    return Batch(source, partition, 0, [json.dumps(value).encode() for value in values], [0] * len(values))
