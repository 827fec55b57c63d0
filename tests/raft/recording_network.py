"""A fake peer network that records sent messages."""

from __future__ import annotations

import trio

from ayder.model.entries import NodeId
from ayder.raft.messages import Message


class Network:
    """Records each sent message with its time, and each peer that is woken."""

    def __init__(self) -> None:
        self.sent: list[tuple[float, Message]] = []
        self.woken: list[NodeId] = []

    def send(self, to: NodeId, message: Message) -> None:
        self.sent.append((trio.current_time(), message))

    def wake(self, to: NodeId) -> None:
        self.woken.append(to)

    def times(self, kind: type[Message]) -> list[float]:
        return [at for at, message in self.sent if isinstance(message, kind)]
