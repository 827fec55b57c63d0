"""Tracks the queries and pipelines that write a query's sources, so that it does not close windows without their rows.

A topic's *writers* are the continuous queries and pipelines whose output it is. They can have writers of their own. A query that
reads the topic must allow for three things:

* A writer that is *behind* has unread records, so the silence of its output does not mean that the input is idle. A busy writer
  always has a few. What counts is therefore for how long they have been waiting, and the idle timeout is delayed by as much.
* A query with windows holds a row until its window closes. The reader's watermark must not pass that row meanwhile.
* A join writes each pair when its second record arrives, and an unmatched row later still. No fixed lateness covers that, because
  one of the join's partitions can be any distance behind the others. The reader's watermark is limited by the join's instead.

A ``Progress`` describes all three for a topic, up to its current end. It holds for a writer's output once that writer has read
so far, and ``_Relay`` delays it until then.

Nothing here is stored. A new task assumes the worst until each writer has read what was waiting when the task began.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from ayder.broker.state.machine import StateMachine
from ayder.broker.state.streams import Stream
from ayder.model.errors import AyderError
from ayder.schemas.errors import SpecRefused
from ayder.streams.continuous.health import progress_of
from ayder.streams.continuous.plan import Input, decode_spec, stored_inputs
from ayder.streams.continuous.spec import (
    StreamJoin,
    StreamQuery,
    is_grouped,
    sources_of,
    states_lateness,
    topics_written,
    writes_running_results,
)
from ayder.streams.continuous.steps import RowTimes

_SEARCH_INTERVAL_MS: Final = 1000
"""How often new pipelines are looked for."""
_MAX_TOPICS: Final = 128
"""The writers of further topics are not tracked. Nothing else limits the length of a chain of pipelines."""
_REPORTED_WAIT_MS: Final = 1000
"""A writer is reported as behind once a record has waited for this long."""


class Progress(NamedTuple):
    """What is known about the records that a topic has yet to get from its writers."""

    clock_ms: float
    """They all come from records that were written after this wall-clock time."""
    earliest_ms: float = math.inf
    """None of them has an earlier event time. This is infinite unless they can come from a join."""
    limit_ms: float = math.inf
    """The same, but only for those that are already under way, including the rows of open windows."""


class Query(NamedTuple):
    """A continuous query that writes ``topic``."""

    name: str
    topic: str


class Pipeline(NamedTuple):
    """A pipeline, which is known by its source topic and its consumer group."""

    source: str
    group: str


Writer = Query | Pipeline
_Unread = dict[int, range]
"""The unread offsets of each partition that has some."""


class _Relay:
    """Delays the progress of a reader's sources until it has read the records that they had at the time."""

    def __init__(self) -> None:
        self._passed = Progress(-math.inf)
        self._awaited = self._passed
        self._ends: dict[int, int] = {}
        """The offsets that the reader must reach before ``_awaited`` is passed on."""
        self.waiting_since_ms = math.inf

    def update(self, progress: Progress, unread: _Unread, now_ms: int) -> Progress:
        if not unread:
            self._passed = self._awaited = progress
            self._ends = {}
            self.waiting_since_ms = math.inf
            return progress

        if all(key not in unread or unread[key].start >= end for key, end in self._ends.items()):
            self._passed = self._awaited
            self._awaited = progress
            self._ends = {key: offsets.stop for key, offsets in unread.items()}
            self.waiting_since_ms = now_ms

        if progress.earliest_ms == math.inf:
            earliest_ms = math.inf
        elif self._passed.earliest_ms == math.inf:  # nothing is known of the join's unread rows
            earliest_ms = -math.inf
        else:
            earliest_ms = self._passed.earliest_ms
        return Progress(self._passed.clock_ms, earliest_ms, min(earliest_ms, self._passed.limit_ms, progress.limit_ms))


