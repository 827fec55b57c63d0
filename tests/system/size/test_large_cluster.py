"""Three nodes with large state get through an operator's routine within 2 GiB each, with no unplanned election and no loss.

``SIZE_SCALE=0.02 pytest -m soak -s tests/system/size/test_large_cluster.py`` runs it with a share of the state. The full size
needs about 5 GB of memory and 8 GB of disk. The election timeout is the default one, so do not overload the machine.
"""

import contextlib
import http.client
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio

from ayder.client import Client
from tests.support.waiting import wait_for
from tests.system.cluster.local import Cluster
from tests.system.size import full_windows
from tests.system.size.api import Api
from tests.system.size.kinds import DeadLetters, FullWindows, QueryGroups

SCALE = float(os.environ.get("SIZE_SCALE", "1"))
PATIENCE_S = 600
MEMORY_LIMIT = 2 << 30
LIMIT_MEMORY = f"""
import resource, ayder.runtime.cgroups
resource.setrlimit(resource.RLIMIT_DATA, ({MEMORY_LIMIT}, {MEMORY_LIMIT}))
ayder.runtime.cgroups.memory_limit = lambda *_: {MEMORY_LIMIT}
"""
"""The kernel enforces the limit on the heap and the threads' stacks, and the node learns of it as it would in a container."""
DEFAULTS = {
    "storage__segment_bytes": 64 << 20,
    "storage__segment_blocks": 32_768,
    "storage__preallocate_bytes": 8 << 20,
    "logging__level": "info",
}


class Traffic:
    """Writes numbered records, and scrapes every node as often as a console does."""

    def __init__(self, cluster):
        self.acknowledged = 0
        self.scraped = set()
        self._cluster = cluster
        self._stop = threading.Event()

    @contextlib.contextmanager
    def running(self):
        with ThreadPoolExecutor() as pool:
            loops = [pool.submit(self._write), *(pool.submit(self._scrape, name) for name in self._cluster.names)]
            try:
                yield
            finally:
                self._stop.set()
        for loop in loops:
            loop.result()

    def _write(self):
        urls = [f"http://127.0.0.1:{port}" for port in self._cluster.client_ports.values()]
        with Client(urls, token="dev") as client:
            while not self._stop.wait(0.02):
                client.topic("live").send(b"%d" % self.acknowledged)
                self.acknowledged += 1

    def _scrape(self, name):
        while not self._stop.wait(2):
            with contextlib.suppress(OSError, http.client.HTTPException):  # the node is restarting
                if self._cluster.client(name).request("GET", "/metrics").status == 200:
                    self.scraped.add(name)


