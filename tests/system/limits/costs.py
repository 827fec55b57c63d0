"""Measures the memory and the longest event loop step that requests cost one node, and compares them with the limits.

The requests come from the cases of the limits test and from ``cases_costly.py``. Each is sent in every encoding that applies to
it, alone and eight at once. A JSON body also has each of its fields replaced with filler up to the route's body limit.
"""

from __future__ import annotations

import contextlib
import gzip
import http.client
import itertools
import json
import random
import re
import socket
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import attrs

from tests.support.server import Server
from tests.support.waiting import wait_for
from tests.system.limits import cases_webhooks
from tests.system.limits.api import TIMEOUT_S, Api, all_headers
from tests.system.limits.cases_costly import FILLERS
from tests.system.limits.generator import KIB, MIB, Case, OneOf, Range, compact
from tests.system.limits.measured_node import address_of
from tests.system.limits.runner import SETTINGS

MAX_STEP_S = 0.1
REFERENCE_ITERATIONS_PER_S = 12_000_000
"""The limits on steps are for a CPU that runs the loop in ``_slowdown`` at this rate. They grow in proportion on a slower one."""
MAX_FACTOR = 20
AT_ONCE = 8
SHARED_BUDGET = 192 * MIB
"""Allowed for the other requests together: three times ``http.max_bodies_in_flight_bytes``, which counts no temporary copies."""
SLACK = 16 * MIB
"""Allowed for any request, because a process that does something for the first time imports modules and starts threads."""
STATED_BUDGETS = {
    "/decode ": 192 * MIB,  # 64 MiB of decoded values, which are escaped and then copied into the response
    "value_of_many_items['proto', 'binary'": 128 * MIB,  # the Protobuf library allocates every field of an empty message
    " csv_": 128 * MIB,  # every row repeats the column names, up to the maximum size of a write, which is then copied
    " transaction_of_cursors": 8 * MIB,  # a cursor stands for a commit in every partition, up to 10,000 in all
    " many_dead_letters": 96 * MIB,  # the records that are moved, which the body only names
    " redrive_of_": 96 * MIB,
    " /broker/query ": 80 * MIB,  # the working memory of a query, of which four run at once, and the records that it reads
    " /streams/": 80 * MIB,
    " /schemas/": 8 * MIB,  # a compiled schema of up to 2,000 parts
}
"""The memory that one request may take regardless of its size, by a part of its label. The manual states these."""
LONGER_STEPS_S = {
    " transaction_of_": 0.3,  # a transaction is checked in one step and applied in one step, which makes it atomic
    " commit_many_partitions['offsets'": 0.3,  # likewise an array of as many commits
    "{name} one_value_in_many_groups": 0.2,  # the new query, which runs in the background, processes a record in one step
}
"""The exceptions to ``MAX_STEP_S``, by a part of the request's label."""
_MAX_VARIANTS = 16


