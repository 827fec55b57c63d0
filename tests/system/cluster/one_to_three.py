"""Chaos test: a standalone node grows into a cluster of three and shrinks back, under load, with a kill at each step.

The first node keeps its standalone settings throughout.
"""

from __future__ import annotations

import contextlib
import json
import random
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import attrs
import trio

from tests.system.chaos.checker import Anomaly
from tests.system.chaos.history import Recorder
from tests.system.chaos.operations import LogOperations
from tests.system.chaos.workload import read_everything, set_up_topics
from tests.system.cluster.checker import check_cluster, nodes_agree, one_leader_a_term
from tests.system.cluster.clients import STARTS, ClusterTraffic, read_locally
from tests.system.cluster.local import Cluster

__all__ = ["Findings", "OneToThree", "grow_and_shrink"]

FIRST, OTHERS = "n1", ("n2", "n3")
CLIENTS = 4
CALM_DOWN_S = 60.0
WRITES = 200
"""Minimum number of acknowledged writes for a run to be conclusive."""
_PRODUCE_TIMEOUT_MS = 2000


class OneToThree(Cluster):
    """A standalone node n1, and nodes n2 and n3 that are configured to join it."""

    def _configure(self, name: str) -> None:
        lines = ["[raft]", f"election_timeout_ms = {self.election_timeouts_ms[name]}"]
        lines += ["[http]", f"port = {self.client_ports[name]}"]
        lines += ["[cluster]", f"forward = {str(self.forwards).lower()}"]
        if name != FIRST:
            url = f"http://127.0.0.1:{self.client_ports[FIRST]}"
            first = f'{{ id = "{FIRST}", host = "127.0.0.1", raft_port = {self.addresses[FIRST][1]}, http_url = "{url}" }}'
            lines += [f'join = "127.0.0.1:{self.addresses[name][1]}"', f"nodes = [{first}]"]
        (self._directory / name / "ayder.toml").write_text("\n".join([*lines, ""]))

    def addition(self, name: str) -> dict[str, Any]:
        """Return the body of the request that adds a node."""
        return {
            "node_id": name,
            "advertise_addr": f"127.0.0.1:{self.addresses[name][1]}",
            "http_addr": f"127.0.0.1:{self.client_ports[name]}",
            "this_node": {"advertise_addr": f"127.0.0.1:{self.addresses[FIRST][1]}"},
        }


@attrs.frozen
class Findings:
    """The anomalies and statistics of one run."""

    anomalies: list[Anomaly]
    acknowledged: int
    kills: int
    answered_by: dict[str, int]

    def assert_enough_coverage(self) -> None:
        assert self.acknowledged >= WRITES and self.kills >= 5 and len(self.answered_by) >= 2, self


def grow_and_shrink(directory: Path, seed: int) -> Findings:
    """Perform one run. The seed determines when the first node is killed within each step."""
    settings = {"http__default_produce_timeout_ms": _PRODUCE_TIMEOUT_MS, "logging__level": "info"}
    with OneToThree(directory, 3, stable_leader=False, **settings) as cluster:
        return trio.run(_Run(cluster, seed).run, directory)