class Scenario:
    def __init__(self, cluster, directory):
        self.cluster = cluster
        self.directory = directory
        self.api = Api.in_threads(self._send)
        self.windows = FullWindows(self.api, round(80 * 8 * SCALE))
        self.dead_letters = DeadLetters(self.api, round(100_000 * SCALE))
        self.query = QueryGroups(self.api, round(200_000 * SCALE))
        self.redriven = min(1000, self.dead_letters.count)
        self.leader = cluster.wait_leader()
        self.term = cluster.status_of(self.leader).term

    def _send(self, method, target, body):
        reply = self.cluster.client(self.leader).request(method, target, body, seconds=PATIENCE_S)
        assert reply.status == 200, (method, target, reply)
        return reply.body

    def run(self, step):
        started = time.monotonic()
        trio.run(step)
        peaks = {name: _peak_memory_mib(node.pid) for name, node in self.cluster.nodes.items()}
        print(f"{step.__name__}: {time.monotonic() - started:.0f} s, peak memory in MiB: {peaks}", flush=True)
        for name, node in self.cluster.nodes.items():
            assert "MemoryError" not in node.all_stderr, name
        assert max(self.cluster.leaders_by_term()) == self.term, f"there was an unplanned election during {step.__name__}"

    def _followers(self):
        return [name for name in self.cluster.names if name != self.leader]

    def _stop(self, name):
        assert self.cluster.nodes[name].terminate(PATIENCE_S) == 0

    def _start(self, name):
        self.cluster.spawn(name)
        node = self.cluster.nodes[name]

        def is_ready():
            assert node.running, node.stderr[-3000:]
            status = self.cluster.status_of(name)
            return status is not None and status.ready

        wait_for(is_ready, f"{name} is not ready", PATIENCE_S, interval=0.2)
        self.cluster.wait_near(100, PATIENCE_S)

    async def _transfer_to(self, name):
        await self.api.post("/ha/transfer", {"node_id": name})
        self.leader = self.cluster.wait_leader([name])
        self.term += 1

    async def fill(self):
        await self.api.wait_for("/ha/nodes", lambda found: all(one["state"] == "ready" for one in found["nodes"]))
        await self.api.post("/admin/feature-level/raise")
        await self.api.create_topic("live")
        await self.dead_letters.fill()
        await self.query.fill()
        await self.api.pack()  # an empty member then needs a snapshot
        await self.windows.fill()
        await self.api.erase("sales", "u2")  # every member writes a checkpoint
        for node in self.cluster.nodes.values():
            assert node.checkpoints[-1].stat().st_size > 900_000 * self.windows.count

    async def rolling_restart(self):
        for name in (*self._followers(), self.leader):
            if name == self.leader:
                await self._transfer_to(self._followers()[0])
            self._stop(name)
            self._start(name)
        await self.query.check()

    async def backup(self):
        url = f"http://127.0.0.1:{self.cluster.client_ports[self.leader]}"
        file = self.directory / "backup.tar"
        command = [sys.executable, "-m", "ayder", "backup", str(file), "-s", url]
        await trio.run_process(command, env=os.environ | {"AYDER_TOKEN": "dev"}, stdout=subprocess.DEVNULL)
        assert file.stat().st_size > 500_000 * self.windows.count

    async def emptied_member(self):
        name = self._followers()[0]
        self._stop(name)
        shutil.rmtree(self.cluster.nodes[name].data)
        self._start(name)
        assert self.cluster.client(name).metric("ayder_raft_snapshots_installed_total")
        await self._transfer_to(name)  # the remaining steps use the state that it was sent

    async def redrive(self):
        await self.dead_letters.list_page()
        await self.dead_letters.redrive_listed(self.redriven)

    async def erasure(self):
        await self.query.erasure()
        assert not await self.export("sales", "key=u1")

    async def export(self, topic, parameters=""):
        lines = await self.api.send("GET", f"/broker/topics/{topic}/export?{parameters}", b"")
        return [json.loads(line) for line in lines.splitlines()]

    async def check_state(self):
        await self.windows.check()
        for number in range(self.windows.count):
            assert (await self.windows.send(number))["duplicate"]

        queue = await self.api.get(DeadLetters.QUEUE)
        assert queue["ready"] == self.redriven
        assert queue["dead_letters"] == self.dead_letters.count - self.redriven

        expected = {f"u{number}": number for number in range(self.query.count) if number not in (1, 2)}
        await self.query.window_closes()
        await self.api.wait_for("/streams/query", lambda status: status["rows_out"] >= len(expected))
        rows = await self.export("output")
        assert sorted((row["group"]["user"], row["sum"]) for row in rows) == sorted(expected.items())

    def state_hashes(self):
        """Return the members' state hashes if they have applied the same entries, or else ``None``."""
        states = [self.cluster.client(name).get("/ha/membership")["membership"] for name in self.cluster.names]
        is_at_one_index = len({state["applied_index"] for state in states}) == 1
        return {state["state_hash"] for state in states} if is_at_one_index else None


def _peak_memory_mib(pid):
    return int(re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())[1]) >> 10


@pytest.mark.soak
@pytest.mark.chaos
@pytest.mark.timeout(3600)
@pytest.mark.skipif(sys.platform != "linux", reason="memory is read from /proc")
def test_three_large_nodes_get_through_routine_operations(tmp_path):
    with Cluster(tmp_path, stable_leader=False, **DEFAULTS) as cluster:
        cluster.default_startup_code = LIMIT_MEMORY + full_windows.STARTUP_CODE
        cluster.start()
        cluster.wait_founded()
        scenario, traffic = Scenario(cluster, tmp_path), Traffic(cluster)
        scenario.run(scenario.fill)
        with traffic.running():
            for step in (scenario.rolling_restart, scenario.backup, scenario.emptied_member, scenario.redrive, scenario.erasure):
                scenario.run(step)
        scenario.run(scenario.check_state)

        assert traffic.acknowledged
        assert traffic.scraped == set(cluster.names)
        assert trio.run(scenario.export, "live") == list(range(traffic.acknowledged))
        assert len(wait_for(scenario.state_hashes, "the members never applied the same entries", PATIENCE_S)) == 1
    shutil.rmtree(tmp_path)  # pytest would keep these gigabytes