@attrs.frozen
class Sample:
    """A request as it is sent. ``size`` is the length of its body after decompression."""

    label: str
    route: str
    target: str
    body: bytes = attrs.field(repr=False)
    headers: dict[str, str]
    size: int
    chunk_bytes: int = 0

    def wire(self) -> bytes:
        headers, body = all_headers(self.body, self.headers), self.body
        if self.chunk_bytes:
            del headers["Content-Length"]
            headers["Transfer-Encoding"] = "chunked"
            chunks = (body[at : at + self.chunk_bytes] for at in range(0, len(body), self.chunk_bytes))
            body = b"".join(b"%x\r\n%b\r\n" % (len(chunk), chunk) for chunk in chunks) + b"0\r\n\r\n"
        lines = [f"{self.route.split()[0]} {self.target} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
        return "\r\n".join([*lines, "", ""]).encode("latin-1") + body

    def with_body(self, label: str, body: bytes) -> Sample:
        return attrs.evolve(self, label=f"{self.label}, {label}", body=body, size=len(body))


@attrs.frozen
class Cost:
    statuses: set[int]
    memory: int
    step_s: float
    task: str


class CostRunner:
    """Sends requests to a measured node, and collects those that cost too much in ``findings``."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._port = int(server.url.rpartition(":")[2])
        cluster = SimpleNamespace(wait_leader=lambda seconds: server.node_id, client_ports={server.node_id: self._port})
        self.api = Api(cluster, random.Random(0))
        self.findings: list[str] = []

    def build(self, case: Case, values: dict) -> tuple[Sample, object, bool]:
        """Return a case's request, its body before it is encoded, and whether the node must accept it."""
        self.api.route = case.route
        request = case.build(self.api, **values)
        body = request.body if isinstance(request.body, bytes) else compact(request.body)
        label = f"{case.route} {case.name}{list(values.values())}"
        is_valid = not (request.beyond or request.expands) and len(body) <= case.body_limit and "/ha/" not in case.route
        return Sample(label, case.route, request.target, body, dict(request.headers), len(body)), request.body, is_valid

    def measure(self, sample: Sample, copies: int = 1) -> Cost:
        """Send copies of a request at once, and check what that costs."""
        wire = sample.wire()
        self._wait_for_kv_flush()
        self.api.close()  # it would time out meanwhile, and it reconnects by itself
        self._report()
        with ThreadPoolExecutor(copies) as pool:
            # The node parses large bodies one at a time, so the last copy waits for all the others.
            statuses = set(pool.map(partial(self._send, timeout_s=copies * TIMEOUT_S), [wire] * copies))
        cost = Cost(statuses=statuses, **self._report())
        alone = _limit(sample, MAX_FACTOR * sample.size, STATED_BUDGETS)
        allowed = SLACK + min(copies * alone, alone + SHARED_BUDGET)
        summary = (
            f"{copies} x {sample.label}: {sample.size // KIB} KiB, {statuses}, {cost.memory // MIB} MiB of {allowed // MIB}, "
            f"step of {cost.step_s * 1000:.0f} ms in {cost.task.rpartition('.')[2]}"
        )
        max_step_s = _limit(sample, MAX_STEP_S, LONGER_STEPS_S)
        if cost.step_s > max_step_s:
            max_step_s *= _slowdown()
            summary += f" (limit on this CPU: {max_step_s * 1000:.0f} ms)"
        is_too_costly = cost.memory > allowed or cost.step_s > max_step_s or 500 in statuses
        print("TOO COSTLY" if is_too_costly else "ok", summary, flush=True)
        if is_too_costly:
            self.findings.append(summary)
        return cost

    def run(self, case: Case) -> None:
        """Measure each variant of a case. Send the one with the longest step in every encoding, and the worst eight at once."""
        costs = []
        for values in variants(case):
            sample, _, is_valid = self.build(case, values)
            costs.append((self.measure(sample), values))
            if is_valid and costs[-1][0].statuses != {200}:
                self.findings.append(f"{sample.label} was not accepted")
            self.api.clean_up()
        slowest, largest = max(costs, key=lambda one: one[0].step_s)[1], max(costs, key=lambda one: one[0].memory)[1]
        if largest != slowest:
            self.measure(self.build(case, largest)[0], AT_ONCE)
        sample, body, _ = self.build(case, slowest)
        self.measure(sample, AT_ONCE)
        for encoded in encodings(sample, body, case.body_limit):
            self.measure(encoded)

    def run_fillers(self, case: Case) -> None:
        """Replace the body of a case, and each field of it, with each kind of filler."""
        sample, body, _ = self.build(case, {name: one.usual for name, one in case.parameters.items()})
        for name, filler in FILLERS.items():
            text = filler(case.body_limit - len(sample.body) - 20)
            self.measure(sample.with_body(name, text), AT_ONCE if name in ("objects", "unfinished") else 1)
            for field in body if isinstance(body, dict) else ():
                filled = compact(body | {field: "@filler"}).replace(b'"@filler"', text)
                self.measure(sample.with_body(f"{name} in {field}", filled))

    def _wait_for_kv_flush(self) -> None:
        """Earlier changes are flushed in the background, and that memory must not be charged to the next request."""
        flushed = re.compile(rb"(?m)^ayder_kv_overlay_bytes 0(\.0)?$")
        wait_for(
            lambda: flushed.search(self.api.send("GET", "/metrics").body),
            "the KV changes were not flushed",
            interval=0.05,
        )

    def _send(self, wire: bytes, timeout_s: float) -> int:
        with socket.create_connection(("127.0.0.1", self._port), timeout_s) as connection:
            with contextlib.suppress(ConnectionError):  # the node may reject a body before it is fully sent
                connection.sendall(wire)
            with contextlib.closing(http.client.HTTPResponse(connection)) as response:
                try:
                    response.begin()
                    response.read()
                except ConnectionError:
                    return 0
                return response.status

    def _report(self) -> dict:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(TIMEOUT_S)
            connection.connect(address_of(self._server.pid))
            return json.loads(connection.recv(4096))


def _limit(sample: Sample, usual: float, exceptions: dict[str, float]) -> float:
    return max([usual, *(limit for part, limit in exceptions.items() if part in sample.label)])


def _slowdown() -> float:
    """Return how many times slower than the reference this CPU is now, or 1. A virtual machine's speed changes during a run."""
    iterations, started = 1_000_000, time.thread_time()
    sum(number * number for number in range(iterations))
    return max(1.0, (time.thread_time() - started) * REFERENCE_ITERATIONS_PER_S / iterations)


def variants(case: Case) -> list[dict]:
    """Return values for a case's parameters: every range at its maximum, with combinations of the choices."""
    largest = {name: one.maximum for name, one in case.parameters.items() if isinstance(one, Range)}
    choices = {name: one.values for name, one in case.parameters.items() if isinstance(one, OneOf)}
    combinations = list(itertools.product(*choices.values()))
    if len(combinations) > _MAX_VARIANTS:
        combinations = random.Random(0).sample(combinations, _MAX_VARIANTS)
    return [largest | dict(zip(choices, values, strict=True)) for values in combinations]


def encodings(sample: Sample, body: object, limit: int) -> Iterator[Sample]:
    """Yield the same request in the other encodings of its body, as far as they fit in ``limit``."""
    yield attrs.evolve(sample, label=f"{sample.label}, in chunks", chunk_bytes=1 + sample.size // (64 * KIB))
    compressed = gzip.compress(sample.body, 1)
    yield attrs.evolve(
        sample, label=f"{sample.label}, gzip", body=compressed, headers=sample.headers | {"Content-Encoding": "gzip"}
    )
    if isinstance(body, bytes):
        return
    others = {
        "padded": sample.body.rjust(limit, b"\n"),
        "UTF-16": sample.body.decode().ljust(limit // 2 - 1).encode("utf-16"),
        "escaped": re.sub(rb"(?<!\\)[g-mv-z_]", lambda letter: b"\\u%04x" % ord(letter[0]), sample.body[:limit]),
    }
    yield from (sample.with_body(label, text) for label, text in others.items() if len(text) <= limit)


@contextlib.contextmanager
def measured_node(directory: Path) -> Iterator[CostRunner]:
    with Server(directory, **SETTINGS, **cases_webhooks.settings(directory), http__workers=0) as server:
        server.start(command=[sys.executable, "-m", "tests.system.limits.measured_node"])
        runner = CostRunner(server)
        with contextlib.closing(runner.api):
            yield runner
