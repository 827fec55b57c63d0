"""Three nodes in one process: memory stores, real dispatch, peers over loopback. What is waited for is a state, never a time."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path

import attrs
import trio

from ayder.config.loading import load_config
from ayder.config.settings import Config
from ayder.http.connection.listener import HttpServer
from ayder.http.serve import ServedNode
from ayder.model.entries import NodeId
from ayder.node.node import Node, open_node
from ayder.raft.consensus import Role
from ayder.raft.messages import AppendReply, Message
from tests.support.in_process import Client
from tests.support.ports import free_ports
from tests.support.waiters import FAR_NS

NAMES = ("n1", "n2", "n3")


@attrs.define(eq=False)
class Cluster:
    """The nodes that run, by name."""

    toml: str
    flags: dict[str, str]
    nursery: trio.Nursery
    disks: Path | None
    """``None``: in memory. A node of it that starts again has lost its disk, which is not what a restart is."""
    log_stores: Mapping[str, str] = attrs.field(factory=dict)
    """Of nodes whose disk has another one than the AOF."""
    clients: dict[str, Client] = attrs.field(factory=dict)
    scopes: dict[str, trio.CancelScope] = attrs.field(factory=dict)

    async def start(self, name: str) -> None:
        await self.nursery.start(self._run, name)

    def config(self, name: str) -> Config:
        own = (
            {}
            if self.disks is None
            else {"storage.log": self.log_stores.get(name, "aof"), "storage.data_dir": str(self.disks / name)}
        )
        return load_config({**self.flags, **own, "raft.node_id": name}, {}, self.toml)

    async def _run(self, name: str, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        config = self.config(name)
        with trio.CancelScope() as scope:
            async with open_node(config) as node, trio.open_nursery() as nursery:
                served = ServedNode(node)
                server = HttpServer(served.application, config.http, served.poller)
                await nursery.start(server.serve)
                served.add_server(server.state)
                self.clients[name], self.scopes[name] = Client(node, served.application), scope
                task_status.started()
                await trio.sleep_forever()
        del self.scopes[name]

    async def stop(self, name: str) -> None:
        """As a crash would: nobody is told."""
        self.scopes[name].cancel()
        del self.clients[name]
        await until(lambda: name not in self.scopes)

    @property
    def leader(self) -> Client:
        """Who leads and is ready; ``KeyError`` when nobody is."""
        for client in self.clients.values():
            if client.node.driver.ready and client.node.driver.consensus.role is Role.LEADER:
                return client
        raise KeyError("nobody leads")

    @property
    def followers(self) -> list[Client]:
        leader = self.leader
        return [client for client in self.clients.values() if client is not leader]

    async def settle(self) -> Client:
        """Until one leads and all who run follow it and hold what it holds."""
        await until(self._settled)
        return self.leader

    def _settled(self) -> bool:
        try:
            leader = self.leader.node
        except KeyError:
            return False
        mine = leader.driver.consensus
        return all(
            node.driver.consensus.leader_id == mine.node_id and node.broker.applied_index == mine.commit_index
            for node in (client.node for client in self.clients.values())
        )


def name_of(client: Client) -> str:
    return client.node.driver.consensus.node_id


async def until(condition: Callable[[], object]) -> None:
    """The bound is for a test that fails."""
    with trio.fail_after(30):
        while not condition():
            await trio.sleep(0.01)


def withhold_copies(node: Node) -> None:
    """This node follows, but what it says of its disk gets lost: its copies never count."""
    network = node.directory.network
    assert network is not None
    send = network.send

    def send_others(to: NodeId, message: Message) -> None:
        if not isinstance(message, AppendReply):
            send(to, message)

    network.send = send_others  # type: ignore[method-assign]


async def end_wait_for_copies(client: Client) -> None:
    """Once a write at this leader waits for nothing but the copies of all, its time is over."""
    proposals = client.node.broker.proposals
    await until(lambda: proposals.ack_all)
    proposals.ack_all.expire(FAR_NS)


@contextlib.asynccontextmanager
async def three_nodes(
    disks: Path | None = None, *, log_stores: Mapping[str, str] | None = None, **settings: object
) -> AsyncIterator[Cluster]:
    """A cluster that has settled. ``settings`` are ``section__name=value`` of all its nodes."""
    flags = {
        name.replace("__", "."): str(value).lower() if isinstance(value, bool) else str(value) for name, value in settings.items()
    }
    ports = free_ports(2 * len(NAMES))[::2]  # clients are served on the port behind that of the peers
    toml = "".join(
        f'[[cluster.nodes]]\nid = "{name}"\nhost = "127.0.0.1"\nraft_port = {port}\n'
        for name, port in zip(NAMES, ports, strict=True)
    )
    quick = {"storage.log": "memory", "raft.tick_ms": "20", "raft.heartbeat_interval_ms": "40", "raft.election_timeout_ms": "400"}
    async with trio.open_nursery() as nursery:
        cluster = Cluster(toml, {**quick, **flags}, nursery, disks, log_stores or {})
        for name in NAMES:
            await cluster.start(name)
        await cluster.settle()
        yield cluster
        nursery.cancel_scope.cancel()
