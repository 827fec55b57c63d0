"""``ayder work``: consume a topic as a work queue, running a program for each record.

Each record is leased to one worker, and the lease is renewed while the program runs. If this process dies, the record is
redelivered when its lease expires.

Examples:
  ayder work mails sender -- ./send-mail             the program reads the value from standard input
  ayder work photos resize -c 4 -- ./resize.sh       run four at a time; other machines can join in
  ayder work mails sender --drain -- ./send-mail     exit when no record is available
"""

from __future__ import annotations

import argparse
import os
import signal
import socket
import threading
import time
from base64 import b64decode
from functools import partial
from typing import Any, Final

from ayder.cli.exit_codes import DONE, INTERRUPTED, UsageError
from ayder.cli.output.progress import records_text, say
from ayder.cli.parsing.values import duration_ms
from ayder.cli.remote.session import Node
from ayder.cli.requests import json_call, path_of
from ayder.cli.runner import Options, value_of
from ayder.cli.subprocesses import handle_signals, start, wait
from ayder.client import AyderError, Conflict, NotFound

__all__ = ["add_arguments", "run"]

_DRAINED_MS: Final = 500
"""With ``--drain``, the time in milliseconds to wait for a record before exiting."""
_POLL_S: Final = 0.5
_WAIT_MS: Final = 2_000
"""Long-poll time, in milliseconds. It bounds how long an idle worker takes to react to Ctrl-C."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``ayder work``."""
    parser.add_argument("topic", metavar="TOPIC")
    parser.add_argument("group", metavar="GROUP", help="consumer group; workers in the same group share the records")
    parser.add_argument(
        "-c", "--concurrency", metavar="N", type=int, default=1, help="number of programs to run at once (default: 1)"
    )
    parser.add_argument("-n", "--count", metavar="N", type=int, help="exit after N records")
    parser.add_argument("--drain", action="store_true", help="exit when no record is available")
    time_of = value_of(duration_ms)
    parser.add_argument(
        "--lease",
        metavar="TIME",
        type=time_of,
        default=30_000,
        help="lease duration; if this worker dies, the record is redelivered when its lease expires (default: 30s)",
    )
    parser.add_argument(
        "--delay", metavar="TIME", type=time_of, help="delay before a failed record is redelivered (default: the queue's backoff)"
    )


def run(options: Options) -> int:
    """Process records until a signal arrives, or until ``--count`` or ``--drain`` ends the run."""
    if not options.program:
        raise UsageError("no program given; put it after --, as in: ayder work mails sender -- ./send-mail")
    if options.lease < 1000:
        raise UsageError("--lease must be at least 1s, because the lease is renewed three times per period")
    workers = _Workers(Node(options), options)
    threads = [threading.Thread(target=partial(workers.work, number)) for number in range(options.concurrency)]
    with handle_signals(workers.stop, signal.SIGINT, signal.SIGTERM):
        for thread in threads:
            thread.start()
        for thread in threads:
            while thread.is_alive():
                thread.join(_POLL_S)  # Use a timeout: a signal that arrives just before the wait is handled only after it.
    if workers.error is not None:
        raise workers.error
    if not options.quiet:
        say(f"{records_text(workers.done)} done, {workers.failed} failed")
    return INTERRUPTED if workers.stopped_by == signal.SIGINT else DONE