class Upstream:
    """The writers of one query's sources. Call ``update`` right before each round of reading."""

    def __init__(
        self,
        name: str,
        spec: StreamQuery | StreamJoin,
        state: StateMachine,
        pipelines_into: Callable[[int], Iterable[tuple[int, str]]],
        row_times_of: Callable[[Stream], RowTimes | None],
    ) -> None:
        """``pipelines_into`` maps a topic's id to the source's id and the group of each pipeline that writes it."""
        self._name = name
        self._topics = [source.topic for source in sources_of(spec)]
        self._waits_for_rows = not states_lateness(spec)
        self._has_time_field = _has_time_field(spec)
        self._state = state
        self._pipelines_into = pipelines_into
        self._row_times_of = row_times_of

        self._writers: dict[str, list[Writer]] = {}
        """A cache, by topic."""
        self._searched = (-1, 0)
        """The version of the table of queries, and the interval of time, for which ``_writers`` is valid."""
        self._own_relay = _Relay()
        self._relays: dict[Writer, _Relay] = {}
        self._now_ms = 0

        # The results of the last ``update``.
        self.behind_ms: Sequence[float] = [0] * len(self._topics)
        """For each source, for how long records may have been on their way to it."""
        self.limit_ms = math.inf
        """The highest value that the watermark may have in this round."""
        self.lagging: list[Writer] = []
        self.holding_rows: list[Query] = []
        """The writers that limit the watermark."""

    def update(self, inputs: Sequence[Input], now_ms: int) -> None:
        searched = (self._state.streams.version, now_ms // _SEARCH_INTERVAL_MS)
        if searched != self._searched:
            self._searched = searched
            self._relays = {writer: self._relays[writer] for writer in self._relays.keys() & self._known_writers()}
            self._writers = {}
        self._now_ms = now_ms
        self.lagging = []
        self.holding_rows = []

        known: dict[str, Progress] = {}
        of_sources = [self._progress_of_topic(topic, known) for topic in self._topics]
        self.behind_ms = [now_ms - progress.clock_ms for progress in of_sources]
        self.limit_ms = math.inf
        if self._waits_for_rows and self._relays:
            self.limit_ms = self._own_relay.update(self._slowest(of_sources), _unread_of(inputs), now_ms).limit_ms

    def _known_writers(self) -> set[Writer]:
        return {writer for writers in self._writers.values() for writer in writers}

    def _slowest(self, progresses: Iterable[Progress]) -> Progress:
        return Progress(*map(min, zip(Progress(self._now_ms), *progresses, strict=True)))

    def _progress_of_topic(self, topic: str, known: dict[str, Progress]) -> Progress:
        if topic not in known and len(known) >= _MAX_TOPICS:
            return Progress(self._now_ms)
        if topic not in known:
            known[topic] = Progress(self._now_ms)  # this ends the recursion if the writers form a loop
            if topic not in self._writers:
                self._writers[topic] = self._find_writers(topic)
            known[topic] = self._slowest([self._progress_of_writer(writer, known) for writer in self._writers[topic]])
        return known[topic]

    def _find_writers(self, name: str) -> list[Writer]:
        catalogue = self._state.catalogue
        writers: list[Writer] = []
        for stream in self._state.streams.by_name.values():
            try:
                if stream.name != self._name and name in topics_written(decode_spec(stream.spec)):
                    writers.append(Query(stream.name, name))
            except SpecRefused:  # it cannot run on this release
                continue
        if (topic := catalogue.by_name.get(name)) is not None:
            for source_id, group in self._pipelines_into(topic.topic_id):
                if source_id in catalogue.by_id:
                    writers.append(Pipeline(catalogue.by_id[source_id].name, group))
        return writers

    def _progress_of_writer(self, writer: Writer, known: dict[str, Progress]) -> Progress:
        if isinstance(writer, Pipeline):
            return self._relay(writer, self._progress_of_topic(writer.source, known), self._unread_by(writer))

        stream = self._state.streams.by_name[writer.name]
        spec = decode_spec(stream.spec)
        try:
            unread = _unread_of(stored_inputs(self._state, stream))
        except AyderError:  # an input was deleted, so the query will write nothing more
            return Progress(self._now_ms)
        of_sources = self._slowest([self._progress_of_topic(source.topic, known) for source in sources_of(spec)])
        progress = self._relay(writer, of_sources, unread)

        if writer.topic != spec.into.topic:  # the copies of late records are in no order
            return Progress(progress.clock_ms)
        if is_grouped(spec):  # its own watermark allows for its input
            progress = Progress(progress.clock_ms)

        times = self._row_times(stream, spec)
        limit_ms = min(times) if unread else times.pending_ms
        if limit_ms < math.inf:
            self.holding_rows.append(writer)
        return self._slowest([progress, Progress(self._now_ms, times.earliest_ms, limit_ms)])

    def _row_times(self, stream: Stream, spec: StreamQuery | StreamJoin) -> RowTimes:
        """Return the bounds on a writer's own rows. If it is stopped or loading, only its stored watermark is known."""
        if isinstance(spec, StreamJoin):
            times = self._row_times_of(stream) or RowTimes(-math.inf, -math.inf)  # it may be amid a backlog
            if self._has_time_field and spec.join.type == "inner" and times.pending_ms < math.inf:
                return times._replace(pending_ms=times.earliest_ms)  # the field may be the time of a pair's older record
            return times
        if not is_grouped(spec) or writes_running_results(spec):
            return RowTimes()
        if (known := self._row_times_of(stream)) is not None:
            return known
        watermark_ms = progress_of(stream).watermark_ms
        return RowTimes() if watermark_ms is None else RowTimes(pending_ms=watermark_ms)

    def _relay(self, writer: Writer, progress: Progress, unread: _Unread) -> Progress:
        if writer not in self._relays:
            self._relays[writer] = _Relay()
        relay = self._relays[writer]
        progress = relay.update(progress, unread, self._now_ms)
        if self._now_ms - relay.waiting_since_ms >= _REPORTED_WAIT_MS:
            self.lagging.append(writer)
        return progress

    def _unread_by(self, pipeline: Pipeline) -> _Unread:
        topic = self._state.catalogue.by_name.get(pipeline.source)
        unread = {}
        for partition in () if topic is None else topic.partitions:
            committed = self._state.groups.get(pipeline.group, partition.uid)
            next_offset = max(0 if committed is None else committed + 1, partition.log_start_offset)
            if next_offset < partition.next_offset:
                unread[partition.uid] = range(next_offset, partition.next_offset)
        return unread


def _has_time_field(spec: StreamQuery | StreamJoin) -> bool:
    if isinstance(spec, StreamJoin):
        return bool(spec.window.left_time_field or spec.window.right_time_field)
    return spec.window is not None and spec.window.time_field is not None


def _unread_of(inputs: Iterable[Input]) -> _Unread:
    return {
        input_.offset_key: range(input_.next_offset, input_.partition.next_offset)
        for input_ in inputs
        if input_.next_offset < input_.partition.next_offset
    }
