"""KV chaos test: clients contend for a few keys while nodes are killed and paused, then the histories are checked.

Run it with ``python -m tests.system.cluster.kv_chaos --minutes M``. The rules are:

- Each key's history is linearizable, including expiry (K-1 … K-5, K-7, TTL-2, TTL-4, TTL-7).
- Versions are unique, and a write that began after another was acknowledged has a higher version (K-2).
- A counter equals its number of changes: all acknowledged increments, and possibly some with an unknown outcome.
- Every watcher, on any node, sees each change once and in order, including all acknowledged writes.
"""

from __future__ import annotations

import base64
import itertools
import random
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import attrs
import trio

from tests.system.cluster.kv_clients import COUNTER, NAMESPACE, KvTraffic, values_of
from tests.system.cluster.kv_watchers import Watcher
from tests.system.cluster.local import Cluster
from tests.system.cluster.wgl import FOREVER, Delete, Deleted, Operation, Put, Unknown, Wrote, check_key
from tests.system.seed_loop import argument_parser, run_seconds, run_seeds

__all__ = ["FAULTS", "SHORT", "Findings", "check_run", "run_kv_chaos"]

CALM_DOWN_S = 60.0
PRODUCE_TIMEOUT_MS = 2000
EXPIRED_READS, CHANGES, WINS = 10, 300, 50
"""Minimum counts for a run to be conclusive."""
FIGHTERS = 16
GROUPS = ("north", "south")
COUNTERS = 4
LEASES = ("lease", "lock")
LESSEES = 6
SHORT = ("kill leader", "kill followers", "pause leader", "kill leader", "kill all")


@attrs.define
class Findings:
    """The anomalies and statistics of one run."""

    anomalies: list[str]
    faults: list[str]
    elections: int
    operations: int
    unknown: int
    mismatches: int
    keys: int
    states: int
    wins: int
    expired_reads: int
    changes: int
    streams: int
    answered_by: dict[str, int]
    forwarded_to: dict[str, int]
    statuses: dict[int, int]
    seconds: float

    def assert_enough_coverage(self) -> None:
        """Assert that the run exercised enough to be conclusive."""
        assert self.operations >= 1000 and self.mismatches >= 100 and self.wins >= WINS, self
        assert self.elections >= 3 and self.statuses.get(307, 0) >= 1 and len(self.answered_by) >= 2, self
        assert self.expired_reads >= EXPIRED_READS and self.changes >= CHANGES and self.streams >= 5, self


def run_kv_chaos(
    directory: Path,
    *,
    seed: int,
    faults: Sequence[str] | None = None,
    seconds: float = 0.0,
    size: int = 3,
    old_code: str = "",
) -> Findings:
    """Inject ``faults`` in order, or random faults for ``seconds``. The history, data and logs stay in ``directory``.

    For ``old_code``, see ``Cluster.mix_releases``.
    """
    with Cluster(
        directory, size, stable_leader=False, http__default_produce_timeout_ms=PRODUCE_TIMEOUT_MS, logging__level="info"
    ) as cluster:
        if old_code:
            cluster.mix_releases(old_code)
        return trio.run(_Run(cluster, seed, faults, seconds, directory).run)


