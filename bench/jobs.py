"""Measures how fast a worker drains a backlog, in the same way for ayder, BullMQ, Celery and Dramatiq.

Each worker is a program of its own (see ``workers/``), and is suspended except during its turns. A turn sends a backlog, resumes
the worker, and waits until every job has run. The rate is that of the middle 80 % of the jobs. Turns that are not counted come
first: they let the worker start its child processes, and find the size of a backlog that lasts for the wanted time.
"""

from __future__ import annotations

import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from bench import raw_http
from bench.baselines import Redis
from bench.node import AUTH, Node, running_source
from tests.support.waiting import wait_for

PROGRAMS = "bench.workers"
BULLMQ = ("node", str(Path(__file__).with_name("workers") / "with_bullmq.cjs"))
JAVASCRIPT = ("node", str(Path(__file__).with_name("workers") / "with_javascript.mjs"))
MIN_JOBS = 200
MAX_JOBS = 1_000_000
MAX_WARM_UP_S = 5
TURN_TIMEOUT_S = 30


class Options(NamedTuple):
    concurrency: int
    mode: str = "threads"
    """``threads``, ``processes`` or ``async``."""
    keeps_results: bool = False


class Worker:
    """A worker's processes, which end with ``stack``."""

    def __init__(self, stack: ExitStack, address: str, options: Options) -> None:
        self.queue = f"q{secrets.token_hex(4)}"
        self.send: Callable[[range], object] = self._send_through_producer
        self._stack = stack
        self._options = options
        self._directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        self._progress = stack.enter_context((self._directory / "progress").open("w+b"))
        self._progress.truncate(MAX_JOBS)
        self._log = stack.enter_context((self._directory / "log").open("ab"))
        self._environment = os.environ | {
            "BENCH_ADDRESS": address,
            "BENCH_QUEUE": self.queue,
            "BENCH_RESULTS": str(int(options.keeps_results)),
            "BENCH_PROGRESS": self._progress.name,
        }
        self._sent = 0
        self._size = 0
        self._rate = 0.0

    def start(self, command: Sequence[str], producer: Sequence[str] = ()) -> None:
        """Start the worker and warm it up. Without a ``producer``, the caller must have replaced ``send``."""
        self._process = self._spawn(command, stdin=subprocess.DEVNULL, stdout=self._log)
        if producer:
            self._producer = self._spawn(producer, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

        processes = self._options.concurrency if self._options.mode == "processes" else 0
        self.drain(0)
        deadline = time.monotonic() + MAX_WARM_UP_S
        while len(list(self._directory.glob("process-*"))) < processes and time.monotonic() < deadline:
            self.drain(0.2)

    def drain(self, seconds: float) -> float:
        """Run a turn of about this length, and return the jobs a second."""
        # A short turn can overestimate the rate, so the backlog grows gradually.
        self._size = max(MIN_JOBS, 10 * self._options.concurrency, min(round(self._rate * seconds), 8 * self._size))
        return self.drain_jobs(self._size)

    def drain_jobs(self, count: int) -> float:
        numbers = range(self._sent, self._sent + count)
        self._sent = numbers.stop
        self.send(numbers)

        os.killpg(self._process.pid, signal.SIGCONT)
        resumed = time.monotonic()
        first, began = self._reach(numbers, 0.1)
        last, ended = self._reach(numbers, 0.9)
        self._reach(numbers, 1)
        time.sleep(0.03)  # for the last acknowledgements
        os.killpg(self._process.pid, signal.SIGSTOP)

        self._rate = (last - first) / (ended - began) if last > first else last / (ended - resumed)
        return self._rate

    def run_workflow(self, shape: str, steps: int) -> float:
        """Return the seconds from sending a workflow until its sender has the result, which is checked."""
        result = steps * (steps + 1) // 2 if shape in ("chord", "fan_out") else steps
        os.killpg(self._process.pid, signal.SIGCONT)
        time.sleep(0.1)  # for the requests and timers that ended while it was suspended
        began = time.monotonic()
        self._ask_producer(f"{shape} {steps}", str(result))
        seconds = time.monotonic() - began
        time.sleep(0.1)  # for the deletion of the steps' results
        os.killpg(self._process.pid, signal.SIGSTOP)
        return seconds

    def _reach(self, numbers: range, share: float) -> tuple[int, float]:
        """Wait until this share of the jobs has run, and return their count and the time."""
        deadline = time.monotonic() + TURN_TIMEOUT_S
        while True:
            time.sleep(0.004)
            count = os.pread(self._progress.fileno(), len(numbers), numbers.start).count(1)
            now = time.monotonic()
            if count >= share * len(numbers):
                return count, now
            if now > deadline or self._process.poll() is not None:
                raise RuntimeError(f"{self._process.args} ran {count} of {len(numbers)} jobs: {self._output()}")

    def _send_through_producer(self, numbers: range) -> None:
        self._ask_producer(f"{numbers.start} {numbers.stop}", "sent")

    def _ask_producer(self, request: str, expected: str) -> None:
        print(request, file=self._producer.stdin, flush=True)
        if self._producer.stdout.readline().strip() != expected:
            raise RuntimeError(f"{self._producer.args} failed: {self._output()}")

    def _spawn(self, command: Sequence[str], **streams: object) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            command,
            cwd=running_source(),
            env=self._environment,
            stderr=self._log,
            text=True,
            start_new_session=True,
            **streams,
        )

        def kill() -> None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

        self._stack.enter_context(process)
        self._stack.callback(kill)
        return process

    def _output(self) -> str:
        return Path(self._log.name).read_text(errors="replace")[-4000:]


