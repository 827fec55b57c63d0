"""Reading one key of a topic without a request for each partition.

A key is usually in one partition, but the client cannot know which. ``KeyReader`` therefore begins with one page of the whole
topic. If that page has all the key's records, it puts them in the order in which ``Reader`` would return them. Otherwise it
discards the page, and a ``Reader`` reads only the partitions that may have the key.

A following read continues from the page's cursor. With ``own_partition`` it always does, so that it follows its key when
partitions are added.
"""

from __future__ import annotations

import heapq
import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import groupby
from json import loads
from operator import attrgetter
from typing import TypeAlias
from urllib.parse import quote

from ayder.client.errors import NotFound
from ayder.client.filters import Filter
from ayder.client.reading import MAX_BUFFERED_BYTES, SKIPPED, Options, Reader, from_parameter, is_several
from ayder.client.records import Record, records_of
from ayder.client.requests.following import Following
from ayder.client.requests.plans import Follower, Plan, Reply
from ayder.client.requests.retry_policy import Call, RetryPolicy, json_of

Time: TypeAlias = datetime | timedelta | int | str
"""A bound on timestamps: a ``datetime``, a ``timedelta`` before now, milliseconds since the Unix epoch, or RFC 3339 text."""

logger = logging.getLogger("ayder.client")


def time_parameter(name: str, time: Time | None, now: datetime) -> int | str | None:
    """Convert ``since`` or ``until`` to the API's parameter. Raises ``ValueError`` or ``TypeError``."""
    if isinstance(time, datetime | timedelta):
        return from_parameter(time, now).removeprefix("time:")
    if isinstance(time, bool) or not isinstance(time, int | str | None):
        raise TypeError(f"{name} must be a datetime, a timedelta or an int of milliseconds, not {type(time).__name__}")
    if time == "":
        raise ValueError(f"{name} must not be empty; omit it for an open-ended range")
    return time


def check_partition_options(topic: str, options: Options, *, own_partition: bool, end_offset: int | None) -> None:
    """Raise ``ValueError`` or ``TypeError`` if a read cannot have this ``own_partition`` or ``end_offset``."""
    if own_partition and (options.partitions is not None or is_several(topic)):
        raise ValueError("own_partition needs a single topic, and cannot be combined with partition")
    if end_offset is None:
        return
    if not isinstance(end_offset, int):
        raise TypeError(f"end_offset must be an int, not {type(end_offset).__name__}")
    if not own_partition and len(options.partitions or ()) != 1:
        raise ValueError("end_offset needs one partition: pass partition, or key and own_partition=True")
    if options.follow or options.idle_timeout is not None:
        raise ValueError("end_offset cannot be combined with follow or idle_timeout")


class KeyReader(Follower):
    """Fetches the records that ``key_filter`` selects, one page at a time. It has a key, and ``options`` name no partition."""

    def __init__(self, policy: RetryPolicy, topic: str, key_filter: Filter, options: Options) -> None:
        self._following = Following(policy, options.idle_timeout, follow=options.follow)
        self.follows = self._following.is_enabled
        self._policy = policy
        self._topic = topic
        self._path = f"/broker/topics/{quote(topic, safe='')}"
        self._filter = key_filter
        self._options = options
        self._rest: Reader[Record] | None = None
        """The reader of whatever the first page did not return."""
        self._is_finished = options.limit == 0

    def wake_at(self, time: float) -> None:
        """Make ``next_page`` stop waiting for new records at this time."""
        self._following.wake_at = time

    def next_page(self) -> Plan[Sequence[Record] | None]:
        if self._rest is not None:
            self._rest.wake_at(self._following.wake_at)
            return (yield from self._rest.next_page())
        if self._is_finished:
            return None

        try:
            return (yield from self._first_page())
        except NotFound as error:
            if self.follows and self._following.is_over:
                return None
            if (self._options.start or "").startswith(("latest", "tail:", "last:")):  # all of the topic will be new
                self._options = replace(self._options, start="earliest")
            yield from self._following.wait_for_topic(error)
            return []

    def _first_page(self) -> Plan[list[Record]]:
        start = self._options.start or "earliest"
        if self._filter.has_own_partition:
            return (yield from self._from({"offset" if start.isdecimal() else "from": start}))
        if start.isdecimal():
            return (yield from self._from_offset(int(start)))
        if start.startswith("tail:"):  # it counts the records of all keys and partitions together, unlike the node
            return self._read_partitions(None)
        return (yield from self._from({"from": start}))

    def _from(self, where: Mapping[str, object], first_offset: int = 0) -> Plan[list[Record]]:
        """Begin at a position that the node understands, and leave out the records before ``first_offset``."""
        limit = self._options.filtered_page_limit(self._options.limit)
        reply = yield from self._request({**where, "limit": limit, **self._filter.parameters})
        self._filter.require_bounds_applied("ayder-bounded" in reply.headers)
        records = records_of(self._topic, reply.body, Record, self._filter.matches_key)

        needs_cursor = self.follows and self._filter.has_own_partition
        if reply.headers["ayder-truncated"] == "false" or needs_cursor:
            return self._accept([record for record in records if record.offset >= first_offset], reply)
        unread = reply.headers.get("ayder-unread-partitions")  # the node leaves out a long list
        if self.follows or unread is None:
            return self._read_partitions(None)
        return self._read_partitions(sorted({*loads(unread), *[record.partition for record in records]}))

    def _from_offset(self, offset: int) -> Plan[list[Record]]:
        """Begin at the same offset in each partition, which a page of the whole topic cannot."""
        info = yield from self._following.execute(Call("GET", self._path, json_of, changes=False))
        was_deleted = any(offset < partition["log_start_offset"] for partition in info["partitions"])
        is_ahead = any(offset > partition["high_watermark"] for partition in info["partitions"])
        if was_deleted or (is_ahead and self.follows):  # ``Reader`` raises, or waits for that offset
            return self._read_partitions(None)
        return (yield from self._from({"from": "earliest"}, offset))

    def _request(self, parameters: Mapping[str, object]) -> Plan[Reply]:
        query = {**parameters, "max_bytes": MAX_BUFFERED_BYTES}
        headers = {"accept": "application/octet-stream"}
        request = Call("GET", f"{self._path}/records", lambda reply: reply, query, headers=headers, changes=False)
        return self._following.execute(request)

    def _accept(self, records: list[Record], reply: Reply) -> list[Record]:
        """Return the first page's records for the caller. A following read continues after that page."""
        if skipped := reply.headers.get("ayder-skipped"):
            logger.warning("%s: skipped %s of topic %s", SKIPPED, skipped, self._topic)
        records, left = self._options.select(_by_timestamp(records), self._options.limit)
        if self.follows:
            self._rest = Reader(self._policy, self._topic, Record, replace(self._options, limit=left))
            self._rest.follow_from(reply.headers["ayder-next-cursor"])
        else:
            self._is_finished = True
        return records

    def _read_partitions(self, numbers: Sequence[int] | None) -> list[Record]:
        """Let a ``Reader`` start again in these partitions, or in all. Return an empty page."""
        options = replace(self._options, partitions=numbers, record_filter=self._filter.for_named_partitions())
        self._rest = Reader(self._policy, self._topic, Record, options)
        return []


def _by_timestamp(records: list[Record]) -> list[Record]:
    """Merge the partitions by timestamp, as ``Reader`` does. Each stays in order, whatever its timestamps."""
    in_partitions = sorted(records, key=attrgetter("partition"))
    partitions = [list(group) for _, group in groupby(in_partitions, attrgetter("partition"))]
    return list(heapq.merge(*partitions, key=attrgetter("timestamp_ms")))
