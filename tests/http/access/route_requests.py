"""A valid request for each protected route, and a node on which they all succeed."""

from __future__ import annotations

import re

from ayder.config.auth_settings import TokenConfig
from ayder.config.loading import token_hash
from ayder.config.settings import AuthConfig
from ayder.http.router import Route
from ayder.http.routes import table
from tests.streams.stream_requests import JOIN
from tests.support.in_process import Client

PROTECTED = [route for route in table() if route.scope is not None]
NAMES = {
    "topic": "t",
    "group": "g",
    "member": "m",
    "partition": "0",
    "offset": "0",
    "ns": "n",
    "key*": "k",
    "name": "s",
    "version": "1",
    "id": "1",
    "change": "x",
}
STREAM = {"source": {"topic": "t"}, "into": {"topic": "out"}}
SCHEMA = {"type": "avro", "schema": '"int"'}
COMMIT = {"topic": "t", "group": "g", "partition": 0, "offset": 0}
BODIES = {
    "POST /broker/commit": COMMIT,
    "POST /tickets": {"url": "/broker/topics/t/records"},
    "POST /broker/transaction": {"operations": [{"put": {"namespace": "n", "key": "k", "value": "v"}}, {"commit": COMMIT}]},
    "POST /broker/groups/{group}/reset": {"topic": "t", "to": "earliest"},
    "PUT /broker/groups/{group}/members/{member}": {"topics": "t"},
    "POST /broker/groups/{group}/start": {"topics": "t"},
    "PUT /broker/groups/{group}/topics/{topic}": {"dead_letter": "dead"},
    "PUT /broker/queue/{topic}/{group}": {"dead_letter": "dead"},
    "POST /broker/queue/{topic}/{group}/discard": {"all": True},
    "POST /broker/query": {"source": {"topic": "t"}},
    "POST /broker/join": {"left": {"topic": "t"}, "right": {"topic": "out"}, "on": JOIN["on"], "window": JOIN["window"]},
    "PUT /schedules/{name}": {"topic": "t", "value": "v", "cron": "@yearly"},
    "PUT /streams/{name}": STREAM,
    "PUT /schemas/{name}": SCHEMA,
    "POST /schemas/{name}/check": SCHEMA,
}


def name_of(route: Route) -> str:
    return f"{route.method} {route.template}"


def path_of(route: Route, **names: str) -> str:
    return re.sub(r"\{(.+?)\}", lambda found: (NAMES | names)[found[1]], route.template)


def target_of(route: Route, **names: str) -> str:
    """Return the path with the query that the route requires, if any."""
    query = f"?topics={(NAMES | names)['topic']}" if route.template == "/broker/records" else ""
    return path_of(route, **names) + query


def grant(client: Client, *, anonymous: tuple[str, ...] = (), **tokens: tuple[str, ...]) -> None:
    """Reload the node's tokens: ``dev`` with all rights, and these, each named like its secret."""
    entries = [
        TokenConfig(name=name, sha256=token_hash(name), scopes=scopes) for name, scopes in {"dev": ("*",), **tokens}.items()
    ]
    client.application._context.authenticator.reload(
        AuthConfig(tokens=tuple(entries), anonymous_scopes=anonymous), local_only=False
    )


async def prepare(client: Client) -> None:
    await client.call("DELETE", "/broker/groups/g?force=1", ok=200)
    await client.produce("t", b"{}")
    await client.post("/broker/commit", COMMIT)
    await client.call("PUT", "/streams/s", STREAM, ok=200)
    await client.call("PUT", "/broker/queue/t/g", {"dead_letter": "dead"}, ok=200)
