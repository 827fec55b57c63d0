"""A record keeps its size when it is erased. In runs that earlier releases rewrote, no suffix counts as larger than it was."""

from itertools import accumulate

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ayder.model.erasure import ERASED_HEADERS, emptied
from ayder.model.records import Record
from ayder.model.runs import Run, encode_records
from ayder.model.sizes import RunSizes
from tests.broker.applied_log import records, weight
from tests.support.drawn import drawn

places = st.sets(st.integers(0, 5))


def positions(batch):
    return [0, *accumulate(len(record.key) + len(record.value) for record in batch)]


def erasable(batch, chosen):
    return {index for index in chosen if index < len(batch) and batch[index].key}


def blanked(batch, erased):
    return [Record(b"", b"", ERASED_HEADERS, one.timestamp_ms) if at in erased else one for at, one in enumerate(batch)]


def columns(run):
    return [read(0, run.count) for read in (run.values, run.keys, run.headers, run.timestamps)]


@pytest.mark.slow
@drawn(80)
@given(records, places, places)
def test_sizes_survive_repeated_erasures(batch, first, second):
    first, second = erasable(batch, first), erasable(batch, second - first)
    run = Run(emptied(Run(emptied(Run(encode_records(1, 0, batch)), first)), second))
    run.verify()
    written = positions(batch)
    sizes = RunSizes(run, written[-1])
    assert [sizes.until(count) for count in range(len(written))] == written
    assert run.record_bytes == written[-1]
    for size in range(written[-1] + 1):
        assert sizes.count_reaching(size) == next(count for count, at in enumerate(written) if at >= size)
    assert columns(run) == columns(Run(encode_records(1, 0, blanked(batch, first | second))))
    remaining = sum(len(ERASED_HEADERS) if at in first | second else weight(one) for at, one in enumerate(batch))
    assert run.weight_until(run.count) == remaining, "a page is limited by what it returns"


@pytest.mark.slow
@drawn(80)
@given(records, places, places)
def test_sizes_that_an_earlier_release_lost_count_towards_the_first_such_record(batch, lost, later):
    lost, later = erasable(batch, lost), erasable(batch, later - lost)
    old = Run(encode_records(1, 0, blanked(batch, lost)))
    written = positions(batch)
    expected = [0 if at in lost else len(one.key) + len(one.value) for at, one in enumerate(batch)]
    if lost:
        expected[min(lost)] = written[-1] - sum(expected)
    for run in (old, Run(emptied(old, later))):
        sizes = RunSizes(run, written[-1])
        found = [sizes.until(count) for count in range(len(written))]
        assert found == [0, *accumulate(expected)]
        assert all(at >= true for at, true in zip(found, written, strict=True)), "no suffix is larger than it was written"
