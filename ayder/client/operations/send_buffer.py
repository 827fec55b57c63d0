"""The buffer of a producer, which sends its records in batches.

Only one batch is in flight at a time, which keeps the records in order. The next batch accumulates meanwhile, and
``batch_sizes.py`` limits its size. Batches are sent by a *loop*: a thread that exists while there are records, or a task that
runs during an ``async with`` block. If neither is available, the caller sends them, so an accepted record never depends on a
loop that does not exist.

A record is *queued* in ``entries``, then *in flight* in ``_batch``, and leaves both once it is *stored* or *dropped*. If a node
rejects a batch of a shared producer, the record at fault is found by halving the batch. Any other failure drops all records.
``senders.py`` decides which later records are dropped too, and who gets the error.
"""

from __future__ import annotations

import logging
import math
import os
from collections import deque
from collections.abc import Callable
from dataclasses import replace

from ayder.client import tracing
from ayder.client.errors import Invalid, OutcomeUnknown, Refused
from ayder.client.operations.batch_sizes import MIN_BYTES, BatchSizer
from ayder.client.operations.batches import batch_call
from ayder.client.operations.senders import Entry, Senders, State
from ayder.client.records import Message
from ayder.client.requests.buffered_sends import Sends
from ayder.client.requests.plans import Event, Plan, StopSignal, Wait, until_stopped
from ayder.client.requests.retry_policy import Call
from ayder.client.requests.session import Session

BATCH_RECORDS = 5_000
BATCH_BYTES = 4 << 20
WAITING_RECORDS = 10_000
WAITING_BYTES = 16 << 20
MAX_WAIT_S = 1.0
"""Maximum time, in seconds, that the producer waits for an event before it checks its state again."""
THREAD_IDLE_S = 0.1
"""Time, in seconds, after which an idle thread exits. The interpreter waits for that thread before it exits."""

logger = logging.getLogger("ayder.client")


