"""Runs workers against three nodes, injects faults, and keeps a ledger of their jobs.

A job's value is ``KIND-NUMBER``, and its kind says what happens to it:

* ``plain`` succeeds.
* ``failing`` always fails, and ``crashing`` always kills its worker. Only these two may become dead letters.
* ``flaky`` fails twice.
* ``lost`` is in a response that never reaches the worker, once.
* ``killed`` succeeds, but the first time its worker is killed before it can say so.
* ``failover`` succeeds, and the leader is killed while it runs.

Real time ends no lease, because these nodes grant very long ones. Instead, the proxy moves the nodes' clocks past every lease and
backoff once every worker has found nothing to do. A slow machine therefore cannot take a job from a worker, and the jobs behind
a lost response always get their chance to overtake it.
"""

import contextlib
import http.client
import http.server
import json
import mmap
import os
import signal
import subprocess
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import parse_qs, urlsplit

from tests.support.waiting import HANG_S, LONG_LEASE_S, wait_for

_SKIPPING_CLOCKS = """
import mmap
import ayder.http.handlers.queues.routes as routes
import ayder.runtime.clocks as clocks
routes._DEFAULT_LEASE_MS = {lease_s} * 1000
with open({path!r}, "r+b") as file:
    skipped_s = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
boot_ns, wall_ms = clocks.boot_clock_ns, clocks.wall_clock_ms
clocks.boot_clock_ns = lambda: boot_ns() + skipped_s[0] * 10**9
clocks.wall_clock_ms = lambda: wall_ms() + skipped_s[0] * 1000
"""


def kind_of(value):
    return value.partition("-")[0]


class Clock:
    """Moves the clocks of all nodes that were started with ``startup_code``."""

    def __init__(self, path):
        path.write_bytes(bytes(8))
        with path.open("r+b") as file:
            self._skipped_s = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
        self.startup_code = _SKIPPING_CLOCKS.format(path=str(path), lease_s=LONG_LEASE_S)

    def end_leases(self):
        self._skipped_s[0] += LONG_LEASE_S + 1


class Proxy(http.server.ThreadingHTTPServer):
    """Passes ``/SLOT/NODE/PATH`` on to a node, and loses some responses. A *slot* is a worker and those that replace it."""

    def __init__(self, cluster, clock, slot_count):
        super().__init__(("127.0.0.1", 0), _ProxyHandler)
        self.slots = [str(number) for number in range(slot_count)]
        self.lost = Counter()
        """The number of lost responses to each action."""
        self.parameters = set()
        """The names of all query parameters and body fields that the workers have sent."""
        self._cluster = cluster
        self._clock = clock
        self._lock = threading.Lock()
        self._open_requests = 0
        self._idle_slots = set()
        """The slots that were offered no job at their last receive, if that came after the last move of the clocks."""
        self._slots_with_jobs = set()
        self._answered = Counter()
        self._lost_jobs = set()

    def urls(self, slot):
        return ",".join(f"http://127.0.0.1:{self.server_port}/{slot}/{node}" for node in self._cluster.names)

    def exchange(self, path, body):
        """Return the node's response, or ``None`` if the worker gets none."""
        _, slot, node, target = path.split("/", 3)
        action = urlsplit(target).path.rpartition("/")[2]
        with self._lock:
            self.parameters.update(parse_qs(urlsplit(target).query), json.loads(body or "{}"))
            if action == "receive":
                self._slots_with_jobs.discard(slot)
                if len(self._idle_slots) == len(self.slots) and not self._slots_with_jobs and not self._open_requests:
                    self._idle_slots.clear()
                    self._clock.end_leases()
            self._open_requests += 1

        reply = None
        with contextlib.suppress(OSError, http.client.HTTPException):
            reply = self._cluster.client(node).request("POST", f"/{target}", body, seconds=HANG_S)

        with self._lock:
            self._open_requests -= 1
            if reply is None or reply.status != 200:
                return reply
            values = {job["value"] for job in reply.json.get("messages", [])}
            if values:
                self._idle_slots.discard(slot)
            elif action == "receive":
                self._idle_slots.add(slot)
            if self._loses(action, values):
                self.lost[action] += 1
                return None
            if values:
                self._slots_with_jobs.add(slot)
            return reply

    def _loses(self, action, values):
        if action == "receive":
            to_lose = {value for value in values if kind_of(value) == "lost"} - self._lost_jobs
            self._lost_jobs |= to_lose
            return bool(to_lose)
        self._answered[action] += 1
        return self._answered[action] % 10 == 1


class _ProxyHandler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        reply = self.server.exchange(self.path, self.rfile.read(int(self.headers["Content-Length"])))
        if reply is None:
            return
        with contextlib.suppress(ConnectionError):  # the worker has been killed, or has stopped waiting
            self.send_response_only(reply.status)
            self.send_header("Content-Length", str(len(reply.body)))
            if "location" in reply.headers:
                self.send_header("Location", reply.headers["location"])
            self.end_headers()
            self.wfile.write(reply.body)


class Workers:
    """Keeps workers with a controlled handler running, and decides the outcome of each job that they start."""

    def __init__(self, command, cluster, proxy):
        self.starts = []
        """The ledger: the value of each job that a handler has started, in order."""
        self._command = command
        self._cluster = cluster
        self._proxy = proxy
        self._lock = threading.Lock()
        self._failover_lock = threading.Lock()
        self._processes = {}
        self._is_stopped = False

    def run_until(self, condition):
        with ThreadPoolExecutor(len(self._proxy.slots)) as pool:
            slots = [pool.submit(self._keep_running, slot) for slot in self._proxy.slots]
            try:
                # Only a standstill is a hang, however long the whole run takes.
                while not any(slot.done() for slot in slots) and not condition():
                    seen = len(self.starts)
                    wait_for(
                        lambda seen=seen: len(self.starts) > seen or any(slot.done() for slot in slots) or condition(),
                        lambda: f"the workers stand still after {self.starts}",
                        interval=0.5,
                    )
            finally:
                self._stop()
            for slot in slots:
                slot.result()

    def _stop(self):
        with self._lock:
            self._is_stopped = True
            for process in self._processes.values():
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def _keep_running(self, slot):
        environment = os.environ | {"AYDER_URL": self._proxy.urls(slot), "AYDER_TOKEN": "dev"}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        while True:
            with self._lock:
                if self._is_stopped:
                    return
                process = subprocess.Popen(self._command, env=environment, start_new_session=True, **pipes)
                self._processes[slot] = process
            with process:
                try:
                    self._control(process)
                finally:
                    with self._lock:
                        del self._processes[slot]
                        process.kill()

    def _control(self, process):
        """Answer a worker's handler, and return when the worker is to be killed."""
        for line in process.stdout:
            value = line.decode().strip()
            with self._lock:
                self.starts.append(value)
                number = self.starts.count(value)
            kind = kind_of(value)
            if kind == "crashing" or (kind == "killed" and number == 1):
                return
            if kind == "failover" and number == 1:
                self._restart_leader()
            has_failed = kind == "failing" or (kind == "flaky" and number <= 2)
            process.stdin.write(b"failed\n" if has_failed else b"ok\n")
        assert self._is_stopped, f"a worker exited with status {process.wait()}"

    def _restart_leader(self):
        with self._failover_lock:
            leader = self._cluster.wait_leader()
            self._cluster.kill(leader)
            self._cluster.wait_leader()
            self._cluster.start(leader)
