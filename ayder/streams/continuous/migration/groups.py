"""Merges the open groups whose keys are different spellings of one time, such as ``10:00:00Z`` and ``11:00:00+01:00``.

Such groups are *twins* if they have the same window, or are sessions that overlap. The twin that was opened first remains, with
its spelling. The rows of windows that have already closed stay as they were written, because their state is gone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

from ayder.kv.state_machine import KvStateMachine
from ayder.streams.aggregation.grouping import Group, Grouping
from ayder.streams.continuous.group_rows import GroupRows
from ayder.streams.continuous.group_state import FIRST_SPILL, GroupState, key_values_of
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, table_of
from ayder.streams.continuous.spilling_accumulators import spilling_accumulator_factory
from ayder.streams.continuous.state_codec import unpack
from ayder.streams.continuous.state_store import operator_state
from ayder.streams.continuous.steps import MAX_STEP_CHANGES, Effects, StateLimits
from ayder.streams.fields.group_keys import Key, key_of_values
from ayder.streams.values.comparisons import normal_time

_STEP_BYTES: Final = 128 << 10


class _Stored(NamedTuple):
    """The window and number of a stored group. Without windows, all groups have the same bounds."""

    start_ms: int
    end_ms: int
    number: int


def merged_groups(store: KvStateMachine, incarnation: int, spec: StreamQuery | StreamJoin) -> Iterator[Effects]:
    """Yield the changes that merge twins, and empty ones where the caller may pause. May raise ``KvDamaged``."""
    if spec.rules_version > 4 or isinstance(spec, StreamJoin) or not spec.aggregate.group_by:
        return
    by_key: defaultdict[Key, list[_Stored]] = defaultdict(list)
    for page in operator_state(store, incarnation):
        for number, packed in page:
            if number < FIRST_SPILL:
                entry = unpack(packed)
                values = key_values_of(entry)
                _, start_ms, end_ms, _last_ms, count, *_ = entry
                is_open = count > 0  # otherwise it is the end of a closed session
                if is_open and any(type(value) is str and normal_time(value) for value in values):
                    by_key[key_of_values(values)].append(_Stored(start_ms or 0, end_ms or 0, number))
        yield Effects()

    has_sessions = spec.window is not None and spec.window.type == "session"
    twins = [numbers for groups in by_key.values() if len(groups) > 1 for numbers in _twins(groups, has_sessions=has_sessions)]
    if twins:
        yield from _merge(store, incarnation, spec, twins)


def _twins(groups: list[_Stored], *, has_sessions: bool) -> list[list[int]]:
    """Return the numbers of each set of twins among the groups of one key."""
    sets: list[list[int]] = []
    start_ms = None
    end_ms = 0
    for group in sorted(groups):
        overlaps = has_sessions and bool(sets) and group.start_ms < end_ms
        if group.start_ms == start_ms or overlaps:
            sets[-1].append(group.number)
            end_ms = max(end_ms, group.end_ms)
        else:
            sets.append([group.number])
            start_ms = group.start_ms
            end_ms = group.end_ms
    return [sorted(numbers) for numbers in sets if len(numbers) > 1]


def _merge(store: KvStateMachine, incarnation: int, spec: StreamQuery, twins: list[list[int]]) -> Iterator[Effects]:
    # The twins are loaded with their spills, because the merged row needs all their values.
    grouping = Grouping(spec.aggregate, window=None, factory=spilling_accumulator_factory)
    state = GroupState(grouping, spec.aggregate.measures, StateLimits())
    wanted = {number for numbers in twins for number in numbers}
    groups: dict[int, Group] = {}
    for page in operator_state(store, incarnation):
        for number, packed in page:
            is_needed = number in wanted or number >= FIRST_SPILL
            if is_needed and (group := state.load(number, packed)) is not None:
                groups[number] = group
        yield Effects()

    rows = GroupRows(spec)
    effects = Effects()
    for numbers in twins:
        kept, *others = [groups.pop(number) for number in numbers]
        if table_of(spec) is not None:
            for group in (kept, *others):
                effects.table[rows.table_key(group.values, group.start_ms)] = None
        for other in others:
            kept.absorb(other)
            state.absorb(other.number, into=kept.number)
            state.delete(other.number, effects.state)
        rows.track(kept)
        state.save(kept, effects.state)
        rows.write(kept, effects, to_topic=False)

        size_bytes = sum([len(value) for value in effects.state.values() if value is not None])
        if len(effects.state) >= MAX_STEP_CHANGES // 2 or size_bytes >= _STEP_BYTES:
            yield effects
            effects = Effects()
    yield effects