class _Workers:
    """The worker loop and the state that its threads share."""

    def __init__(self, node: Node, options: Options) -> None:
        self.done = 0
        self.failed = 0
        self.is_stopping = False
        self.stopped_by = 0
        self.error: Exception | None = None
        self._node = node
        self._options = options
        self._left = options.count
        self._awaits_topic = False
        self._lock = threading.Lock()
        self._path = path_of("broker", "queue", options.topic, options.group)
        self._name = f"{socket.gethostname()}-{os.getpid()}"
        if not options.curl:
            _ = node.client  # Create the client before the threads race to do so.

    def stop(self, signal_number: int) -> None:
        """Stop receiving records. Records in progress are still acknowledged or nacked when their programs exit."""
        self.is_stopping, self.stopped_by = True, signal_number

    def work(self, number: int) -> None:
        """Receive and process records one at a time. This is the body of each thread."""
        try:
            while self._may_take():
                message = self._receive(number)
                if message is not None:
                    self._run(message)
                elif self._options.drain:
                    return
                else:
                    self._release_slot()
        except Exception as error:
            self.error = self.error or error
            self.is_stopping = True

    def _may_take(self) -> bool:
        with self._lock:
            if self.is_stopping or self._left == 0:
                return False
            self._left = None if self._left is None else self._left - 1
            return True

    def _release_slot(self) -> None:
        with self._lock:
            self._left = None if self._left is None else self._left + 1

    def _receive(self, number: int) -> dict[str, Any] | None:
        query = {"limit": 1, "lease_ms": self._options.lease, "encoding": "b64", "worker": f"{self._name}-{number}"}
        wait_ms = _DRAINED_MS if self._options.drain else _WAIT_MS
        call = json_call("POST", f"{self._path}/receive", {}, {**query, "wait_ms": wait_ms})
        try:
            messages = self._node.json(call._replace(body=b"", headers={}))["messages"]
        except NotFound as error:
            if self._options.drain or error.code != "topic_not_found":
                raise
            self._await_topic(error)
            return None
        return messages[0] if messages else None

    def _await_topic(self, error: NotFound) -> None:
        """Pause before the next receive because the topic does not exist yet, and tell the user the first time.

        A worker may start before its producer.
        """
        with self._lock:
            is_reported, self._awaits_topic = self._awaits_topic, True
        if not is_reported:
            say(f"{error.message} (waiting for its first record)")
        time.sleep(_POLL_S)

    def _run(self, message: dict[str, Any]) -> None:
        """Run the program for a record. Acknowledge the record if the program exits with 0, and nack it otherwise."""
        place = f"partition {message['partition']}, offset {message['offset']}"
        lease = _Lease(self._node, self._path, message["receipt"], self._options.lease)
        program = self._options.program
        process = start(program, b64decode(message["value_b64"]), **_record_environment(self._options, message))
        code = wait(process, lease.is_held)
        try:
            if code == 0:
                self._settle("ack", {"receipts": [lease.receipt]})
            else:
                say(f"{program[0]} exited with status {code} for {place}, attempt {message['attempt']}")
                delay = {} if self._options.delay is None else {"delay_ms": self._options.delay}
                self._settle("nack", {"receipts": [lease.receipt], "reason": f"{program[0]} ended with {code}", **delay})
        except Conflict as lost:
            say(f"lost the lease on {place}: {lost.message}")
            return
        with self._lock:
            self.done += code == 0
            self.failed += code != 0

    def _settle(self, verb: str, body: dict[str, Any]) -> None:
        self._node.json(json_call("POST", f"{self._path}/{verb}", body))


class _Lease:
    """This worker's lease on one record."""

    def __init__(self, node: Node, path: str, receipt: str, lease_ms: int) -> None:
        self.receipt = receipt
        self._node = node
        self._path = path
        self._lease_ms = lease_ms
        self._renew_at = time.monotonic() + lease_ms / 3000
        self._is_lost = False

    def is_held(self) -> bool:
        """Return whether the lease is still held, renewing it whenever a third of its duration has passed."""
        began = time.monotonic()
        if began >= self._renew_at and not self._is_lost:
            body = {"receipts": [self.receipt], "lease_ms": self._lease_ms}
            try:
                self._node.json(json_call("POST", f"{self._path}/extend", body), self._lease_ms / 3000)
            except AyderError:
                self._is_lost = True
            self._renew_at = began + self._lease_ms / 3000
        return not self._is_lost


def _record_environment(options: Options, message: dict[str, Any]) -> dict[str, str]:
    """Return the environment variables that describe a record to the program."""
    return {
        "AYDER_TOPIC": options.topic,
        "AYDER_PARTITION": str(message["partition"]),
        "AYDER_OFFSET": str(message["offset"]),
        "AYDER_ATTEMPT": str(message["attempt"]),
        "AYDER_KEY": os.fsdecode(b64decode(message.get("key_b64", ""))),
    }