class SendBuffer:
    """The unsent records of a producer in one process.

    It has no lock, so that a signal handler can flush it while the thread that it interrupted is adding a record. Any caller
    may append to ``entries``, but only the one that holds ``_claim`` removes from it.
    """

    def __init__(self, session: Session, path: str, linger: float, senders: Senders) -> None:
        self.entries: deque[Entry] = deque()
        """The records that are queued or in flight."""
        self.senders = senders
        self.loops: set[object] = set()
        """One token for each loop that is running."""
        self.wakeup = session.backend.event()
        """Wakes the loops."""
        self.loop_thread = 0
        """With an async client, the thread of the event loop."""
        self._session = session
        self._path = path
        self._linger = linger
        self._pid = os.getpid()
        self._bytes = 0
        self._sizer = BatchSizer(BATCH_BYTES)
        self._is_loop_idle = False
        self._hurried: Entry | None = None
        """The loops do not linger until this record is stored."""
        self._is_event_loop_running: Callable[[], bool] = lambda: True
        self._claim: dict[None, object] = {}
        """A non-blocking lock, held while a batch is sent. A caller takes it by storing a token with atomic ``setdefault``."""
        self._batch: tuple[Call[None], int] | None = None
        """The request in flight and its number of records. After a cancellation it is sent again with the same key."""
        self._abort = StopSignal()
        """Ends the request in flight."""
        self._suspects = 0
        """The number of records, from the oldest, among which a node has rejected one."""
        self._progress_events: set[Event] = set()
        session.buffers[id(self)] = self

    # -- the producer's callers --------------------------------------------------------------------------------------
    def add(self, entry: Entry) -> Plan[None]:
        """Queue a record. If there is no loop, wait until it is stored."""
        if not self._has_space():
            yield from self._wait_until(self._has_space)
        senders = self.senders
        senders.attribute(entry)
        waiters = entry.waiters
        if senders.has_failed and (error := senders.stop_of(entry)) is not None:
            yield from self._raise_stop(entry, error)
        size = len(entry.line)
        self._bytes += size
        self.entries.append(entry)
        if not (self.loops or self._ensure_loop()):
            yield from self._store_now(entry, waiters[0])
            return
        if self._is_loop_idle or (self._linger and self._fills_a_batch()):
            self._is_loop_idle = False
            self.wakeup.set()
        if senders.holds_commits:
            backend = self._session.backend
            place = self, backend.thread_id()
            if backend.is_async:
                self.loop_thread = backend.thread_id()
                self._is_event_loop_running = backend.running_check()
            for waiter in waiters:
                waiter.add(place, entry)

    def _raise_stop(self, entry: Entry, error: Exception) -> Plan[None]:
        """Raise the error of an earlier record. That lets the sender go on, so first drop the records that it has queued.

        In a thread or task that a handler has started, it excuses nothing, because nobody may look at the result of a ``send``.
        """
        queued = [each for each in self.entries.copy() if entry.waiters[0] in each.waiters[:1]]
        yield from self._wait_until(lambda: not queued or queued[-1].is_done)
        if entry.waiters[0].is_at_home():
            self.senders.take_own_error()
        raise error.with_traceback(None)

    def _store_now(self, entry: Entry, sender: Sends) -> Plan[None]:
        entry.answerer = sender
        self.senders.in_blocks.append(sender)
        try:
            yield from self._wait_until(lambda: entry.is_done)
            _raise(self.senders.take_own_error())
        finally:
            self.senders.in_blocks.remove(sender)

    def flush(self, limit_s: float = math.inf) -> Plan[None]:
        """Wait up to ``limit_s`` seconds until the records queued so far are stored, and raise the caller's error, if any."""
        earlier_error = self.senders.last_error
        yield from self.wait(limit_s)
        _raise(self.senders.take_error(earlier_error))

    def wait(self, limit_s: float = math.inf) -> Plan[None]:
        """Wait up to ``limit_s`` seconds until the records queued so far are stored or dropped."""
        if (newest := self.newest()) is not None:
            yield from self._wait_until(lambda: newest.is_done, limit_s)

    def newest(self) -> Entry | None:
        try:
            return self.entries[-1]
        except IndexError:  # there is no test first, because a loop may remove the record after it
            return None

    def give_up(self) -> None:
        """Drop all records at once, because the program is not going to wait for them."""
        self._fail_all(OutcomeUnknown("the producer was interrupted before its records were confirmed"))
        self._abort.set()
        self._notify()
        self.senders.take_unreported_error()  # closing the client must not replace the interruption with it

    def close(self) -> Plan[None]:
        """Flush on behalf of a client that is closing. The program cannot act on that error, so it excuses no sender."""
        if self._pid == os.getpid():
            yield from self.wait()
            _raise(self.senders.take_unreported_error())

    def unsent(self) -> list[Message]:
        queued = self.entries.copy()
        return [*self.senders.dropped(), *[entry.message for entry in queued if not entry.is_done]]

    def hurry(self) -> None:
        """Send the queued records without lingering. In another thread than its event loop's, this takes up to a second."""
        self._hurried = self.newest()
        backend = self._session.backend
        if not backend.is_async or self.loop_thread == backend.thread_id():
            self.wakeup.set()

    @property
    def is_suspended(self) -> bool:
        return self._pid != os.getpid() or not self._is_event_loop_running()

    # -- the loops ---------------------------------------------------------------------------------------------------
    def send_next(self, idle_s: float, is_stopping: Callable[[], bool]) -> Plan[None]:
        """Send one batch in the background, or wait up to ``idle_s`` seconds for a record."""
        self._is_loop_idle = True  # before the check, so that a record added just after it sets the event
        if not self.entries:
            yield Wait(self.wakeup, idle_s)
            return
        self._is_loop_idle = False
        now = self._session.policy.now
        deadline = now() + self._linger
        while (left := deadline - now()) > 0 and not (self._is_awaited() or self._fills_a_batch() or is_stopping()):
            yield Wait(self.wakeup, min(left, idle_s))
        if not (yield from self._send_batch()):
            yield Wait(self.wakeup, idle_s)

    def remove_loop(self, token: object) -> None:
        """Unregister a loop, so that waiting callers take over its work."""
        self.loops.discard(token)
        self._notify()

    def _ensure_loop(self) -> bool:
        """Start a thread if necessary and possible, and return whether there is a loop."""
        return bool(self.loops) or self._session.backend.spawn(self._send_until_idle())

    def _send_until_idle(self) -> Plan[None]:
        token = object()
        now = self._session.policy.now
        # A caller may add a record just before this thread unregisters, and start no new one. It is therefore checked again.
        while self.entries:
            self.loops.add(token)
            try:
                exit_at = now() + THREAD_IDLE_S
                while True:
                    is_busy = bool(self.entries)
                    if not is_busy and now() >= exit_at:
                        break
                    yield from self.send_next(THREAD_IDLE_S, self._session.backend.is_exiting)
                    if is_busy:
                        exit_at = now() + THREAD_IDLE_S
            finally:
                self.remove_loop(token)

    def _wait_until(self, is_done: Callable[[], bool], limit_s: float = math.inf) -> Plan[None]:
        """Wait for a condition or the time limit. Send the batches if there is no loop."""
        now = self._session.policy.now
        deadline = now() + limit_s
        progress = self._session.backend.event()
        self._progress_events.add(progress)
        try:
            self.wakeup.set()
            while not is_done() and (left := deadline - now()) > 0:
                has_sent = False
                if not self._ensure_loop():
                    has_sent = yield from self._send_batch(limit_s)
                if not has_sent:
                    yield Wait(progress, min(left, MAX_WAIT_S))
        finally:
            self._progress_events.discard(progress)

    # -- batches -----------------------------------------------------------------------------------------------------
    def _send_batch(self, limit_s: float = math.inf) -> Plan[bool]:
        """Send the oldest records, if any. Return ``False`` if another caller is already sending."""
        token = object()
        try:
            if self._claim.setdefault(None, token) is not token:
                return False
            if self._abort.is_set:
                self._abort = StopSignal()
            self._remove_dropped()
            if self.entries:
                yield from self._store_batch(limit_s)
        except Exception as error:
            self._fail_all(error)
            self._remove_dropped()
        finally:
            if self._claim.get(None) is token:
                self._claim.clear()
                self._notify()
                if self.entries or len(self.loops) > 1:  # another loop may be waiting for its turn
                    self.wakeup.set()
        return True

    def _store_batch(self, limit_s: float) -> Plan[None]:
        """Send the batch in flight, or else the next. If the node finds its upload too slow, leave its records queued."""
        is_first_attempt = self._batch is None
        request, count = self._batch = self._batch or self._next_batch()
        began = self._session.policy.now()
        try:
            request = yield from self._execute_or_untrace(request, count, limit_s)
        except Refused as error:
            if not (is_first_attempt and self._split_batch(error, request, count)):
                raise
            return
        if not self._abort.is_set:
            self._sizer.record(len(request.body), self._session.policy.now() - began)
            self._remove(count)

    def _execute_or_untrace(self, request: Call[None], count: int, limit_s: float) -> Plan[Call[None]]:
        """Send a batch, without its trace headers if they exceed the node's limit. Return the request that succeeded."""
        try:
            yield from self._execute(request, limit_s)
        except Invalid as error:
            untraced = b"\n".join([entry.untraced_line or entry.line for entry in self._oldest(count)])
            if untraced == request.body or not tracing.exceeds_header_limit(error):
                raise
            request = replace(request, body=untraced)
            self._batch = request, count
            yield from self._execute(request, limit_s)
        return request

    def _split_batch(self, error: Refused, request: Call[None], count: int) -> bool:
        """Prepare to go on after a node has rejected the batch in flight. Return ``False`` if all records must be dropped."""
        if error.code == "request_timeout" and count > 1 and len(request.body) > MIN_BYTES:
            self._sizer.record_timeout()
        elif self.senders.state is not State.SHARED:
            return False
        elif count > 1:
            self._suspects = count
        else:
            logger.error("a record for %s was rejected: %s", self._path, error)
            self.senders.fail(self._oldest(1), error)
            self._suspects = 0
        self._batch = None
        self._remove_dropped()
        return True

    def _fail_all(self, error: Exception) -> None:
        if lost := [entry for entry in self.entries.copy() if not entry.is_done]:
            # The program may exit without another call that could raise the error.
            logger.error("%d record(s) sent to %s are not known to be stored: %s", len(lost), self._path, error)
            self.senders.fail(lost, error)

    def _remove_dropped(self) -> None:
        """Remove the oldest records while they are dropped, or follow one of their sender's that is."""
        if self._batch is not None and not self.entries[self._batch[1] - 1].is_done:
            return
        while self.entries:
            entry = self.entries[0]
            if not entry.is_done:
                if (error := self.senders.stop_of(entry)) is None:
                    return
                self.senders.drop(entry, error)
            self._remove(1)

    def _oldest(self, count: int) -> list[Entry]:
        return list(self.entries.copy())[:count]

    def _execute(self, request: Call[None], limit_s: float) -> Plan[None]:
        if limit_s < math.inf:
            request = replace(request, timeout=limit_s)
        elif upload_s := self._sizer.upload_s(len(request.body)):
            request = replace(request, upload_s=upload_s)
        return until_stopped(self._session.policy.execute(request), self._abort)

    def _next_batch(self) -> tuple[Call[None], int]:
        lines: list[bytes] = []
        size = 0
        limit = (self._suspects + 1) // 2 or BATCH_RECORDS
        limit_bytes = self._sizer.limit_bytes
        for entry in self.entries.copy():
            size += len(entry.line) + 1
            is_stopped = self.senders.has_failed and self.senders.stop_of(entry) is not None
            if lines and (is_stopped or len(lines) == limit or size > limit_bytes):
                break
            lines.append(entry.line)
        return batch_call(self._path, b"\n".join(lines), self._session.new_key(), lambda _reply: None), len(lines)

    def _remove(self, count: int) -> None:
        self._batch = None
        self._suspects = max(0, self._suspects - count)
        stored = [self.entries.popleft() for _ in range(count)]
        size = sum([len(entry.line) for entry in stored])
        self._bytes -= size
        for entry in stored:
            entry.is_done = True
            entry.waiters = ()  # they refer to it, and a cycle would wait for the garbage collector
            entry.answerer = None

    def _notify(self) -> None:
        for event in self._progress_events.copy():
            event.set()

    def _is_awaited(self) -> bool:
        return bool(self._progress_events) or (self._hurried is not None and not self._hurried.is_done)

    def _has_space(self) -> bool:
        return not self.entries or (len(self.entries) < WAITING_RECORDS and self._bytes < WAITING_BYTES)

    def _fills_a_batch(self) -> bool:
        return len(self.entries) >= BATCH_RECORDS or self._bytes >= self._sizer.limit_bytes


def _raise(error: Exception | None) -> None:
    if error is not None:
        raise error.with_traceback(None)
