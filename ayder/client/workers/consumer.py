"""The consumer behind ``Group.consume``, which commits at an interval instead of after each record.

The *loop* reads records and calls the handler, in a thread or task of its own. The caller of ``consume`` *supervises*: it commits
what the loop has handled, so neither a long poll nor a slow handler delays a commit. A consumer has three phases:

1. It runs until the read ends, something fails, or ``stop`` is called, by a signal or by closing the client.
2. After ``stop``, the loop starts no further record. A running handler has the grace period to return.
3. The supervisor abandons the loop, and commits once more. A record whose handler returns after that is not committed.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Generic

from ayder.client.errors import OutcomeUnknown, Unavailable
from ayder.client.reading import R
from ayder.client.requests.plans import CallHandler, Pages, Pause, Plan, RunConsumer, StopSignal, Wait, until_stopped
from ayder.client.requests.session import Session
from ayder.client.workers.attempts import reject_unfinished
from ayder.client.workers.worker_pool import POLL_S

STOPPING_COMMIT_S = 5.0
"""The time limit of a commit once the consumer has been told to stop."""
_CHECKPOINT_INTERVAL_S = 0.005
"""How often the loop lets other tasks run. A handler that never awaits would otherwise keep the supervisor from committing."""

logger = logging.getLogger("ayder.client")


class Consumer(Generic[R]):
    """Calls ``handler`` with the records of ``reader``. ``commit`` takes records and a timeout, or ``None`` for the client's."""

    def __init__(
        self,
        session: Session,
        reader: Pages[R],
        handler: Callable[[R], object],
        commit: Callable[[Sequence[R], float | None], Plan[object]],
        *,
        commit_interval: float,
        grace: float,
    ) -> None:
        self.stopped = StopSignal()
        self.is_signalled = False
        self.cancel_loop: Callable[[], None] = lambda: None
        """Set by the backend to cancel the loop's task. A thread cannot be cancelled."""
        self._now = session.policy.now
        self._is_async = session.backend.is_async
        self._reader = reader
        self._handler = handler
        self._send_commit = commit
        self._commit_interval = commit_interval
        self._grace = grace
        self._grace_until = math.inf
        self._error: BaseException | None = None
        self._is_handling = False
        self._is_loop_over = False
        """Whether the loop has ended or been abandoned."""
        self._loop_ended = session.backend.event()
        self._lock = session.backend.lock()
        self._uncommitted: dict[tuple[str, int], R] = {}
        """The last handled record of each topic and partition, until it is committed."""
        session.buffers[id(self)] = self  # so that closing the client calls ``close``

    def run(self, *, signals: bool) -> Plan[None]:
        """Run until the last commit, and then raise the error that stopped the consumer, if any."""
        yield RunConsumer(self, signals)
        if self._error is not None:
            raise self._error

    def stop(self, *, at_once: bool = False) -> None:
        """Start the grace period, or end it with ``at_once``. This is safe in any thread and in a signal handler."""
        self._grace_until = min(self._grace_until, self._now() + (0 if at_once else self._grace))
        self.stopped.set()

    def close(self) -> Plan[None]:
        self.stop()
        yield from ()

    def _fail(self, error: BaseException) -> None:
        if self._error is None:
            self._error = error
        self.stop()

    # -- the loop ----------------------------------------------------------------------------------------------------
    @contextmanager
    def running_loop(self) -> Iterator[None]:
        """The backend runs ``loop`` in this block, which keeps any exception for ``run`` to raise."""
        try:
            yield
        except BaseException as error:
            if not self._is_loop_over:
                self._fail(error)
        finally:
            self._is_loop_over = True
            self._loop_ended.set()

    def loop(self) -> Plan[None]:
        while (page := (yield from until_stopped(self._reader.next_page(), self.stopped))) is not None:
            checkpoint_at = self._now() + _CHECKPOINT_INTERVAL_S
            for record in page:
                self._is_handling = True  # before the check, or the supervisor could miss a handler that is about to start
                if self.stopped.is_set:
                    return
                reject_unfinished((yield CallHandler(self._handler, record)))
                self._note_handled(record)

                if self._is_async and self._now() >= checkpoint_at:
                    yield Pause(0)
                    checkpoint_at = self._now() + _CHECKPOINT_INTERVAL_S

    def _note_handled(self, record: R) -> None:
        with self._lock:
            if not self._is_loop_over:  # a handler that was cancelled may have returned early
                self._uncommitted[record.topic, record.partition] = record
        self._is_handling = False

    # -- the supervisor ----------------------------------------------------------------------------------------------
    def supervise(self) -> Plan[None]:
        """Commit until the loop is over, and once more. If this is interrupted, call ``stop`` and run it again."""
        commit_at = self._now() + self._commit_interval
        while self._must_wait_for_loop():
            yield Wait(self._loop_ended, max(0.0, min(POLL_S, commit_at - self._now())))
            if self._now() >= commit_at and self._must_wait_for_loop():
                commit_at = self._now() + self._commit_interval
                yield from self._commit(is_last=False)

        if not self._is_loop_over:
            self._is_loop_over = True
            if self._is_handling:
                logger.warning("the consumer has stopped before its handler returned, so that record will be read again")
            self.cancel_loop()
        yield from self._commit(is_last=True)

    def _must_wait_for_loop(self) -> bool:
        if self._is_loop_over:
            return False
        if self.stopped.is_set:
            return self._is_handling and self._now() < self._grace_until
        return True

    def _commit(self, *, is_last: bool) -> Plan[None]:
        """Commit the handled records. An outage is an error only at the end of a read, which would otherwise look complete."""
        try:
            yield from until_stopped(self._commit_within(None), self.stopped)
            if self.stopped.is_set and (is_last or self._must_wait_for_loop()):
                yield from self._commit_within(STOPPING_COMMIT_S)
        except (Unavailable, OutcomeUnknown) as error:
            if is_last and not self.stopped.is_set:
                self._fail(error)
            else:
                logger.warning("a commit has failed, so handled records may be read again: %s", error)
        except Exception as error:
            self._fail(error)

    def _commit_within(self, timeout: float | None) -> Plan[None]:
        with self._lock:
            sent = self._uncommitted.copy()
        yield from self._send_commit(list(sent.values()), timeout)
        with self._lock:
            self._uncommitted = {key: record for key, record in self._uncommitted.items() if record is not sent.get(key)}
