"""The aging test must find each of these bugs by itself, with the features and settings that its seeds draw."""

import math

import pytest
import trio

from ayder.broker.group_activity import GroupActivity
from ayder.broker.queues.page_source import PageSource
from ayder.storage.segments.retained import count_retained
from tests.support.compiled import interpreted_only
from tests.system.aging.run import Plan, run

pytestmark = [pytest.mark.slow, pytest.mark.soak, interpreted_only]

SEEDS = range(100, 160)
_page, _idle_ms = PageSource.page, GroupActivity.idle_ms


def size_after_erasure(sizes, count):
    return sizes._run.bytes_until(count)


def page_even_if_empty(source, partition, offset, *limits):
    loaded = source.loaded
    if loaded is not None and (loaded.uid, loaded.start_offset) == (partition.uid, offset):
        source.loaded = None
        return loaded.first(*limits)
    return _page(source, partition, offset, *limits)


def idle_unless_seen(activity, group):
    activity._since_ms = -math.inf
    return _idle_ms(activity, group)


async def skip_in_memory_only(broker, name):
    await trio.lowlevel.checkpoint()
    return True


def count_again(counts, view, segment, log_starts):
    count_retained(segment, {end.uid: end.end_offset - 1 for end in segment.directory()})  # reads a page for each partition
    return count_retained(segment, log_starts)


def release_as_nack(records, first, count):
    for offset in range(first, first + count):
        records.release(offset, 0)


FAULTS = {
    "an erased record loses its size": ("ayder.model.sizes.RunSizes.until", size_after_erasure, "size|fit"),
    "a receive keeps a page that was emptied": ("ayder.broker.queues.page_source.PageSource.page", page_even_if_empty, "500"),
    "a new leader forgets reads": ("ayder.broker.group_activity.GroupActivity.idle_ms", idle_unless_seen, "polled"),
    "a skip is not stored": ("ayder.streams.continuous.lost_records._skip", skip_in_memory_only, "query failed"),
    "a retry is written to the log": ("ayder.broker.retries.Retries.results", lambda *_: {}, "erased values"),
    "the cleaner rereads every index": ("ayder.storage.segments.retained.RetainedCounts.of", count_again, "costs grew"),
    "a release uses an attempt": ("ayder.broker.state.in_flight.InFlightRecords.revoke", release_as_nack, "attempts"),
    "queues ignore added partitions": ("ayder.broker.state.queues.QueueTable.before_growth", lambda *_: None, "before"),
    "groups read redriven copies": ("ayder.broker.group_reader.redriven_indexes", lambda *_: [], "reader read"),
    "queues deliver erased records": ("ayder.broker.queues.leased_batch._is_erased", lambda *_: False, "erased|read returned"),
}


@pytest.mark.contained_failures
@pytest.mark.parametrize(("target", "fault", "symptom"), FAULTS.values(), ids=FAULTS)
def test_some_seed_detects_the_fault(target, fault, symptom, tmp_path, monkeypatch):
    monkeypatch.setattr(target, fault)
    with pytest.RaisesGroup(pytest.RaisesExc(AssertionError, match=symptom), flatten_subgroups=True):
        for seed in SEEDS:
            run(Plan(seed, node_count=1), tmp_path / str(seed))
