"""Rejects a duplicate produce request whose record keys differ from those of the stored records (ADR 0011).

The digest that is stored with an idempotency key covers only the request's body, and a record key can come from the URL. One
event that is sent to two customers under the same idempotency key would therefore look like a retry, and the second would be
lost. The digest cannot change, because a retry may reach a node of another release. So once the state machine has found a
duplicate, the leader reads the stored records and compares their keys. A request that is not a duplicate reads nothing.

A record that has been deleted or erased, or that cannot be read, matches any key.

Invariant: checks finish in the order of their submission, so the results of a batch keep the order of its partitions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic_ns
from typing import Final, NamedTuple

import msgspec
import trio

from ayder.broker.reading.record_reader import Fetcher, Page
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.partition import Partition
from ayder.broker.writing.pending_block import AppendWaiter
from ayder.model.erasure import ERASED_HEADERS
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.runs import Run, encode_one

_MAX_WAITING: Final = 10_000
_PAGE_BYTES: Final = 1 << 20
_ALL_BYTES: Final = 1 << 62


class Duplicate(NamedTuple):
    """The records of a request for one partition, and where the first use of its idempotency key stored its records."""

    uid: int
    base_offset: int
    count: int  # type: ignore[assignment]  # hides tuple.count, which has no use here
    sent: Run

    def differs_from(self, page: Page) -> bool:
        """Return whether any record of ``page``, which is a part of the stored records, has another key."""
        for piece in page.slices:
            run = piece.cached.run
            is_whole_request = (piece.cached.base_offset, run.count) == (self.base_offset, self.count)
            if is_whole_request and run.encoded_keys() == self.sent.encoded_keys():
                continue
            start = piece.cached.base_offset + piece.first - self.base_offset
            stored = run.keys(piece.first, piece.last)
            sent = self.sent.keys(start, start + len(stored))
            for index, stored_key, sent_key in zip(range(piece.first, piece.last), stored, sent, strict=True):
                if stored_key != sent_key and not _is_erased(run, index):
                    return True
        return False

    def fits(self, partition: Partition) -> bool:
        """Return whether the request has as many records here as the first. Other keys can spread a batch differently."""
        return self.count == self.sent.count and self.base_offset + self.count <= partition.next_offset

    def unread(self, partition: Partition, offset: int) -> range:
        """Return the offsets of the stored records from ``offset`` on, without those that retention has deleted."""
        return range(max(offset, partition.log_start_offset), self.base_offset + self.count)

    def error(self) -> AyderError:
        return AyderError(
            ErrorCode.IDEMPOTENCY_KEY_REUSED,
            "this idempotency key was already used with a different record key; nothing was written, and the original write "
            "is unchanged",
            offset=self.base_offset,
        )


def _is_erased(run: Run, index: int) -> bool:
    return run.headers(index, index + 1) == [ERASED_HEADERS] and not run.value(index)


def run_with_key(key: bytes) -> Run:
    """Return the ``Duplicate.sent`` of a single record, of which only the key is compared."""
    return Run(encode_one(0, 0, b"", key, b""))


class _Check(NamedTuple):
    duplicate: Duplicate
    waiter: AppendWaiter
    acknowledge: Callable[[], None]


class DuplicateKeys:
    """Compares the record keys of duplicates. Records in memory are compared at once, and others by ``run``."""

    def __init__(self, state: StateMachine, fetcher: Fetcher) -> None:
        self._state = state
        self._fetcher = fetcher
        self._waiting: deque[_Check] = deque()
        self._has_work = trio.Event()

    def for_record(self, waiter: AppendWaiter, uid: int, key: bytes) -> AppendWaiter:
        """Return the waiter to submit in place of ``waiter``, for one record with an idempotency key."""
        return _CheckingWaiter(self, waiter, uid, key, b"", waiter.deadline_ns)

    def for_run(self, waiter: AppendWaiter, uid: int, run: bytes) -> AppendWaiter:
        """Like ``for_record``, for the encoded records that a request has for one partition."""
        return _CheckingWaiter(self, waiter, uid, b"", run, waiter.deadline_ns)

    def for_batch(self, waiters: Sequence[AppendWaiter], runs: Sequence[tuple[int, bytes]]) -> Sequence[AppendWaiter]:
        """Like ``for_run``, for each (partition uid, encoded records) pair of a request."""
        return [self.for_run(waiter, uid, run) for waiter, (uid, run) in zip(waiters, runs, strict=True)]

    def check(self, duplicate: Duplicate, waiter: AppendWaiter, acknowledge: Callable[[], None]) -> None:
        """Call ``acknowledge`` if the keys are the same, and otherwise ``waiter.failed``. Either may happen later."""
        if not self._waiting:
            partition = self._state.catalogue.partition(duplicate.uid)
            is_same = True if partition is None else self.is_same_in_memory(duplicate, partition)
            if is_same is not None:
                _finish(_Check(duplicate, waiter, acknowledge), None if is_same else duplicate.error())
                return
        if len(self._waiting) >= _MAX_WAITING:
            waiter.failed(AyderError(ErrorCode.OVERLOADED, "too many repeated requests are waiting for the disk; retry later"))
            return
        self._waiting.append(_Check(duplicate, waiter, acknowledge))
        self._has_work.set()

    def is_same_in_memory(self, duplicate: Duplicate, partition: Partition) -> bool | None:
        """Return whether the keys are the same, or ``None`` if that needs the disk. A rocket topic never does."""
        if not duplicate.fits(partition):
            return False
        offsets = duplicate.unread(partition, duplicate.base_offset)
        if not offsets:
            return True
        page = self._fetcher.from_memory(partition, offsets.start, len(offsets), _ALL_BYTES)
        return None if page is None else not duplicate.differs_from(page)

    async def run(self) -> None:
        """Finish the checks that need the disk, and those that were submitted after them."""
        while True:
            while self._waiting:
                await trio.lowlevel.checkpoint()
                check = self._waiting[0]  # it stays in the queue, so that no later check overtakes it
                error: AyderError | None = _unknown_outcome()
                try:
                    if monotonic_ns() < check.waiter.deadline_ns:
                        error = None if await self._is_same(check.duplicate) else check.duplicate.error()
                finally:
                    self._waiting.popleft()
                    _finish(check, error)
            self._has_work = trio.Event()
            await self._has_work.wait()

    async def _is_same(self, duplicate: Duplicate) -> bool:
        partition = self._state.catalogue.partition(duplicate.uid)
        if partition is None:
            return True
        if not duplicate.fits(partition):
            return False
        offsets = duplicate.unread(partition, duplicate.base_offset)
        while offsets:
            try:
                page = await self._fetcher.fetch(partition, offsets.start, len(offsets), _PAGE_BYTES, read_ahead=False)
            except AyderError:  # the topic was deleted, or the records are damaged
                return True
            # If retention has moved the page's start, it could include records of other requests.
            if page.start_offset == offsets.start:
                if duplicate.differs_from(page):
                    return False
                offsets = duplicate.unread(partition, page.next_offset)
            else:
                offsets = duplicate.unread(partition, page.start_offset)
        return True


def _unknown_outcome() -> AyderError:
    message = "this idempotency key is known, but its record could not be read in time; it is safe to retry with the same key"
    return AyderError(ErrorCode.COMMIT_TIMEOUT, message)


def _finish(check: _Check, error: AyderError | None) -> None:
    if error is None:
        check.acknowledge()
    else:
        check.waiter.failed(error)


class _CheckingWaiter(msgspec.Struct, eq=False):
    """Passes a result on to ``waiter``, but that of a duplicate only after the check. Implements ``AppendWaiter``."""

    checks: DuplicateKeys
    waiter: AppendWaiter
    uid: int
    key: bytes
    run: bytes
    """The request's encoded records, or empty if it has a single one, whose key is ``key``."""
    deadline_ns: int
    done: bool = False
    early: bool = False

    def appended(self, base_offset: int, count: int, log_index: int, duplicate: bool) -> None:
        if not duplicate:
            self.waiter.appended(base_offset, count, log_index, duplicate)
            return
        sent = Run(self.run) if self.run else run_with_key(self.key)
        acknowledge = partial(self.waiter.appended, base_offset, count, log_index, duplicate)
        self.checks.check(Duplicate(self.uid, base_offset, count, sent), self.waiter, acknowledge)

    def written(self, base_offset: int, count: int, log_index: int) -> None:
        """Never called, because only the commit shows whether a request with an idempotency key is a duplicate."""

    def failed(self, error: AyderError) -> None:
        self.waiter.failed(error)