def _send_to(node: Node, topic: str, query: str, numbers: range) -> None:
    """Send one job in each request, in the format of tasks."""
    messages = [{"task": "mark_done", "args": [number], "kwargs": {}, "id": secrets.token_hex(12)} for number in numbers]
    target = f"/broker/topics/{topic}/produce{query}"
    raw_http.exchange(node.port, [raw_http.encode(target, AUTH, json.dumps(message).encode()) for message in messages])


@contextmanager
def _on_queue(node: Node, options: Options, command: Sequence[str]) -> Iterator[Worker]:
    with ExitStack() as stack:
        worker = Worker(stack, node.url, options)
        node.create_topic(worker.queue, 4)
        worker.send = lambda numbers: _send_to(node, worker.queue, "", numbers)
        worker.start([*command, str(options.concurrency)])
        yield worker


def queue_run(node: Node, options: Options) -> AbstractContextManager[Worker]:
    return _on_queue(node, options, [sys.executable, "-m", f"{PROGRAMS}.with_queue", options.mode])


def javascript(node: Node, options: Options) -> AbstractContextManager[Worker]:
    return _on_queue(node, options, JAVASCRIPT)


@contextmanager
def tasks(node: Node, options: Options, *flags: str, has_workflows: bool = False) -> Iterator[Worker]:
    module = f"{PROGRAMS}.with_workflows" if has_workflows else f"{PROGRAMS}.with_tasks"
    with ExitStack() as stack:
        worker = Worker(stack, node.url, options)
        topic = f"{worker.queue}.default"

        def send(numbers: range) -> None:
            wait_for(lambda: topic.encode() in node.call("GET", "/broker/topics")[0], "the worker does not deploy", 30)
            _send_to(node, topic, "?priority=0", numbers)

        worker.send = send
        command = [sys.executable, "-m", "ayder.client.tasks", "worker", f"{module}:tasks", *flags]
        command += ["--concurrency", str(options.concurrency), *(["--threads"] if options.mode == "threads" else [])]
        worker.start(command, [sys.executable, "-m", module] if has_workflows else ())
        yield worker


@contextmanager
def _on_redis(redis: Redis, options: Options, command: Sequence[str], producer: Sequence[str]) -> Iterator[Worker]:
    with ExitStack() as stack:
        worker = Worker(stack, f"redis://127.0.0.1:{redis.port}", options)
        worker.start(command, producer)
        yield worker


def bullmq(redis: Redis, options: Options) -> AbstractContextManager[Worker]:
    return _on_redis(redis, options, [*BULLMQ, str(options.concurrency)], BULLMQ)


def celery(redis: Redis, options: Options) -> AbstractContextManager[Worker]:
    """Run Celery's default pool, which has child processes."""
    module = f"{PROGRAMS}.with_celery"
    command = [sys.executable, "-m", "celery", "-A", module, "worker", "--concurrency", str(options.concurrency)]
    command += ["--without-gossip", "--without-mingle", "--without-heartbeat"]
    return _on_redis(redis, options, command, [sys.executable, "-m", module])


def dramatiq(redis: Redis, options: Options) -> AbstractContextManager[Worker]:
    module = f"{PROGRAMS}.with_dramatiq"
    processes, threads = (options.concurrency, 1) if options.mode == "processes" else (1, options.concurrency)
    command = [sys.executable, "-m", "dramatiq", module, "--processes", str(processes), "--threads", str(threads)]
    return _on_redis(redis, options, command, [sys.executable, "-m", module])