class _Run:
    def __init__(self, cluster: Cluster, seed: int, faults: Sequence[str] | None, seconds: float, directory: Path) -> None:
        self._cluster = cluster
        self._faults = faults
        self._seconds = seconds
        self._chance = random.Random(seed)
        self._traffic = KvTraffic(seed, cluster.client_ports, directory / "operations.jsonl", cluster.forwards)
        self._watchers = [
            Watcher(f"w{n}", NAMESPACE, cluster.client_ports, random.Random(f"{seed} watcher {n}"), poll=n == 0) for n in range(4)
        ]
        self._done: list[str] = []

    async def run(self) -> Findings:
        started = time.monotonic()
        await trio.to_thread.run_sync(self._cluster.start)
        await self._leader()
        async with trio.open_nursery() as watching:
            for watcher in self._watchers:
                watching.start_soon(watcher.run)
            await self._fight(started)
            await trio.to_thread.run_sync(self._cluster.wait_agreed, CALM_DOWN_S)
            final = await trio.to_thread.run_sync(self._read_all)
            await self._watchers_catch_up(final["revision"])
            watching.cancel_scope.cancel()
        return self._findings(final, started)

    async def _fight(self, started: float) -> None:
        traffic = self._traffic
        async with trio.open_nursery() as nursery:
            for number in range(FIGHTERS):
                nursery.start_soon(traffic.fighter, number, GROUPS[number % len(GROUPS)])
            for number in range(COUNTERS):
                nursery.start_soon(traffic.counter, number)
            for number in range(LESSEES):
                nursery.start_soon(traffic.lessee, number, LEASES[number % len(LEASES)])
            await trio.sleep(1.0)
            for fault in self._plan(started):
                await FAULTS[fault](self)
                self._done.append(fault)
                await self._leader()
                await trio.sleep(self._chance.uniform(0.5, 1.5))
            await self._until_enough()
            traffic.stopping = True
            nursery.cancel_scope.deadline = trio.current_time() + CALM_DOWN_S
        assert not nursery.cancel_scope.cancelled_caught, "clients did not come to an end"

    async def _until_enough(self) -> None:
        """Give a slow machine extra time to reach the minimum counts. If it does not, ``assert_enough_coverage`` fails."""
        with trio.move_on_after(CALM_DOWN_S):
            while len(self._watchers[0].changes) < CHANGES or self._traffic.expired_reads < EXPIRED_READS or self._wins() < WINS:
                await trio.sleep(0.5)

    def _wins(self) -> int:
        """Return the number of acknowledged increments."""
        counters = [history for key, history in self._traffic.histories.items() if key.startswith(COUNTER)]
        return sum(isinstance(one.answer, Wrote) for history in counters for one in history)

    def _plan(self, started: float) -> Iterator[str]:
        if self._faults is not None:
            yield from self._faults
            return
        while time.monotonic() < started + self._seconds:
            yield self._chance.choice(list(FAULTS))

    def _read_all(self) -> dict[str, Any]:
        """Return the leader's listing of the namespace, with values."""
        reply = self._cluster.call("GET", f"/kv/{NAMESPACE}?limit=1000&values=1")
        assert reply.status == 200 and reply.json["next_after"] is None, reply
        body: dict[str, Any] = reply.json
        return body

    async def _watchers_catch_up(self, revision: int) -> None:
        with trio.fail_after(CALM_DOWN_S):
            while any(watcher.since < revision for watcher in self._watchers):
                await trio.sleep(0.1)

    # -- faults -----------------------------------------------------------------------------------------------------
    async def _leader(self) -> str:
        return await trio.to_thread.run_sync(self._cluster.wait_leader)

    async def _start(self, names: Sequence[str]) -> None:
        await trio.to_thread.run_sync(self._cluster.start, *names)

    async def kill_leader(self) -> None:
        """SIGKILL the leader, and restart it after another node has been elected."""
        leader = await self._leader()
        self._cluster.kill(leader)
        await self._leader()
        await trio.sleep(self._chance.uniform(0.2, 1.0))
        await self._start([leader])

    async def kill_followers(self) -> None:
        """SIGKILL a minority of followers, then restart them."""
        leader = await self._leader()
        others = [name for name in self._cluster.names if name != leader]
        names = self._chance.sample(others, (len(self._cluster.names) - 1) // 2)
        self._cluster.kill(*names)
        await trio.sleep(self._chance.uniform(0.2, 1.0))
        await self._start(names)

    async def kill_all(self) -> None:
        """SIGKILL all nodes at once, then restart them."""
        self._cluster.kill()
        await self._start(self._cluster.names)

    async def transfer_to_first(self) -> None:
        """Make the first node the leader. In a cluster of mixed releases, it runs the old one."""
        await trio.to_thread.run_sync(self._cluster.make_leader, self._cluster.names[0], 30.0)
        await trio.sleep(1.0)

    async def pause_leader(self) -> None:
        """SIGSTOP the leader for longer than an election takes, so that it resumes as a deposed leader."""
        leader = await self._leader()
        self._cluster.pause(leader)
        await trio.sleep(3.0)
        self._cluster.resume(leader)

    # -- results -------------------------------------------------------------------------------------------------------
    def _findings(self, final: dict[str, Any], started: float) -> Findings:
        traffic = self._traffic
        # A key may expire after the listing was read, and some watchers may not have seen that change.
        seen = [[one for one in watcher.changes if one["revision"] <= final["revision"]] for watcher in self._watchers]
        anomalies, states = check_run(traffic.histories, seen, final)
        operations = [one for history in traffic.histories.values() for one in history]
        kinds = [type(one.answer).__name__ for one in operations]
        return Findings(
            anomalies=anomalies,
            faults=self._done,
            elections=len(self._cluster.leaders_by_term()),
            operations=len(operations),
            unknown=kinds.count("Unknown"),
            mismatches=kinds.count("Mismatch"),
            keys=len(traffic.histories),
            states=states,
            wins=self._wins(),
            expired_reads=traffic.expired_reads,
            changes=len(self._watchers[0].changes),
            streams=sum(watcher.connections for watcher in self._watchers if not watcher.poll),
            answered_by=dict(traffic.answered_by),
            forwarded_to={name: traffic.forwarded_to[port] for name, port in self._cluster.client_ports.items()},
            statuses=dict(sorted(traffic.statuses.items())),
            seconds=round(time.monotonic() - started, 1),
        )


FAULTS: dict[str, Callable[[_Run], Awaitable[None]]] = {
    "kill leader": _Run.kill_leader,
    "kill followers": _Run.kill_followers,
    "kill all": _Run.kill_all,
    "transfer to first": _Run.transfer_to_first,
    "pause leader": _Run.pause_leader,
}


# -- checking ----------------------------------------------------------------------------------------------------------
def check_run(
    histories: dict[str, list[Operation]], seen: Sequence[list[dict[str, Any]]], final: dict[str, Any]
) -> tuple[list[str], int]:
    """Return all anomalies and the number of states searched. ``final`` is the namespace listing after the run."""
    anomalies, states = [], 0
    for key, history in histories.items():
        verdict = check_key(history)
        states += verdict.states
        if not verdict.ok:
            anomalies.append(f"{key}: {verdict}")
    changes = seen[0]
    anomalies += versions_go_up(histories)
    for number, other in enumerate(seen):
        anomalies += watched_once_in_order(number, other)
        if other != changes:
            at = next((n for n, (a, b) in enumerate(zip(other, changes, strict=False)) if a != b), min(len(other), len(changes)))
            anomalies.append(f"watcher {number} differs from watcher 0 at {at}: {other[at : at + 1]} {changes[at : at + 1]}")
    anomalies += changes_are_the_writes(histories, changes)
    anomalies += final_is_the_last_change(changes, final)
    for key, history in histories.items():
        if key.startswith(COUNTER):
            anomalies += wins_are_counted(key, history, changes)
    return anomalies, states


def versions_go_up(histories: dict[str, list[Operation]]) -> Iterator[str]:
    """K-2: versions are unique across all keys and increase in real-time order."""
    writes = [
        (one.ended, one.begun, one.answer.version)
        for history in histories.values()
        for one in history
        if isinstance(one.answer, Wrote)
    ]
    versions = [version for _, _, version in writes]
    if len(set(versions)) != len(versions):
        yield "a version was given twice"
    highest, ended = 0, iter(sorted(writes))
    upcoming = next(ended, None)
    for _, begun, version in sorted(writes, key=lambda write: write[1]):
        while upcoming is not None and upcoming[0] < begun:
            highest, upcoming = max(highest, upcoming[2]), next(ended, None)
        if version <= highest:
            yield f"version {version} was given after {highest} had been acknowledged"


def watched_once_in_order(number: int, changes: list[dict[str, Any]]) -> Iterator[str]:
    """Check that a watcher's revisions strictly increase."""
    for before, after in itertools.pairwise(changes):
        if after["revision"] <= before["revision"]:
            yield f"watcher {number} saw revision {after['revision']} behind {before['revision']}"


def changes_are_the_writes(histories: dict[str, list[Operation]], changes: list[dict[str, Any]]) -> Iterator[str]:
    """Check that every acknowledged write appears with its version, and that every change was requested by a client."""
    by_value = {(one["key"], base64.b64decode(one["value"]).decode()): one for one in changes if one["type"] == "put"}
    if len(by_value) != sum(one["type"] == "put" for one in changes):
        yield "a value was written twice"
    sent = values_of(histories)
    for key, values in sent.items():
        for value, version in values.items():
            change = by_value.get((key, value))
            if version is not None and (change is None or change["cas"] != version):
                yield f"{key}: {value} was acknowledged as {version}, watchers saw {change}"
    for key, value in by_value:
        if value not in sent.get(key, {}):
            yield f"{key}: watchers saw {value}, which nobody wrote or which was refused"
    deletes = [one["key"] for one in changes if one["type"] == "delete"]
    for key, history in histories.items():
        found = sum(isinstance(one.answer, Deleted) and one.answer.found for one in history)
        unsure = sum(isinstance(one.action, Delete) and isinstance(one.answer, Unknown) for one in history)
        if not found <= deletes.count(key) <= found + unsure:
            yield f"{key}: {found} deletes acknowledged and {unsure} unknown, watchers saw {deletes.count(key)}"


def final_is_the_last_change(changes: list[dict[str, Any]], final: dict[str, Any]) -> Iterator[str]:
    """Check that applying the watched changes gives the final listing."""
    held: dict[str, dict[str, Any]] = {}
    for one in changes:
        if one["revision"] <= final["revision"]:
            if one["type"] == "put":
                held[one["key"]] = one
            else:
                held.pop(one["key"], None)
    listed = {item["key"]: (item["cas"], item["value"]) for item in final["items"]}
    watched = {key: (one["cas"], one["value"]) for key, one in held.items()}
    for key in sorted(listed.keys() | watched.keys()):
        gone_unswept = key not in listed and held[key].get("expires_at_ms", FOREVER) <= final["log_time_ms"]
        if listed.get(key) != watched.get(key) and not gone_unswept:
            yield f"{key}: the list says {listed.get(key)}, the changes {watched.get(key)}"


def wins_are_counted(key: str, history: list[Operation], changes: list[dict[str, Any]]) -> Iterator[str]:
    """Check that each change incremented the counter by one, and that no acknowledged increment is missing."""
    counted = [base64.b64decode(one["value"]).decode() for one in changes if one["key"] == key]
    numbers = [int(value.split(" ")[0]) for value in counted]
    if numbers != list(range(1, len(numbers) + 1)):
        yield f"{key} did not count: {numbers}"
    wins = sum(isinstance(one.answer, Wrote) for one in history)
    unsure = sum(isinstance(one.action, Put) and isinstance(one.answer, Unknown) for one in history)
    if not wins <= len(counted) <= wins + unsure:
        yield f"{key}: {wins} wins acknowledged and {unsure} unknown, {len(counted)} counted"


def main() -> int:
    parser = argument_parser("tests.system.cluster.kv_chaos")
    parser.add_argument("--nodes", type=int, default=3, choices=(3, 5, 7))
    options = parser.parse_args()

    def run(directory, seed, deadline):
        return run_kv_chaos(directory, seed=seed, seconds=run_seconds(deadline), size=options.nodes)

    return run_seeds(options, run, lambda runs: f"{sum(one.operations for one in runs)} operations")


if __name__ == "__main__":
    sys.exit(main())
