"""``ayder work --share``: runs a program for each record of this member's partitions, one after another, with retries.

The ``Supervisor`` handles signals and timeouts instead of the consumer, because a program must have exited before its record is
tried again.
"""

from __future__ import annotations

import argparse
import math
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from ayder.cli.exit_codes import UsageError
from ayder.cli.output.standard_streams import is_output_closed
from ayder.cli.parsing.values import duration_ms
from ayder.cli.runner import Options, value_of
from ayder.cli.subprocesses import Supervisor
from ayder.client import Group, PermanentError, Record, reading
from ayder.client.groups import HANDLER_TIMEOUT_S
from ayder.client.workers.failures import ChildFailure, HandlerTimeout
from ayder.client.workers.retry_settings import DEFAULT_BACKOFF_S, RetrySettings
from ayder.client.workers.turn import Handling

_COMMIT_S: Final = 1.0


def add_sharing_arguments(parser: argparse.ArgumentParser) -> None:
    sharing = parser.add_argument_group("sharing")
    sharing.add_argument(
        "--share", action="store_true", help="divide the partitions among the group's running consumers, instead of using a queue"
    )
    sharing.add_argument(
        "--dead-letter", metavar="TOPIC", help="topic that receives a record after its last attempt (default: retry forever)"
    )
    sharing.add_argument(
        "--attempts",
        metavar="N",
        type=value_of(_attempts),
        help="maximum attempts, which requires --dead-letter (default: 5); with unlimited, only --dead-letter-on or a record's "
        "third timeout makes a dead letter",
    )
    sharing.add_argument(
        "--backoff",
        metavar="TIME[,TIME]",
        type=value_of(lambda text: [duration_ms(delay) / 1000 for delay in text.split(",")]),
        help="retry delays after the first, second and later attempts (default: 1s,10s,1m)",
    )


def _attempts(text: str) -> float:
    if text == "unlimited":
        return math.inf
    if not (text.isascii() and text.isdigit() and int(text) >= 1):
        raise ValueError(f"{text!r} is neither a number from 1 nor unlimited")
    return int(text)


def check_sharing_arguments(options: Options) -> None:
    if options.share:
        _refuse_queue_options(options)
        return
    settings = {"--dead-letter": options.dead_letter, "--attempts": options.attempts, "--backoff": options.backoff}
    for name, value in settings.items():
        if value is not None:
            raise UsageError(f"{name} needs --share; for a queue, use `ayder queue update`")


def _refuse_queue_options(options: Options) -> None:
    if options.concurrency != 1:
        raise UsageError("--share handles one record at a time; start several commands instead of using --concurrency")
    queue_options = {"--count": options.count, "--lease": options.lease, "--delay": options.delay, "--curl": options.curl or None}
    for name, value in queue_options.items():
        if value is not None:
            raise UsageError(f"--share cannot be combined with {name}, which applies only to a queue")
    if not options.dead_letter and (options.dead_letter_on or options.attempts not in (None, math.inf)):
        raise UsageError("--attempts and --dead-letter-on require --dead-letter, the topic that receives such a record")


class _PermanentFailure(ChildFailure, PermanentError):
    pass


class _TimedOut(ChildFailure, HandlerTimeout):
    pass


class Member:
    """A consumer that shares, with a program as its handler. ``environment`` describes a record and its attempt."""

    def __init__(
        self,
        group: Group[Any],
        options: Options,
        supervisor: Supervisor,
        environment: Callable[[Record, int], Mapping[str, str]],
        idle_timeout: float | None,
    ) -> None:
        self.done = 0
        self.failed = 0
        self._options = options
        self._supervisor = supervisor
        self._environment = environment
        self._attempts: dict[tuple[str, int], tuple[int, int]] = {}
        """The offset of each partition's last record, and how often its program has been run."""

        default_from = options.default_from
        read = reading.Options(None, True, None, None, group.name, idle_timeout, default_from=default_from, skip_erased=True)
        handling = Handling(self._run_program, _COMMIT_S, grace=math.inf, logs_errors=False, is_fatal=_is_fatal)
        retries = RetrySettings.of(options.dead_letter, options.attempts, options.backoff or DEFAULT_BACKOFF_S)
        try:
            self._consumer = group.shared_consumer(options.topic, read, handling, handler_timeout=math.inf, retries=retries)
        except ValueError as error:
            raise UsageError(str(error)) from None

    def run(self) -> None:
        with self._supervisor.stopped.calling(self._consumer.stop):
            self._consumer.session.backend.run(self._consumer.run(signals=False))

    def _run_program(self, record: Record) -> None:
        options = self._options
        supervisor = self._supervisor
        program = options.program[0]
        deadline = time.monotonic() + (options.job_timeout / 1000 if options.job_timeout else HANDLER_TIMEOUT_S)
        is_late = False

        def must_stop() -> bool:
            nonlocal is_late
            return (is_late := is_late or (time.monotonic() >= deadline and not supervisor.is_terminating))

        variables = self._environment(record, self._count_attempt(record))
        code = supervisor.run(options.program, record.value, variables, lambda: True, math.inf, must_stop)
        if is_output_closed():
            self._consumer.stop()
        if code == 0 and not is_late:  # a program that is late may exit with 0 after SIGTERM
            self.done += 1
            return

        self.failed += not self._consumer.stopped.is_set
        if is_late:
            raise _TimedOut(f"{program} timed out")
        kind = _PermanentFailure if code in options.dead_letter_on else ChildFailure
        raise kind(f"{program} ended with {code}")

    def _count_attempt(self, record: Record) -> int:
        offset, earlier = self._attempts.get((record.topic, record.partition), (record.offset, 0))
        attempt = earlier + 1 if offset == record.offset else 1
        self._attempts[record.topic, record.partition] = record.offset, attempt
        return attempt


def _is_fatal(error: Exception) -> bool:
    """Return whether the program could not be started, which is no fault of the record."""
    return not isinstance(error, ChildFailure)
