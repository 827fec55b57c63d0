"""Runs the wrk load generator and parses its results."""

from __future__ import annotations

import json
import math
import os
import random
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

import attrs

from bench.requirements import require

LUA = Path(__file__).with_name("load.lua")
QUEUE_LUA = Path(__file__).with_name("queue.lua")
VALUE = "x" * 64
LINE = '{"v":"' + "x" * 56 + '"}'
APP = "library,sizes,request_id,traceparent,key"
"""The ``FEATURES`` of a typical application's produce request."""
APP_HEADERS = "library,request_id,traceparent"
"""The ``FEATURES`` of a typical application's other requests."""


@attrs.frozen
class Seen:
    """Figures of one run; latencies are those of whole requests."""

    requests_per_s: float
    records_per_s: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    mb_per_s: float
    failed: int
    requests: int = 0

    def checked(self) -> Seen:
        """Return these figures, or raise ``RuntimeError`` if a request failed or none was made."""
        if self.failed or not self.records_per_s:
            raise RuntimeError(f"the load failed: {self}")
        return self

    def __str__(self) -> str:
        unit = "/s" if self.records_per_s == self.requests_per_s else "records/s"
        failed = f"  FAILED {self.failed}" if self.failed else ""
        latency = f"p50 {self.p50_ms:.2f} ms  p99 {self.p99_ms:.2f} ms  max {self.max_ms:.0f} ms"
        return f"{self.records_per_s:>11,.0f} {unit}  {latency}  {self.mb_per_s:.0f} MB/s{failed}"


class Run:
    """A running wrk process."""

    def __init__(
        self, url: str, targets: Sequence[str], connections: int, seconds: float, environment: dict[str, str], script: Path = LUA
    ) -> None:
        require("wrk")
        with tempfile.NamedTemporaryFile("w", suffix=".targets", delete=False) as file:
            file.write("\n".join(targets) + "\n")
        self._targets = Path(file.name)
        self._limit_s = seconds + 30
        words = ["wrk", "-t1", f"-c{connections}", f"-d{math.ceil(seconds)}s", "--timeout", "10s", "-s", str(script), url]
        self._process = subprocess.Popen(
            words,
            env=os.environ | environment | {"TARGETS": file.name, "SEED": str(random.getrandbits(31))},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def result(self) -> Seen:
        """Wait for the end. Raises ``RuntimeError`` when wrk printed no figures."""
        try:
            output, _ = self._process.communicate(timeout=self._limit_s)
        finally:
            self._process.kill()
            self._targets.unlink(missing_ok=True)
        found = [line for line in output.splitlines() if line.startswith("{")]
        if not found:
            raise RuntimeError(f"wrk: {output}")
        return Seen(**json.loads(found[-1]))


def start(url: str, targets: Sequence[str], *, connections: int, seconds: float, **environment: object) -> Run:
    """Start sending ``targets`` in rotation. ``environment`` holds the settings of ``load.lua``."""
    return Run(url, targets, connections, seconds, {name: str(value) for name, value in environment.items()})


def fire(url: str, targets: Sequence[str], *, connections: int, seconds: float, **environment: object) -> Seen:
    """Like ``start``, but wait for the result."""
    return start(url, targets, connections=connections, seconds=seconds, **environment).result()


def queue(url: str, path: str, *, limit: int, connections: int, seconds: float) -> Seen:
    """Workers that receive up to ``limit`` records and acknowledge them; a receive that finds none counts as failed."""
    environment = {"QUEUE": path, "RECEIVE": f"limit={limit}"}
    return Run(url, [], connections, seconds, environment, QUEUE_LUA).result()


def produce_app(url: str, *, connections: int, seconds: float, is_idempotent: bool = False, query: str = "") -> Seen:
    """Produce one record per request, as a typical application does."""
    return fire(
        url,
        [f"/broker/topics/bench/produce{query}"],
        connections=connections,
        seconds=seconds,
        METHOD="POST",
        FEATURES=f"{APP},idempotency_key" if is_idempotent else APP,
        BODY_LINE=VALUE,
    )


def ndjson(url: str, *, lines: int, connections: int, seconds: float, topic: str = "bench", partition: int = 0) -> Seen:
    """Produce ``lines`` 64-byte records per request."""
    target = f"/broker/topics/{topic}/produce-ndjson?partition={partition}"
    body = {"BODY_LINE": LINE, "LINES": lines, "PER_REQUEST": lines}
    return fire(url, [target], connections=connections, seconds=seconds, METHOD="POST", **body)


def pages(url: str, *, seconds: float) -> Seen:
    """Read pages of 100 records on 8 connections, from the first 800 records of the topic ``pages``."""
    targets = [f"/broker/consume/pages/readers-{n}/0?offset={100 * n}&limit=100&encoding=b64" for n in range(8)]
    return fire(url, targets, connections=8, seconds=seconds, PER_REQUEST=100)
