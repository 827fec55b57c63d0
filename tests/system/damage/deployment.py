"""Runs a standalone node or a cluster in this process, and restarts a node that exits, as systemd would."""

from collections import defaultdict
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import attrs
import trio

from ayder.cli.commands.local.serve import _causes_in
from ayder.config.launch import with_token
from ayder.config.loading import load_config
from tests.support.in_process import started

MAX_STARTS = 4
SETTINGS = {
    "storage.segment_bytes": 64 << 10,
    "storage.preallocate_bytes": 0,
    "storage.reserve_bytes": 64 << 10,
    "storage.tail_cache_bytes": 0,
    "storage.read_cache_bytes": 0,
    "kv.map_bytes": 16 << 20,
    # Slow timers make a simulated minute cheap.
    "topics.retention_check_ms": 5000,
    "raft.tick_ms": 500,
    "raft.heartbeat_interval_ms": 500,
    "raft.election_timeout_ms": 2500,
}


@dataclass
class Deployment:
    directory: Path
    """The parent of the data directories."""
    ports: dict[str, int]
    """Each node's peer port."""
    is_converted: bool = False
    """Whether the first node has the settings of a standalone node, and the others have joined it."""
    settings: dict = field(default_factory=dict)
    clients: dict = field(default_factory=dict, init=False)
    """The clients of the nodes that are running."""
    exits: dict = field(default_factory=partial(defaultdict, list), init=False)
    """The messages with which each node has exited since ``running`` was last entered."""
    _nurseries: dict = field(default_factory=dict, init=False)

    @property
    def names(self):
        return list(self.ports)

    def config(self, name):
        settings = SETTINGS | self.settings | {"raft.node_id": name, "storage.data_dir": self.directory / name}
        first = self.names[0]
        members = self.names if len(self.names) > 1 else []
        if self.is_converted and name == first:
            members = []
        elif self.is_converted:
            members = [first]
            settings["cluster.join"] = f"127.0.0.1:{self.ports[name]}"
        toml = "".join(f'[[cluster.nodes]]\nid = "{one}"\nhost = "127.0.0.1"\nraft_port = {self.ports[one]}\n' for one in members)
        config = load_config({setting: str(value) for setting, value in settings.items()}, {}, toml)
        return attrs.evolve(config, auth=attrs.evolve(config.auth, tokens=()))  # so that the node has a token file

    @asynccontextmanager
    async def running(self):
        self.exits.clear()
        stop = trio.Event()
        async with trio.open_nursery() as nursery:
            for name in self.names:
                nursery.start_soon(self._supervise, name, stop)
            yield
            stop.set()

    async def _supervise(self, name, stop):
        while not stop.is_set() and not self.has_given_up(name):
            try:
                await self._run(name, stop)
            except* Exception as group:
                causes = _causes_in(group)
                if not all(isinstance(cause, OSError) or type(cause).__module__.startswith("ayder.") for cause in causes):
                    raise  # `ayder serve` would print a traceback
                self.exits[name].append("; ".join(map(str, causes)))
                await trio.sleep(1)

    async def _run(self, name, stop):
        config, token = with_token(self.config(name))
        assert token.isprintable(), f"{name} accepts the token {token!r}"
        async with started(config) as parts, trio.open_nursery() as nursery:
            self._nurseries[name] = nursery
            self.clients[name] = parts.client.holding(token)
            try:
                await stop.wait()
                nursery.cancel_scope.cancel()
            finally:
                del self.clients[name]

    async def scrub(self, name):
        """Run a node's daily scrub now, unless the node is down. The scrub ends early if the node exits."""
        if name in self.clients:
            nursery = self._nurseries[name]
            nursery.start_soon(self.clients[name].node.cleaner.scrubber.scrub)
            assert await holds_within(60, lambda: not nursery.child_tasks), "the scrub hangs"

    def has_given_up(self, name):
        return len(self.exits[name]) >= MAX_STARTS

    @property
    def nodes(self):
        return [client.node for client in self.clients.values()]

    @property
    def leader(self):
        """The client of the node that serves writes, or ``None``."""
        return next((client for client in self.clients.values() if client.node.driver.ready), None)

    def is_settled(self):
        """Return whether every node is ready, may vote, and has applied all that the leader has written."""
        if self.leader is None or len(self.clients) < len(self.names):
            return False
        last_index = self.leader.node.broker.store.last_index
        return all(
            node.broker.applied_index == last_index and not node.starting_reasons and node.driver.consensus.may_vote
            for node in self.nodes
        )

    async def settle(self):
        assert await holds_within(60, self.is_settled), f"the nodes are not ready: {self.all_messages()}"

    def messages(self, name):
        """Return what a node tells its operator: the reasons and warnings of ``/ready``, or else why it exited."""
        if name not in self.clients:
            return self.exits[name][-1:]
        node = self.clients[name].node
        return [*node.starting_reasons, *node.warnings]

    def all_messages(self):
        return {name: messages for name in self.names if (messages := self.messages(name))}


async def holds_within(seconds, condition):
    """Return whether a condition becomes true in time. Unlike ``until``, this polls rarely, which keeps long waits cheap."""
    with trio.move_on_after(seconds):
        while not condition():
            await trio.sleep(0.5)
    return bool(condition())
