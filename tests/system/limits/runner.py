"""Sends probes to three nodes under a memory cap, and checks the responses and the nodes."""

from __future__ import annotations

import contextlib
import http.client
import random
import re
import resource
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from tests.support.waiting import wait_for
from tests.system.cluster.local import Cluster
from tests.system.limits import (  # noqa: F401
    cases_broker,
    cases_members,
    cases_produce,
    cases_queues,
    cases_schedules,
    cases_schemas,
    cases_sqs,
    cases_streams,
    cases_webhooks,
)
from tests.system.limits.api import Api
from tests.system.limits.generator import MAX_TOPICS, MIB, Case, Expect, Probe, body_probes, edge_probes

MEMORY_CAP = 768 * MIB
"""``RLIMIT_DATA`` of each node: heap and thread stacks, but not the KV store's file mapping."""
SETTINGS = {
    # The defaults, instead of the tiny segments of other cluster tests.
    "storage__segment_bytes": 64 * MIB,
    "storage__segment_blocks": 100_000,
    "logging__level": "info",
    "topics__max_topics": MAX_TOPICS,
    # A slow machine must not turn a response into a timeout.
    "http__default_produce_timeout_ms": 60_000,
}
_ELECTION_TIMEOUT_MS = 4000
_EXIT_S = 3.0
"""Seconds to wait after a dropped connection, in case the node is exiting."""


class NodeFailed(Exception):
    """A node exited or logged a traceback. The run cannot continue."""


class Runner:
    """Runs probes, and collects those whose outcome contradicts the manual in ``findings``."""

    def __init__(self, cluster: Cluster, chance: random.Random) -> None:
        self.cluster = cluster
        self.api = Api(cluster, chance)
        self.findings: list[str] = []
        self.statuses: Counter[int] = Counter()
        self._has_json_body = False
        self._padded_routes: set[str] = set()

    def run_edges(self, case: Case, *, thorough: bool) -> None:
        for probe in edge_probes(case, thorough=thorough):
            self.run(probe)
        if self._has_json_body and case.route not in self._padded_routes:
            self._padded_routes.add(case.route)
            for probe in body_probes(case, thorough=thorough):
                self.run(probe)
        self.api.clean_up()

    def run(self, probe: Probe) -> None:
        """Send a probe and check the response. Raise ``NodeFailed`` if a node has exited or logged a traceback."""
        try:
            self._send_and_check(probe)
        except (AssertionError, OSError, http.client.HTTPException) as error:
            self.findings.append(f"{probe}: {type(error).__name__}: {str(error)[:600]}")
            self.api.close()
            if not isinstance(error, AssertionError):
                time.sleep(_EXIT_S)
        self.check_nodes(f"after {probe}")

    def _send_and_check(self, probe: Probe) -> None:
        api = self.api
        api.route = probe.case.route
        request = probe.case.build(api, **probe.values)
        self._has_json_body = not isinstance(request.body, bytes)
        body, headers, expected = probe.encode(request)
        before = None if expected is Expect.ACCEPTED else api.visible_state(request.watch)
        reply = api.send(probe.case.route.split()[0], request.target, body, headers)
        self.statuses[reply.status] += 1
        if reply.status == 200 and expected is not Expect.REFUSED:
            if request.verify is not None:
                request.verify(reply.json)
            return
        refused = 400 <= reply.status < 500 if expected is Expect.REFUSED else reply.status == 413
        assert before is not None and refused, f"expected {expected.value}, got {reply.status} {reply.body[:300]!r}"
        assert reply.json["outcome"] == "not_applied", reply.body[:300]
        after = api.visible_state(request.watch)
        changed = [target for target in before if before[target] != after[target]]
        assert not changed, f"refused with {reply.status} {reply.body[:200]!r}, but changed {changed}"

    def check_nodes(self, when: str) -> None:
        for name, node in self.cluster.nodes.items():
            if not node.running or "Traceback" in node.stderr:
                raise NodeFailed(f"{name} (exit code {node.exit_code}) {when}:\n{node.stderr[-3000:]}")

    def state_hashes(self) -> set[str]:
        """Return the nodes' state hashes, once all nodes have applied the same entries."""

        def at_one_index() -> set[str] | None:
            states = [self.cluster.client(name).get("/ha/membership")["membership"] for name in self.cluster.names]
            return {one["state_hash"] for one in states} if len({one["applied_index"] for one in states}) == 1 else None

        return wait_for(at_one_index, "a follower does not catch up")

    def peak_memory(self) -> int:
        """Return the highest peak resident memory of any node, in bytes."""
        statuses = [Path(f"/proc/{node.pid}/status").read_text() for node in self.cluster.nodes.values()]
        return max(int(re.findall(r"VmHWM:\s+(\d+) kB", status)[0]) for status in statuses) << 10


@contextlib.contextmanager
def three_nodes(directory: Path, seed: int) -> Iterator[Runner]:
    with Cluster(directory, **SETTINGS, **cases_webhooks.settings(directory)) as cluster:
        cluster.election_timeouts_ms = dict.fromkeys(cluster.names, _ELECTION_TIMEOUT_MS)
        cluster.start()
        for node in cluster.nodes.values():
            resource.prlimit(node.pid, resource.RLIMIT_DATA, (MEMORY_CAP, MEMORY_CAP))
        runner = Runner(cluster, random.Random(seed))
        with contextlib.closing(runner.api):
            cluster.wait_founded()
            yield runner
