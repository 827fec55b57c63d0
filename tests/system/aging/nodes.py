"""The nodes of one run: a standalone node or a cluster of three, in this process, with real files and sockets."""

import itertools
import shutil
from dataclasses import dataclass

import trio

from ayder.config.loading import load_config
from ayder.http.connection.listener import HttpServer
from ayder.http.serve import ServedNode
from ayder.node.node import Node
from tests.support.in_process import started
from tests.support.ports import free_ports
from tests.support.stored_bytes import revealed

ENTRY = "n1"
"""The node that the client connects to. It is only ever down briefly."""


@dataclass
class Running:
    node: Node
    served: ServedNode
    server: HttpServer
    scope: trio.CancelScope
    stop_requested: trio.Event
    stopped: trio.Event


class Nodes:
    """Starts and stops the nodes. ``settings`` and ``toml`` apply to all of them, and take effect at a node's next start."""

    def __init__(self, nursery, directory, count):
        self.directory = directory
        self.names = [f"n{number}" for number in range(1, count + 1)]
        self.settings, self.toml = {}, ""
        self.running = {}
        self._nursery = nursery
        self._peer_ports = dict(zip(self.names, free_ports(2 * count)[::2], strict=True))
        self._incarnations = itertools.count(1)

    @property
    def is_cluster(self):
        return len(self.names) > 1

    @property
    def url(self):
        return f"http://127.0.0.1:{self.port(ENTRY)}"

    @property
    def leader_url(self):
        return f"http://127.0.0.1:{self.port(self.leader)}"

    def port(self, name):
        return self._peer_ports[name] + 1

    def data_dir(self, name):
        return self.directory / "data" / name

    def config(self, name):
        own = {"raft.node_id": name, "storage.data_dir": self.data_dir(name), "http.port": self.port(name)}
        flags = {
            setting: str(value).lower() if isinstance(value, bool) else str(value) for setting, value in self.settings.items()
        }
        members = [
            f'[[cluster.nodes]]\nid = "{member}"\nhost = "127.0.0.1"\nraft_port = {port}\n'
            for member, port in self._peer_ports.items()
            if self.is_cluster
        ]
        return load_config(flags | {setting: str(value) for setting, value in own.items()}, {}, "".join(members) + self.toml)

    async def _run(self, name, task_status):
        config, stop_requested, stopped = self.config(name), trio.Event(), trio.Event()
        with trio.CancelScope() as scope:
            async with started(config, listen=True, http_tasks=True) as parts:
                task_status.started(Running(parts.node, parts.served, parts.server, scope, stop_requested, stopped))
                await stop_requested.wait()
                await parts.served.begin_stop()
                await parts.server.drain()
        stopped.set()

    async def start(self):
        """Start the nodes that are not running, and wait until all agree on a leader."""
        for name in self.names:
            if name not in self.running:
                await self.start_one(name)
        await self.settle()

    async def start_one(self, name):
        self.running[name] = await self._nursery.start(self._run, name)

    async def stop(self, name, *, is_orderly):
        """Stop a node as SIGTERM does, or else abruptly."""
        running = self.running.pop(name)
        if is_orderly:
            running.stop_requested.set()
        else:
            running.scope.cancel()
        await running.stopped.wait()

    async def stop_all(self, *, is_orderly):
        for name in list(self.running):
            await self.stop(name, is_orderly=is_orderly)

    def lose_disk(self, name):
        shutil.rmtree(self.data_dir(name))

    def next_incarnation(self):
        return next(self._incarnations)

    @property
    def leader(self):
        """The name of the node that serves writes, or ``None``."""
        return next((name for name, running in self.running.items() if running.node.driver.ready), None)

    async def settle(self):
        """Wait until every running node has applied all that the leader has written, and may vote."""
        while not self._is_settled():
            await trio.sleep(0.05)

    def _is_settled(self):
        if (leader := self.leader) is None:
            return False
        last_index = self.running[leader].node.broker.store.last_index
        return all(
            node.driver.consensus.leader_id == leader
            and node.broker.applied_index == last_index
            and not node.starting_reasons
            and node.driver.consensus.may_vote
            for node in (running.node for running in self.running.values())
        )

    def files_containing(self, markers):
        """Return the (marker, path) pairs for each of the byte strings that is in a file of any node."""
        found = []
        for path in (self.directory / "data").rglob("*"):
            try:
                content = revealed(path.read_bytes())
            except (FileNotFoundError, IsADirectoryError):
                continue
            found += [(marker, path) for marker in markers if marker in content]
        return found
