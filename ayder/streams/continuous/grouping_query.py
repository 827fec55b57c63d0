"""The operator of a continuous query that aggregates records, for example to count orders by country and minute.

The query commits its work in *steps*. A step holds output rows, and the state of the groups that changed. Rows go to a topic,
to a *table* (a KV namespace), or to both:

* The table always gets *running results*: a group's current row, in each step that changes the group.
* The topic gets a group's row only once, when its window closes. It gets running results instead if the query has no window, or
  sets ``into.changes``.

The *watermark* is the event time up to which the input is assumed to be complete. A group in a window has three states:

1. *Open*: it is in the ``Grouping``, and accepts records.
2. *Closed*: the watermark has reached the window's end, so further records are counted as late. The group waits in ``_closed``.
3. *Emitted*: the first step that had space for it has written its last row and deleted its stored state.

A group without a window stays open forever.

A *session* is a window that ends after a gap in its group's records. Once it is emitted, its end time stays stored for a while,
so that a late record cannot start a session that overlaps it.

``Grouping`` holds the open groups in memory, ``GroupState`` stores them, and ``GroupRows`` builds their rows. This module decides
what goes into each step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from ayder.schemas.decoding import Codec
from ayder.schemas.errors import Undecodable
from ayder.streams.aggregation.grouping import Group, Grouping, release_group
from ayder.streams.continuous.group_rows import GroupRows
from ayder.streams.continuous.group_state import GroupState
from ayder.streams.continuous.late_records import LateRecords
from ayder.streams.continuous.producer_clocks import ProducerClocks
from ayder.streams.continuous.query import QueryOperator
from ayder.streams.continuous.spec import StreamQuery, has_event_time, writes_running_results
from ayder.streams.continuous.spilling_accumulators import spilling_accumulator_factory
from ayder.streams.continuous.steps import Effects, RowTimes, StateLimits, StepTooLarge
from ayder.streams.continuous.watermark import PartitionRead
from ayder.streams.fields.elements import elements_of
from ayder.streams.fields.event_time import is_closed, window_ends
from ayder.streams.machine import MEMORY_BYTES, Batch
from ayder.streams.queries.query_machine import WINDOWS_AT_ONCE

_SOURCE: Final = 0
"""The index of the query's only input topic. A watermark needs it, because a join has two."""
_GROWTH_PER_CHANGE: Final = 4096
"""A step ends when the groups' memory has grown by ``max_changes`` times this many bytes."""
_MAX_STEP_GROUP_BYTES: Final = 4 << 20
"""A step is full when any one of these reaches this many bytes:

* the long strings and numbers that it adds to groups;
* the groups that it rewrites, if the query has a ``list`` aggregate;
* the rows of the closed windows that it emits.
"""


def _last_end_ms(ends: Callable[[int], tuple[int, int]] | None, time_ms: int) -> int:
    assert ends is not None
    _, last_end_ms = ends(time_ms)
    return last_end_ms


