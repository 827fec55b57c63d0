"""Reads one page of the records that a filter selects in several partitions.

The partitions are searched in turn until the page is full, except in a read of one topic by key.

A key's records must come oldest first. The key moves when partitions are added, so its older records can be in any partition. Its
page therefore searches each one for up to a page of matches, and merges them by the time at which they were stored. The matches
that do not fit are left for the next page.

The order is exact unless the search ends before it has reached every partition. That happens when the request has scanned as much
as it may, or has found several pages of matches. The next page then begins with the next partition.
"""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

import attrs

from ayder.broker.partitioning.key_hash import partition_for_key
from ayder.broker.reading.record_filter import FilteredPage, FilteredRead, RecordFilter
from ayder.broker.reading.record_reader import Fetcher, Page, Slice, cut
from ayder.broker.reading.topic_reader import Skipped, TopicPage, end_of
from ayder.broker.state.partition import Partition
from ayder.broker.time_slices import TimeSlice
from ayder.model.records import TopicPosition

_MAX_MERGED_PAGES: Final = 6
"""No further partition is searched once this many pages of matches are held. It bounds the cost of a key that is in all."""


class _Matches(NamedTuple):
    """The records of one partition that have not been put on the page yet."""

    number: int
    page: Page
    slices: deque[Slice]

    @property
    def next_offset(self) -> int:
        if not self.slices:
            return self.page.next_offset
        return self.slices[0].cached.base_offset + self.slices[0].first


@attrs.frozen(eq=False)
class FilteredTopicRead:
    """A read of the records that ``records`` selects in ``partitions``, limited to ``limit`` records and ``max_bytes``."""

    fetcher: Fetcher
    partitions: Sequence[Partition]
    records: RecordFilter
    limit: int
    max_bytes: int
    is_history: bool = False
    """Whether the filter has a key and the partitions are those of one topic, so that their matches are merged."""

    async def page(self, position: TopicPosition, ends: Sequence[int] | None = None) -> TopicPage:
        """Return the page at ``position``. It stops at the offsets in ``ends``, if given. Raises like ``Fetcher.fetch``."""
        offsets = position.within(len(self.partitions))
        found, skipped, next_turn = await self._search(offsets, position.turn, ends or end_of(self.partitions))
        if self.is_history and len(found) > 1:
            parts = await self._merge(found)
            for matches in found:
                offsets[matches.number] = matches.next_offset
        else:
            found.sort(key=lambda matches: _time_of(matches.slices[0]))
            parts = [matches.page for matches in found]

        ends = ends or end_of(self.partitions)
        offsets += [0] * (len(ends) - len(offsets))  # partitions may have been added meanwhile
        unread = [number for number, end in enumerate(ends) if offsets[number] < end]
        following = TopicPosition(tuple(offsets), next_turn if unread else 0)
        return TopicPage(parts, skipped, following, truncated=bool(unread), unread=unread)

    async def _search(self, offsets: list[int], turn: int, ends: Sequence[int]) -> tuple[list[_Matches], list[Skipped], int]:
        """Search the partitions from number ``turn`` on, and advance ``offsets``.

        Return the matches, the gaps that retention has left, and the partition with which the next page starts.
        """
        read = FilteredRead(self.fetcher, self.records, self.limit, self.max_bytes)
        found: list[_Matches] = []
        skipped: list[Skipped] = []
        for visited in range(len(ends)):
            number = (turn + visited) % len(ends)
            if read.is_finished or read.pages_held >= _MAX_MERGED_PAGES:
                return found, skipped, number
            if offsets[number] >= ends[number]:
                continue

            page = await read.in_partition(self.partitions[number], offsets[number], ends[number])
            if page.start_offset > offsets[number]:  # retention has deleted the records in between
                skipped.append(Skipped(number, offsets[number], page.start_offset))
            offsets[number] = page.next_offset
            if page.slices:
                found.append(_Matches(number, page, deque(page.slices)))
                if self.is_history:
                    read.begin_another_page()
        return found, skipped, 0

    async def _merge(self, found: list[_Matches]) -> list[Page]:
        """Take the oldest records out of ``found`` while they fit, and return them as the parts of a page."""
        own = partition_for_key(self.records.matcher.key, len(self.partitions), repeats=False)

        def head(matches: _Matches) -> tuple[int, bool, int, _Matches]:
            # Within one millisecond, the key's present partition has the newest records.
            return _time_of(matches.slices[0]), matches.number == own, matches.number, matches

        heads = sorted(map(head, found))
        parts: list[Page] = []
        records_left = self.limit
        bytes_left = self.max_bytes
        time_slice = TimeSlice()
        while heads and records_left:
            *_, matches = heapq.heappop(heads)
            whole = matches.slices[0]
            count = _count_until(whole, heads[0][0]) if heads else whole.last - whole.first
            start = matches.next_offset
            piece, bytes_left = cut(whole.cached, start, start + min(count, records_left), bytes_left, first_of_page=not parts)
            if piece is None:
                break
            records_left -= piece.last - piece.first
            _move(piece, matches, parts)

            if matches.slices:
                heapq.heappush(heads, head(matches))
            elif matches.page.truncated:  # the next record of this partition may be the oldest
                break
            await time_slice.next_if_over()
        return parts


def _time_of(piece: Slice) -> int:
    """Return the log time of a slice's first record. Unlike a timestamp, it never goes backwards."""
    return piece.cached.log_times_of(piece.first, piece.first + 1)[0]


def _count_until(piece: Slice, time_ms: int) -> int:
    """Return how many records of a slice were stored up to a log time."""
    log_times_of = piece.cached.log_times_of
    return bisect_right(range(piece.first, piece.last), time_ms, key=lambda index: log_times_of(index, index + 1)[0])


def _move(piece: Slice, matches: _Matches, parts: list[Page]) -> None:
    """Move the first records of ``matches``, which ``piece`` names, to the end of ``parts``."""
    page = matches.page
    if not parts or parts[-1].uid != page.uid:
        start = matches.next_offset
        parts.append(FilteredPage(page.uid, start, start, page.log_start_offset, page.high_watermark, []))
    whole = matches.slices.popleft()
    if piece.last < whole.last:
        matches.slices.appendleft(Slice(whole.cached, piece.last, whole.last))
    parts[-1].slices.append(piece)
    parts[-1].next_offset = matches.next_offset
