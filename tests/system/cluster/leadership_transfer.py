"""Chaos test: leadership transfers and graceful restarts must not fail any request.

Run it with ``python -m tests.system.cluster.leadership_transfer --minutes M``.

Three nodes run under the load of ``plain_clients.py``. Leadership moves through ``POST /ha/transfer`` and through restarting
nodes with SIGTERM. With ``--kills``, nodes are also killed; outcomes may then be unknown and connections may break, but no
response may be wrong.
"""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import trio

from tests.system.cluster.calls import create
from tests.system.cluster.local import Cluster
from tests.system.cluster.plain_clients import PlainClients

__all__ = ["run_transfers"]

BETWEEN_S = 0.3
PATIENCE_MS = 40_000
"""Produce timeout. ``ack=all`` waits for a restarting node, which can take a while on a busy machine."""


async def run_transfers(
    directory: Path, *, transfers: int, restarts: int, kills: int = 0, each: int = 1, seed: int = 0, pause_s: float = 0.02
) -> PlainClients:
    """Perform the given numbers of transfers, restarts and kills, and return the clients with their results."""
    with Cluster(directory, http__default_produce_timeout_ms=PATIENCE_MS) as cluster:

        async def do(call: Callable[..., object], *arguments: object) -> object:
            return await trio.to_thread.run_sync(call, *arguments)

        await do(cluster.start)
        for topic in ("t", "jobs"):
            await do(create, cluster, topic)
        await do(cluster.call, "PUT", "/kv/app/there", b"value")
        clients = PlainClients(list(cluster.client_ports.values()), seed, pause_s)
        chance = random.Random(seed)
        steps = ["transfer"] * transfers + ["restart"] * restarts + ["kill"] * kills
        if kills:
            chance.shuffle(steps)
        async with clients.at_work(each):
            for number, step in enumerate(steps):
                await trio.sleep(BETWEEN_S)
                leader = str(await do(cluster.wait_leader))
                name = leader if number % 2 else chance.choice([name for name in cluster.names if name != leader])
                if step == "transfer":
                    await do(_transfer, cluster)
                    continue
                await do(cluster.stop if step == "restart" else cluster.kill, name)
                await do(cluster.start, name)
                await do(cluster.wait_near, 100)
            await trio.sleep(BETWEEN_S)
        held = await do(_held, cluster)
        clients.judge(held)
        return clients


def _transfer(cluster: Cluster) -> None:
    """Transfer leadership, with retries, because a node with a busy disk may not take over in time."""
    for _ in range(5):
        if cluster.call("POST", "/ha/transfer", b"{}").status == 200:
            return
    raise TimeoutError("nobody took over")


def _held(cluster: Cluster) -> list[str]:
    """Return all values in the topic, following pagination."""
    values: list[str] = []
    while True:
        page = cluster.call("GET", f"/broker/topics/t/0/records?offset={len(values)}&limit=10000").json
        if not page["count"]:
            return values
        values += [message["value"] for message in page["messages"]]


def main() -> int:
    """Repeat runs until the time is up. Return 1 if a request failed in a run without kills."""
    parser = argparse.ArgumentParser(prog="python -m tests.system.cluster.leadership_transfer")
    parser.add_argument("--minutes", type=float, default=2.0)
    parser.add_argument("--seed", type=int, default=time.time_ns() % 1_000_000)
    parser.add_argument("--kills", action="store_true", help="in every second run")
    options = parser.parse_args()
    deadline, seed = time.monotonic() + 60 * options.minutes, options.seed
    while time.monotonic() < deadline:
        kills = 0 if not options.kills or (seed - options.seed) % 2 else 4
        with tempfile.TemporaryDirectory() as directory:
            counts = {"transfers": 20, "restarts": 6, "kills": kills, "each": 3}
            clients = trio.run(lambda: run_transfers(Path(directory), seed=seed, pause_s=0.01, **counts))  # noqa: B023
        print(f"seed {seed}, {kills} kills: {clients}", flush=True)
        if clients.failures and not kills:
            return 1
        seed += 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