class GroupingQuery(QueryOperator):
    """Holds the open groups and the changes that have not been committed yet.

    The base class decodes and filters records, and passes them to ``_add_record`` until ``_is_step_full``. ``_take_effects`` then
    builds the step. Its size is governed by ``max_changes``, which the caller lowers if a step does not fit in a log entry.
    ``ContinuousMachine`` (``steps.py``) documents the public interface.
    """

    merges_by_timestamp = False

    def __init__(self, spec: StreamQuery, codec: Codec, limits: StateLimits | None = None) -> None:
        super().__init__(spec, codec)
        window = spec.window
        copies_late_records = spec.into.late is not None
        self.takes_keys = copies_late_records  # groups are formed from fields
        self.takes_headers = spec.skip_tombstones or copies_late_records
        self.takes_write_times = has_event_time(spec)
        self._limits = limits or StateLimits()
        self._unnest = elements_of(spec.aggregate, window)
        """Copies a record once for each element of the array ``aggregate.each``. ``None`` if the query names no array."""
        self._has_windows = has_event_time(spec)
        self._window_ends = window_ends(window) if window is not None and self._has_windows else None
        self._is_hopping = window is not None and window.type == "hopping"
        self._session_gap_ms = None if window is None else window.gap_ms
        """``None`` unless the windows are sessions."""
        self._topic_gets_running_results = self._has_topic and writes_running_results(spec)
        self._topic_gets_final_results = self._has_topic and not writes_running_results(spec)

        self._grouping = Grouping(spec.aggregate, window, track_changes=True, factory=spilling_accumulator_factory)
        self._count_values_skipped_by(self._grouping)  # to warn of values that an aggregate cannot use, such as text in a sum
        self._state = GroupState(self._grouping, spec.aggregate.measures, self._limits)
        self._rows = GroupRows(spec)
        self.clocks = ProducerClocks(spec, self.watermark, due_at=partial(_last_end_ms, self._window_ends))
        self.late_records = LateRecords(self.watermark, lateness_ms=self._lateness_ms, makes_copies=copies_late_records)

        self._closed: deque[Group] = deque()
        self._has_backlog = False
        """Whether the last step was too large to emit all closed groups. They are emitted before more records are read."""
        self._last_window_end_ms: int | None = None
        """The latest end of any stored window, which is the watermark at which all of them are closed."""
        self._filtered_ms: dict[int, int] = {}
        """By partition, the highest event time in a sample of the records that the filter dropped."""

        # The sizes of the groups at the start of this step, to measure how much they have grown.
        self._shown_bytes_before = 0
        self._memory_bytes_before = 0
        # The last result of ``_bytes_to_rewrite``, and the number of changed groups that it covers.
        self._cached_rewrite_bytes = 0
        self._cached_rewrite_groups = 0

    @property
    def memory_bytes(self) -> int:
        return self._state.memory_bytes + self._state.session_ends_bytes

    # -- records ----------------------------------------------------------------------------------------------------
    def feed(self, batch: Batch) -> int:
        if self._has_windows and self.clocks.start_batch(batch):
            self._forget_future_sessions()
        consumed = super().feed(batch)
        self._collect_closed()
        return consumed

    def _add_record(self, batch: Batch, index: int, record: dict[str, Any]) -> None:
        elements: Iterable[dict[str, Any]] = (record,)
        if self._unnest is not None:
            try:
                elements = self._unnest(record)
            except Undecodable as error:  # the array is too long
                self._count_undecodable(batch, index, error)
                return

        self.matched += 1
        self._position = (batch.partition, batch.first_offset + index)  # so that a warning can name this record
        for element in elements:
            time_ms = self._event_time(element, batch.times[index])
            if time_ms is None:
                self.counters.without_time += 1
            elif self._has_windows:
                if self.clocks.deferred:
                    self.clocks.settle(batch.written[index])
                watermark_ms = self.watermark.value
                is_accepted = self._grouping.feed(element, time_ms, watermark_ms)
                if not is_accepted or (self._is_hopping and watermark_ms is not None and time_ms < watermark_ms):
                    self._note_if_late(batch, index, time_ms, is_accepted=is_accepted)
                self.clocks.observe(batch, index, time_ms)
            else:
                self._grouping.feed(element, time_ms, watermark_ms=None)

    def _note_if_late(self, batch: Batch, index: int, time_ms: int, *, is_accepted: bool) -> None:
        """Count a record that no window has accepted, or that has missed the first of its hopping windows."""
        assert self._window_ends is not None
        first_end_ms, _ = self._window_ends(time_ms)
        if not is_accepted:
            self.counters.late += 1
            self.late_records.add(batch, index, time_ms, late_at_ms=first_end_ms)
        elif is_closed(first_end_ms, self.watermark.value):
            self.late_records.add(batch, index, time_ms, late_at_ms=first_end_ms, is_partly_late=True)

    @property
    def partly_late(self) -> int:
        return self.late_records.partly_late

    def count_non_numeric(self, field: str, value: Any) -> None:
        super().count_non_numeric(field, value)
        self.counters.without_number += 1

    def _is_step_full(self) -> bool:
        grouping = self._grouping
        if self._has_backlog:
            return True
        if self.late_records.copies and self.late_records.is_full(self.max_changes):
            return True
        if len(grouping.changed) >= self.max_changes or len(self._closed) >= self.max_changes:
            return True

        # Even a few groups can make a large step, if they hold long or many values.
        new_shown_bytes = grouping.shown_bytes - self._shown_bytes_before  # of long strings and numbers that rows will show
        if new_shown_bytes >= _MAX_STEP_GROUP_BYTES:
            return True
        new_memory_bytes = grouping.memory_bytes - self._memory_bytes_before
        if new_memory_bytes >= self.max_changes * _GROWTH_PER_CHANGE:
            return True
        # A ``list`` aggregate stops growing at its maximum length, but each change still stores all of it again.
        return self._state.has_lists and self._bytes_to_rewrite() >= _MAX_STEP_GROUP_BYTES

    def _bytes_to_rewrite(self) -> int:
        """Return the total size that the changed groups had when they were last stored."""
        changed = self._grouping.changed
        # This runs for every record, so the sum is recomputed only when the number of changed groups differs.
        if len(changed) != self._cached_rewrite_groups:
            self._cached_rewrite_groups = len(changed)
            self._cached_rewrite_bytes = sum(map(self._state.size_of, changed))
        return self._cached_rewrite_bytes

    # -- event time -------------------------------------------------------------------------------------------------
    @property
    def watermark_ms(self) -> int | None:
        return self.watermark.value if self._has_windows else None

    @property
    def waits_for_time(self) -> bool:
        return self._has_windows and bool(self._closed or self._grouping.groups)

    def advance_clock(self, now_ms: int, reads: Sequence[PartitionRead]) -> None:
        super().advance_clock(now_ms, reads)
        if not self._has_windows:
            return

        # While the input is idle, the wall clock may advance the watermark up to ``last_ms``. That can make records late, so
        # it is worthwhile only if rows are waiting for their windows to close.
        last_ms = self._last_window_end_ms if self._topic_gets_final_results else None
        self.clocks.advance_clock(now_ms, reads, self._grouping.next_end_ms(), last_ms)
        self._collect_closed()

    def row_times(self) -> RowTimes:
        """Return the bounds on the rows of later steps. A window's row has the timestamp of its last millisecond."""
        end_ms = self._closed[0].end_ms if self._closed else self._grouping.next_end_ms()
        return RowTimes() if end_ms is None else RowTimes(pending_ms=end_ms - 1)

    def _forget_future_sessions(self) -> None:
        """Forget the closed sessions that end after a rewound watermark. All records of their groups would be late."""
        if self._session_gap_ms is not None and self.watermark.value is not None:
            self._state.discard_session_ends(after_ms=self.watermark.value)

    def _collect_closed(self) -> None:
        """Move a limited number of closed groups from the grouping to ``_closed``."""
        watermark_ms = self.watermark.value
        if watermark_ms is not None:
            self._closed += self._grouping.advance_watermark(watermark_ms, at_most=WINDOWS_AT_ONCE)

    @property
    def _is_closing(self) -> bool:
        """Whether some windows may have closed without being emitted yet."""
        return bool(self._closed) or self._grouping.has_due(self.watermark.value)

    def _note_window_end(self, group: Group) -> None:
        if group.end_ms is None:
            return
        if self._last_window_end_ms is None or group.end_ms > self._last_window_end_ms:
            self._last_window_end_ms = group.end_ms

    def _note_filtered(self, batch: Batch, index: int, record: dict[str, Any]) -> None:
        """Remember the event time of a record that the filter dropped, for ``is_held_by_filter``."""
        if not self._topic_gets_final_results:
            return
        time_ms: int | None = batch.times[index]
        if self._time_of is not None:  # the event time is in a field of the record
            time_ms = self._time_of(record, batch.times[index])
        if time_ms is not None:
            highest_ms = self._filtered_ms.get(batch.partition, time_ms)
            self._filtered_ms[batch.partition] = max(time_ms, highest_ms)

    @property
    def is_held_by_filter(self) -> bool:
        """Whether a partition has passed the end of an open window, but only with records that the filter dropped.

        Such records do not advance the watermark. The query's status uses this to explain why no rows appear.
        """
        end_ms = self._grouping.next_end_ms()
        if end_ms is None or self._is_closing:
            return False
        closes_at_ms = end_ms + self._lateness_ms
        for partition, newest_filtered_ms in self._filtered_ms.items():
            newest_accepted_ms = self.watermark.newest_ms(_SOURCE, partition)
            if newest_accepted_ms < closes_at_ms <= newest_filtered_ms:
                return True
        return False

    # -- building a step --------------------------------------------------------------------------------------------
    @property
    def has_effects(self) -> bool:
        has_changed_groups = bool(self._grouping.changed or self._grouping.absorbed)
        has_entries_to_delete = bool(self._state.garbage)  # separately stored values of groups that no longer exist
        return self._is_closing or has_changed_groups or has_entries_to_delete or bool(self.late_records.copies)

    def _take_effects(self) -> Effects:
        effects = Effects(late=self.late_records.take_copies())
        self._delete_merged_sessions(effects)
        self._rows.assign_keys(self._grouping.changed.values(), effects)
        self._reset_growth()
        self._emit_closed(effects)
        self._save_changed(effects)
        self._delete_unused_state(effects)
        self._collect_closed()  # keeps ``has_effects`` true until all closed windows are emitted
        return effects

    def _reset_growth(self) -> None:
        self._shown_bytes_before = self._grouping.shown_bytes
        self._memory_bytes_before = self._grouping.memory_bytes

    def _delete_merged_sessions(self, effects: Effects) -> None:
        """Delete the row and state of each session that became part of another, because a record fell between the two."""
        for merged_number, kept_number in self._grouping.absorbed.items():
            self._rows.delete_session(merged_number, effects)
            self._state.absorb(merged_number, into=kept_number)
            self._state.delete(merged_number, effects.state)
        self._grouping.absorbed.clear()

    def _emit_closed(self, effects: Effects) -> None:
        """Write the rows of closed groups and delete their state, until a count or size limit is reached."""
        changed = self._grouping.changed
        saves_session_ends = self._session_gap_ms is not None
        row_bytes = 0
        self._has_backlog = False

        for _ in range(min(len(self._closed), self.max_changes)):
            group = self._closed[0]
            has_changed = group.number in changed
            # Leaving a changed group for later would not make the step smaller, as its state would have to be saved.
            if row_bytes >= _MAX_STEP_GROUP_BYTES and not has_changed:
                self._has_backlog = True
                break

            self._closed.popleft()
            if has_changed:
                del changed[group.number]
                # ``_save_changed`` will not see this group now, so a topic of running results must get its last change here.
                to_topic = self._has_topic
            else:
                to_topic = self._topic_gets_final_results
            row_bytes += self._write_row(group, effects, to_topic=to_topic)

            self._rows.forget(group)
            self._state.delete(group.number, effects.state)
            if saves_session_ends:
                self._state.save_session_end(group, effects.state)
            if row_bytes > MEMORY_BYTES:  # the hard limit, which also applies to changed groups
                break

    def _save_changed(self, effects: Effects) -> None:
        """Store the groups that have changed, and write their running results. May raise ``StepTooLarge``."""
        changed = self._grouping.changed
        state = self._state
        # One large value can be part of a thousand groups, so sizes are checked while the step is built.
        max_memory_bytes = state.memory_bytes + MEMORY_BYTES
        for group in changed.values():
            state.save(group, effects.state)
            if state.memory_bytes > max_memory_bytes:
                raise StepTooLarge(f"one record adds more than {MEMORY_BYTES} bytes to the groups; use fewer windows or measures")
            self._note_window_end(group)
            self._write_row(group, effects, to_topic=self._topic_gets_running_results)

        # While windows are closing, their groups are about to free memory, so the query must not fail for its size.
        if changed and not self._is_closing:
            self._check_limits()
        changed.clear()

    def _delete_unused_state(self, effects: Effects) -> None:
        if self._session_gap_ms is not None and self.watermark.value is not None:
            # One gap after a session's end, any record that overlaps it is late anyway, so the end need not stay stored.
            until_ms = self.watermark.value - self._session_gap_ms
            self._state.expire_session_ends(until_ms, self.max_changes, effects.state)
        self._state.collect_garbage(self.max_changes, effects.state)

    def _write_row(self, group: Group, effects: Effects, *, to_topic: bool) -> int:
        """Write a group's row to the table, if there is one, and optionally to the topic. Return its size, or 0 if neither."""
        if not self._has_table and not to_topic:
            return 0
        self._note_truncated_lists(group)
        return self._rows.write(group, effects, to_topic=to_topic)

    def _check_limits(self) -> None:
        open_groups = self._grouping.groups
        limits = self._limits
        if open_groups > limits.max_groups:
            raise StepTooLarge(
                f"the query has more than {limits.max_groups} open groups; raise streams.max_groups and resume the query, or "
                "use shorter windows or fewer group values"
            )
        advice = "use shorter windows, fewer group values, or approx_distinct and approximate percentiles"
        limits.check_memory(self._state.memory_bytes, f"open groups ({open_groups})", advice)

    # -- stored state -----------------------------------------------------------------------------------------------
    def step_metadata(self) -> Any:
        watermark = self.clocks.dump() if self._has_windows else self.watermark.dump()
        return (self.counters.dump(), watermark, self._grouping.counts)

    def _load_watermark(self, state: Any) -> None:
        self.clocks.load(state)

    def load(self, number: int, state: bytes) -> None:
        group = self._state.load(number, state)
        if group is not None:  # not every stored entry is a group
            self._note_window_end(group)
            self._rows.track(group)

    def resume(self, metadata: Any) -> None:
        super().resume(metadata)
        _counters, _watermark, grouping_counts = metadata
        self._state.finish_loading()
        self._grouping.restore_counts(grouping_counts)
        self._forget_future_sessions()  # the last task may not have deleted them all
        self._reset_growth()
        self._collect_closed()

    def release(self) -> Iterator[None]:
        while self._closed:
            yield from release_group(self._closed.pop())
        yield from self._rows.release()
        yield from self._state.release()