class _Run:
    def __init__(self, cluster: OneToThree, seed: int) -> None:
        self._cluster = cluster
        self._chance = random.Random(seed)
        self._seed = seed
        self._kills = 0

    async def run(self, directory: Path) -> Findings:
        cluster = self._cluster
        with contextlib.closing(Recorder(directory / "history.jsonl")) as recorder:
            self._recorder = recorder
            traffic = ClusterTraffic(recorder, self._seed, cluster.client_ports)
            await trio.to_thread.run_sync(cluster.start, FIRST)
            traffic.port = cluster.client_ports[FIRST]
            await set_up_topics(traffic)
            async with trio.open_nursery() as nursery:
                for number in range(CLIENTS):
                    nursery.start_soon(traffic.client, number)
                nursery.start_soon(traffic.local_reader, FIRST)
                await self._grow()
                for name in OTHERS:
                    nursery.start_soon(traffic.local_reader, name)
                await self._lead_in_turn()
                traffic.stopping = True
                nursery.cancel_scope.deadline = trio.current_time() + CALM_DOWN_S
            await trio.to_thread.run_sync(cluster.wait_agreed, CALM_DOWN_S)
            anomalies = list(nodes_agree({name: await read_locally(traffic, name) for name in cluster.names}))
            traffic.stopping = False
            async with trio.open_nursery() as nursery:
                for number in range(CLIENTS, 2 * CLIENTS):
                    nursery.start_soon(traffic.client, number)
                await self._shrink()
                with trio.move_on_after(CALM_DOWN_S):  # a slow machine needs longer to acknowledge enough writes
                    while self._acknowledged() < WRITES:
                        await trio.sleep(0.2)
                traffic.stopping = True
                nursery.cancel_scope.deadline = trio.current_time() + CALM_DOWN_S
            traffic.port = cluster.client_ports[FIRST]
            await read_everything(traffic)
            anomalies += [*check_cluster(recorder.events), *one_leader_a_term(cluster.leaders_by_term())]
        return Findings(anomalies, self._acknowledged(), self._kills, dict(traffic.answered_by))

    def _acknowledged(self) -> int:
        return sum(1 for _ in LogOperations(self._recorder.events).acknowledged())

    async def _grow(self) -> None:
        cluster = self._cluster
        await self._pause(0.3)
        for name in OTHERS:
            await trio.to_thread.run_sync(cluster.start, name)
            await self._change("add", cluster.addition(name))
        await self._change("promote", {"node_ids": list(OTHERS)})

    async def _lead_in_turn(self) -> None:
        """Kill the first node, let the others continue, then restart it with its original settings."""
        cluster = self._cluster
        await self._kill_first()
        await trio.to_thread.run_sync(cluster.wait_leader, OTHERS)
        await self._pause(0.5)
        await self._start_first()
        await trio.to_thread.run_sync(cluster.wait_near, 200)

    async def _shrink(self) -> None:
        cluster = self._cluster
        await self._change("remove", {"node_ids": list(OTHERS)})
        await trio.to_thread.run_sync(cluster.wait_leader, [FIRST])
        cluster.kill(*OTHERS)
        await self._pause(0.3)
        for _ in range(2):  # by the second restart, the node knows that it is the only member
            await self._kill_first()
            await self._start_first()
            await trio.to_thread.run_sync(cluster.wait_leader, [FIRST])
            await self._pause(0.3)

    async def _change(self, what: str, body: Mapping[str, Any]) -> None:
        """Retry a membership change until it succeeds. The first node is killed during or just after the first attempt."""
        cluster, call = self._cluster, ("POST", f"/ha/membership/{what}", json.dumps(body).encode())

        async def ask() -> bool:
            with contextlib.suppress(OSError, TimeoutError):
                reply = await trio.to_thread.run_sync(cluster.call, *call)
                gone = what == "remove" and reply.status == 400 and "is not a member" in reply.json["message"]
                assert gone or reply.status in (200, 409, 504), reply
                return gone or reply.status == 200
            return False

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await trio.sleep(self._chance.choice((0.0, 0.01, 0.03, 0.1, 0.3)))
            await self._kill_first()
            await self._start_first()
        with trio.fail_after(CALM_DOWN_S):
            while not await ask():
                await trio.sleep(0.05)

    async def _kill_first(self) -> None:
        self._kills += 1
        await trio.to_thread.run_sync(self._cluster.kill, FIRST)

    async def _start_first(self) -> None:
        await trio.sleep(0.1)  # let responses from the previous process be recorded first
        self._recorder.process(STARTS + FIRST)
        await trio.to_thread.run_sync(self._cluster.start, FIRST)

    async def _pause(self, seconds: float) -> None:
        await trio.sleep(self._chance.uniform(0.5, 1.5) * seconds)
