"""A peer network on a loopback socket that records what it receives."""

from collections import deque
from collections.abc import Awaitable, Callable

import trio

from ayder.model.entries import EntryKind, LogEntry
from ayder.raft.messages import AppendEntries, Heartbeat, HeartbeatReply, Message
from ayder.raft.peers.network import PeerLimits, PeerNetwork, PeerTls
from ayder.runtime.poller import Poller

CLUSTER = bytes(range(16))
A, B, C = "node-a", "node-b", "node-c"
LOOPBACK = ("127.0.0.1", 0)
QUICK = PeerLimits(min_backoff_s=0.01, max_backoff_s=0.05)
MIB = 1 << 20


class Node:
    """A peer network and the messages that it has received."""

    def __init__(
        self,
        node_id: str,
        *,
        tls: PeerTls | None = None,
        limits: PeerLimits = QUICK,
        cluster_id: bytes = CLUSTER,
        host: str = "127.0.0.1",
        port: int = 0,
        jitter: float = 0.5,
    ) -> None:
        self.node_id = node_id
        self.heard: list[tuple[str, Message]] = []
        self.appends: dict[str, deque[Message]] = {}
        self.taken = 0
        self.lost: list[str] = []
        self.answers = False
        self.pause: Callable[[], Awaitable[None]] | None = None
        self.heard_something = trio.Event()
        self.scope = trio.CancelScope()
        self.poller = Poller()
        self.network = PeerNetwork(
            node_id=node_id,
            cluster_id=cluster_id,
            addresses={},
            bind=(host, port),
            tls=tls,
            limits=limits,
            receive=self.receive,
            next_append=self.next_append,
            lost=self.lost.append,
            jitter=lambda: jitter,
            log_time_ms=lambda: 77,
            poller=self.poller,
        )

    def receive(self, sender: str, message: Message) -> Callable[[], Awaitable[None]] | None:
        self.heard.append((sender, message))
        if self.answers and isinstance(message, Heartbeat):
            self.network.send(sender, HeartbeatReply(1, self.node_id, message.round, 0))
        self.heard_something.set()
        return self.pause

    def next_append(self, peer: str) -> Message | None:
        ready = self.appends.get(peer)
        if not ready:
            return None
        self.taken += 1
        return ready.popleft()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        with self.scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.poller.run)
                await self.network.run(task_status=task_status)

    @property
    def address(self) -> tuple[str, int]:
        return self.network.bound[0]

    def beat(self, number: int) -> Heartbeat:
        return Heartbeat(1, self.node_id, 0, number)

    def connected(self, *peers: str) -> bool:
        return all(self.network.status().peers[peer].connected for peer in peers)


async def start(nursery: trio.Nursery, *nodes: Node) -> None:
    """Start the nodes and give each one the addresses of the others."""
    for node in nodes:
        await nursery.start(node.run)
    addresses = {node.node_id: node.address for node in nodes}
    for node in nodes:
        node.network.set_addresses(addresses)


def append(sender: str, number: int, payload: bytes) -> AppendEntries:
    return AppendEntries(1, sender, number - 1, 1, (LogEntry(number, 1, EntryKind.BLOCK, 0, payload),), 0)
