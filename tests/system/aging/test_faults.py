"""The aging test must find each of these bugs when it runs the features concerned, with the settings that its seeds draw."""

import math

import pytest
import trio

from ayder.broker.local_state.group_activity import GroupActivity
from ayder.broker.queues.selection.page_source import PageSource
from ayder.broker.sharing.members import Members
from ayder.storage.segments.retained import count_retained
from tests.system.aging.features.housekeeping import Housekeeping
from tests.system.aging.features.idle_groups import IdleGroups
from tests.system.aging.features.jobs import Jobs
from tests.system.aging.features.operations import Maintenance, Restarts
from tests.system.aging.features.queries import Queries
from tests.system.aging.features.records import Records
from tests.system.aging.features.sharing import Sharing
from tests.system.aging.run import Plan, run

pytestmark = [pytest.mark.slow, pytest.mark.soak]

SEEDS = range(100, 140)
MEMBERS = "ayder.broker.sharing.members"
_page, _idle_ms = PageSource.page, GroupActivity.idle_ms
_lead = Members.lead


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


async def skip_in_memory_only(state, proposer, name):
    await trio.lowlevel.checkpoint()
    return True


def count_again(counts, view, segment, log_starts):
    count_retained(segment, {end.uid: end.end_offset - 1 for end in segment.directory()})  # reads a page for each partition
    return count_retained(segment, log_starts)


def release_as_nack(records, first, count, until_ms=0, **_options):
    for offset in range(first, first + count):
        records.release(offset, until_ms)


def lead_without_old_topics(members, term, applied_index, _next_topic_id, now_ms):
    _lead(members, term, applied_index, 0, now_ms)


def fault(name, target, replacement, symptom, *features):
    return pytest.param(target, replacement, symptom, features, id=name)


FAULTS = [
    fault(
        "a clock is said to be set", "ayder.node.clocks.NodeClocks._recent_step_ms", lambda _: 5000, "no fault explains", Records
    ),
    fault("an erased record loses its size", "ayder.model.sizes.RunSizes.until", size_after_erasure, "size|fit", Records),
    fault(
        "a receive keeps a page that was emptied",
        "ayder.broker.queues.selection.page_source.PageSource.page",
        page_even_if_empty,
        "500",
        Records,
    ),
    fault(
        "a new leader forgets reads",
        "ayder.broker.local_state.group_activity.GroupActivity.idle_ms",
        idle_unless_seen,
        "polled",
        Records,
        IdleGroups,
        Restarts,
    ),
    fault(
        "a skip is not stored",
        "ayder.streams.continuous.lost_records._skip",
        skip_in_memory_only,
        "query failed",
        Queries,
        Restarts,
    ),
    fault(
        "a retry is written to the log",
        "ayder.broker.writing.retries.Retries.results",
        lambda *_: {},
        "erased values",
        Records,
        Maintenance,
    ),
    fault(
        "the cleaner rereads every index",
        "ayder.storage.segments.retained.RetainedCounts.of",
        count_again,
        "costs grew",
        Records,
        Housekeeping,
    ),
    fault("a release uses an attempt", "ayder.broker.state.in_flight.InFlightRecords.revoke", release_as_nack, "attempts", Jobs),
    fault(
        "queues ignore added partitions", "ayder.broker.state.queues.QueueTable.before_growth", lambda *_: None, "before", Jobs
    ),
    fault("groups read redriven copies", "ayder.broker.groups.group_reader.redriven_indexes", lambda *_: [], "reader read", Jobs),
    fault(
        "queues deliver erased records",
        "ayder.broker.queues.leasing.leased_batch._is_erased",
        lambda *_: False,
        "erased|read returned",
        Jobs,
    ),
    fault(
        "any member may commit", f"{MEMBERS}.Members.may_commit", lambda *_, **__: True, "former owner|undone a reset", Sharing
    ),
    fault("members miss a seek", f"{MEMBERS}.Members.note_reset", lambda *_: None, "a reset", Sharing),
    fault(
        "a new leader does not wait",
        f"{MEMBERS}.Members.lead",
        lead_without_old_topics,
        "got a partition|was refused|after a reset",
        Sharing,
        Restarts,
    ),
]


@pytest.mark.contained_failures
@pytest.mark.parametrize(("target", "replacement", "symptom", "features"), FAULTS)
def test_some_seed_detects_the_fault(target, replacement, symptom, features, tmp_path, monkeypatch):
    monkeypatch.setattr(target, replacement)
    with pytest.RaisesGroup(pytest.RaisesExc(AssertionError, match=symptom), flatten_subgroups=True):
        for seed in SEEDS:
            run(Plan(seed, node_count=1, features=features), tmp_path / str(seed))
