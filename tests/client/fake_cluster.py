"""A fake cluster: plans run against functions instead of nodes, and pauses only advance a clock."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from ayder import __version__
from ayder.client.requests.nodes import Nodes
from ayder.client.requests.plans import Broken, Exchange, Pause, Plan, Reply, Unreachable
from ayder.client.requests.retry_policy import RetryPolicy

Answer = Reply | Exception


def answer(status: int, body: object = None, **headers: str) -> Reply:
    """Return a response with the headers that identify a node."""
    named = {
        "ayder-node": "n",
        "ayder-release": __version__,
        **{name.replace("_", "-"): value for name, value in headers.items()},
    }
    return Reply(status, named, json.dumps({} if body is None else body).encode())


def names(leader: str, status: int = 307) -> Reply:
    """Return a follower's redirect to ``leader``."""
    return answer(status, {"error": "redirect_to_leader", "message": "another node leads", "leader_url": leader})


BUSY = answer(503, {"error": "no_quorum", "message": "no leader"}, retry_after="1")
DOWN = Unreachable("refused")
LOST = Broken("reset")


class FakeCluster:
    """Nodes by name. Each is a function from request to response, a response, or a list of responses whose last one repeats."""

    def __init__(self, **nodes: Callable[[Exchange], Answer] | Answer | list[Answer]) -> None:
        self.nodes = {f"http://{name}:80": node for name, node in nodes.items()}
        self.asked: list[Exchange] = []
        self.now = 1000.0

    def policy(self, *given: str, token: str = "secret", timeout: float = 30.0) -> RetryPolicy:
        """Return the retry policy of a client that was given these nodes (default: all)."""
        urls = [f"http://{name}" for name in given] or list(self.nodes)
        return RetryPolicy(Nodes(urls, lambda: 0.0), token, timeout, lambda: self.now, self.run)

    def run(self, plan: Plan[Any]) -> Any:
        """Run a plan and return its result."""
        try:
            effect = next(plan)
            while True:
                found = self._do(effect)
                effect = plan.throw(found) if isinstance(found, Exception) else plan.send(found)
        except StopIteration as end:
            return end.value

    def _do(self, effect: object) -> object:
        if isinstance(effect, Pause):
            assert effect.seconds > 0
            self.now += effect.seconds
            return None
        assert isinstance(effect, Exchange)
        self.asked.append(effect)
        assert len(self.asked) < 1000, "it asks without a pause"
        self.now += 0.001
        node = self.nodes.get(self.where(effect), DOWN)
        if isinstance(node, list):
            return node.pop(0) if len(node) > 1 else node[0]
        return node(effect) if callable(node) else node

    @staticmethod
    def where(exchange: Exchange) -> str:
        """Return the address that a request was sent to."""
        return "{0.scheme}://{0.netloc}".format(urlsplit(exchange.url))

    @property
    def order(self) -> str:
        """The names of the nodes, in the order of the requests."""
        return " ".join(urlsplit(one.url).hostname or "" for one in self.asked)


def parameters(exchange: Exchange) -> Mapping[str, str]:
    """Return the query parameters of a request."""
    return dict(parse_qsl(urlsplit(exchange.url).query))
