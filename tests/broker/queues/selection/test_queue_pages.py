"""The helpers that cut and search pages for a queue agree with reading every record."""

from itertools import combinations

import pytest

from ayder.broker.queues.leasing.leased_batch import has_reserved_headers, slice_page
from ayder.broker.reading.record_reader import Page, Slice
from ayder.model.cached_runs import CachedRun
from ayder.model.records import Record
from ayder.model.runs import encode_records

FIRST = 10
RUN_SIZES = (3, 1, 1, 4)
END = FIRST + sum(RUN_SIZES)


def page_with_delay_at(delayed_offset, key):
    """Return a page whose keys and values look like reserved headers, and in which only one record has such a header."""
    slices = []
    offset = FIRST
    for size in RUN_SIZES:
        names = ["ayder-deliver-after-ms" if at == delayed_offset else "traceparent" for at in range(offset, offset + size)]
        data = encode_records(0, 0, [Record(b"ayder-value", key, ((name, b"1"),)) for name in names])
        slices.append(Slice(CachedRun(offset, size, 0, data, 0, len(data)), 0, size))
        offset += size
    return Page(0, FIRST, END, 0, END, slices)


@pytest.mark.parametrize("key", [b"", b"ayder-key"])
def test_every_part_of_a_page_has_exactly_its_records_and_their_headers(key):
    for delayed_offset in range(FIRST, END):
        page = page_with_delay_at(delayed_offset, key)
        for first, end in combinations(range(FIRST, END + 1), 2):
            part = slice_page(page, first, end - first)
            offsets = [piece.cached.base_offset + at for piece in part.slices for at in range(piece.first, piece.last)]
            assert offsets == list(range(first, end))
            assert has_reserved_headers(part) == (delayed_offset in offsets)
