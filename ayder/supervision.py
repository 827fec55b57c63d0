"""The policy for unexpected exceptions in a node's background work (ADR 0043).

Every long-running task is a ``Task`` with a stable name and one of two policies. An exception in a ``FATAL`` task stops the
node. A ``RESTART`` task is started again after a delay. A task that works on many subjects (topics, queues, segments) also
isolates them from each other::

    for topic in topics:
        if supervisor.is_due("retention", topic.name):
            with supervisor.contain("retention", topic.name):
                trim(topic)

To *contain* an exception is to log and suppress it, so that the node keeps running. A ``FatalError``, or an exception that leaves
a ``fatal_on_error`` block, is never contained, whichever task it reaches.

The retry delay of a task or subject starts at ``FIRST_DELAY_S`` and doubles up to ``MAX_DELAY_S``. A failure stays *current*,
and is shown by ``/ready``, for ``RECOVERY_S`` after its last occurrence. The logger ``ayder.supervision`` reports only contained
failures, at most once a minute for each task and exception type.
"""

from __future__ import annotations

import enum
import logging
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import attrs
import trio

from ayder.model.callbacks import CallbackGuard
from ayder.model.errors import FatalError

logger = logging.getLogger("ayder.supervision")

FIRST_DELAY_S: Final = 1.0
MAX_DELAY_S: Final = 30.0
RECOVERY_S: Final = 120.0
_LOG_INTERVAL_S: Final = 60.0
_FATAL_NOTE: Final = "The node cannot safely continue after this error."
_CALLBACKS: Final = "callbacks"
"""The name under which failures of callbacks are reported, as if they were a task."""
_WHOLE_TASK: Final = ""
"""The subject of a failure that ended the task itself."""


class Policy(enum.Enum):
    """The response to an unexpected exception in a task."""

    FATAL = "fatal"
    """The node stops, because its disk or its replicated state can no longer be trusted."""
    RESTART = "restart"
    """The failure is reported, and the task is started again after a delay."""


@attrs.frozen
class Task:
    """A long-running task. Its name appears in logs, warnings and metric labels. A task whose ``run`` returns is finished."""

    name: str
    policy: Policy
    run: Callable[..., Awaitable[object]]


@attrs.frozen
class _Failure:
    """The latest failure of a task or subject. ``at`` is in seconds on the supervisor's clock."""

    at: float
    delay_s: float
    error_type: str


@contextmanager
def fatal_on_error(*expected: type[Exception]) -> Iterator[None]:
    """Make any exception that leaves the block stop the node, unless it has one of the ``expected`` types."""
    try:
        yield
    except expected:
        raise
    except Exception as error:
        mark_fatal(error)
        raise


def mark_fatal(error: BaseException) -> None:
    """Make this exception stop the node, whichever task it reaches. Its type is kept, because that decides the exit status."""
    if not _is_fatal(error):
        error.add_note(_FATAL_NOTE)


def _is_fatal(error: BaseException) -> bool:
    if isinstance(error, FatalError) or _FATAL_NOTE in getattr(error, "__notes__", ()):
        return True
    return isinstance(error, BaseExceptionGroup) and any(map(_is_fatal, error.exceptions))


