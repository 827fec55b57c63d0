"""KV requests with 64-byte values and a typical application's headers."""

from __future__ import annotations

from bench import wrk
from bench.node import Node

CONNECTIONS = 64


def targets(keys: int) -> list[str]:
    """Return the paths of realistic keys."""
    return [f"/kv/bench/user:{number:06}/profile" for number in range(keys)]


def put(node: Node, keys: list[str], seconds: float, connections: int = CONNECTIONS) -> wrk.Seen:
    """Send unconditional, durable puts."""
    return wrk.fire(
        node.url, keys, connections=connections, seconds=seconds, METHOD="PUT", BODY_LINE=wrk.VALUE, FEATURES=wrk.APP_HEADERS
    )


def get(node: Node, keys: list[str], seconds: float, accept: str = "") -> wrk.Seen:
    """Linearizable gets."""
    return wrk.fire(node.url, keys, connections=CONNECTIONS, seconds=seconds, ACCEPT=accept, FEATURES=wrk.APP_HEADERS)