def _type_name(error: BaseException) -> str:
    return _type_name(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else type(error).__name__


def _default_clock() -> Callable[[], float]:
    """Return Trio's clock in a form that worker threads can call too, or the system's if Trio is not running."""
    try:
        return trio.lowlevel.current_clock().current_time
    except RuntimeError:
        return time.monotonic


class Supervisor:
    """Runs one node's tasks under their policies, and keeps their recent failures. ``clock`` returns seconds.

    ``contain``, ``is_due`` and ``report`` may also be called in worker threads.
    """

    def __init__(self, clock: Callable[[], float] | None = None) -> None:
        self._clock = clock or _default_clock()
        self._lock = threading.Lock()
        self._failures: dict[tuple[str, str], _Failure] = {}
        """The current failures by task and subject, oldest first."""
        self._logged_at: dict[tuple[str, str], float] = {}
        """When a failure was last logged, by task and exception type."""
        self._totals: Counter[str] = Counter()
        self.tasks: dict[str, Task] = {}
        """Every task that has been started, by name."""
        self.callbacks = CallbackGuard(partial(self.report, _CALLBACKS, _WHOLE_TASK))
        """Logs and suppresses the exceptions of response callbacks and listeners."""

    # -- tasks ----------------------------------------------------------------------------------------------------
    def start_soon(self, nursery: trio.Nursery, *tasks: Task) -> None:
        for task in tasks:
            self.tasks[task.name] = task
            nursery.start_soon(self.run, task, name=task.name)

    async def start(self, nursery: trio.Nursery, task: Task) -> Any:
        """Start a ``FATAL`` task that takes a ``task_status``, like ``nursery.start``."""
        assert task.policy is Policy.FATAL, "a task can report only once that it has started"
        result = await nursery.start(task.run, name=task.name)
        self.tasks[task.name] = task
        return result

    async def run(self, task: Task) -> None:
        """Run a task under its policy until it returns or is cancelled."""
        if task.policy is Policy.FATAL:
            await task.run()
            return
        while True:
            is_finished = False
            with self.contain(task.name, _WHOLE_TASK):
                await task.run()
                is_finished = True
            if is_finished:
                return
            await trio.sleep(self.retry_delay(task.name, _WHOLE_TASK))

    # -- subjects -------------------------------------------------------------------------------------------------
    @contextmanager
    def contain(self, task: str, subject: str) -> Iterator[None]:
        """Report and suppress an exception in the block, unless it is fatal. Cancellation propagates."""
        try:
            yield
        except Exception as error:
            self.report(task, subject, error)
        except BaseExceptionGroup as group:  # some of a nursery's tasks were cancelled while others failed
            failed, rest = group.split(Exception)
            if failed is None or rest is None or _is_fatal(group):
                raise
            self.report(task, subject, failed)
            raise rest from None

    def is_due(self, task: str, subject: str) -> bool:
        """Return whether ``task`` may work on ``subject``, such as a topic. It may not during the delay after a failure."""
        return not self._failures or not self.retry_delay(task, subject)

    def retry_delay(self, task: str, subject: str) -> float:
        """Return the seconds until ``task`` should retry its failed work on ``subject``, such as a topic, or 0 if it may now."""
        failure = self._failures.get((task, subject))
        return 0.0 if failure is None else max(0.0, failure.at + failure.delay_s - self._clock())

    def report(self, task: str, subject: str, error: Exception) -> None:
        """Record an exception that the caller has caught, or raise it again if it is fatal."""
        if _is_fatal(error):
            raise error
        error_type = _type_name(error)
        with self._lock:
            now = self._clock()
            self._forget_recovered(now)
            last = self._failures.pop((task, subject), None)
            delay_s = FIRST_DELAY_S if last is None else min(2 * last.delay_s, MAX_DELAY_S)
            self._failures[task, subject] = _Failure(now, delay_s, error_type)
            self._totals[task] += 1
            logged_at = self._logged_at.get((task, error_type))
            if logged_at is not None and now < logged_at + _LOG_INTERVAL_S:
                return
            self._logged_at[task, error_type] = now
        fields = {"task": task, "subject": subject, "failures": self._totals[task]}
        logger.error("background work failed; the node keeps running", exc_info=error, extra=fields)

    # -- status ---------------------------------------------------------------------------------------------------
    def _forget_recovered(self, now: float) -> None:
        while self._failures:
            oldest = next(iter(self._failures))
            if now < self._failures[oldest].at + RECOVERY_S:
                return
            del self._failures[oldest]

    def failing(self) -> dict[str, str]:
        """Return the type of the latest exception of each task that has a current failure."""
        with self._lock:
            self._forget_recovered(self._clock())
            return {task: failure.error_type for (task, _), failure in self._failures.items()}

    def totals(self) -> dict[str, int]:
        """Return the number of logged and suppressed failures since the node started, by task."""
        with self._lock:
            restartable = {name: 0 for name, task in self.tasks.items() if task.policy is Policy.RESTART}
            return {**restartable, _CALLBACKS: 0, **self._totals}

    def warnings(self) -> list[str]:
        """Return one message per failing task. Subjects and exception messages may be confidential, so only the log has them."""
        return [
            f"background work failed recently: {task} raised {error_type}; see the log"
            for task, error_type in sorted(self.failing().items())
        ]
