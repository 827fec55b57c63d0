"""Settings, signed requests and a receiver for the webhook tests."""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime
from pathlib import Path

import attrs
import h11
import trio
from standardwebhooks import Webhook

from ayder.config import launch
from ayder.http.serve import ServedNode
from tests.support.in_process import Client, flags_of, scoped_tokens, started
from tests.support.waiting import until

SECRET = "whsec_" + base64.b64encode(b"the first secret of the tests").decode()
OTHER_SECRET = "whsec_" + base64.b64encode(b"the second secret of the tests").decode()
URL_SECRET = "s3cret-in-the-url-0123456789"
TYPED = {b"content-type": b"application/vnd.ayder.records+ndjson"}


def secret_file(directory: Path, name: str, secret: str) -> str:
    (directory / name).write_text(secret + "\n")
    return str(directory / name)


def entry(direction: str, **fields: object) -> str:
    return f"\n[[webhooks.{direction}]]\n" + "".join(f"{name} = {json.dumps(value)}\n" for name, value in fields.items())


def inline(**fields: object) -> str:
    """Return a list with one entry, as the value of a flag or an environment variable."""
    return json.dumps([fields])


def signed(message_id: str, body: bytes, secret: str = SECRET, at: datetime | None = None) -> dict[str, str]:
    """Return the headers with which the ``standardwebhooks`` library signs a message."""
    at = at or datetime.now(UTC)
    signature = Webhook(secret).sign(message_id, at, body.decode())
    return {"webhook-id": message_id, "webhook-timestamp": str(int(at.timestamp())), "webhook-signature": signature}


async def send(client: Client, target: str, body: bytes, headers: dict[str, str]):
    encoded = {name.lower().encode(): value.encode("latin-1") for name, value in headers.items()}
    return await client.holding("").call("POST", target, body, headers=encoded)


async def records(client: Client, topic: str) -> list[dict]:
    reply = await client.call("GET", f"/broker/topics/{topic}/records?from=earliest&limit=10000")
    return [] if reply.status == 404 else reply.json()["messages"]


@attrs.define
class Configured:
    """A node that was started with a settings file."""

    client: Client
    served: ServedNode
    file: Path

    async def reconfigure(self, toml: str) -> None:
        self.file.write_text(scoped_tokens() + toml)
        await self.served.reloader.check()

    async def status(self, direction: str, number: int = 0) -> dict:
        return (await self.client.get("/broker/webhooks"))[direction][number]

    def outbound(self, number: int = 0) -> dict:
        return self.served.webhooks.status()["out"][number]


@contextlib.asynccontextmanager
async def configured(directory: Path, toml: str, **settings: object) -> AsyncIterator[Configured]:
    file = directory / "ayder.toml"
    file.write_text(scoped_tokens() + toml)
    flags = {"storage.log": "memory", "storage.data_dir": str(directory / "data")}
    config = launch.config_from_process(flags | flags_of(settings), config_path=str(file))
    async with started(config, wait_ready=False) as parts, trio.open_nursery() as nursery:
        nursery.start_soon(parts.served.webhooks.run)
        await parts.node.wait_ready()
        yield Configured(parts.client, parts.served, file)
        nursery.cancel_scope.cancel()


async def prepare(node, typed, partitions=1, **queue):
    await node.client.post("/broker/topics", {"name": "t", "partitions": partitions})
    await node.client.call("PUT", "/broker/queue/t/g", queue, ok=200)
    body = "\n".join(json.dumps(one if isinstance(one, dict) else {"value": str(one)}) for one in typed).encode()
    await node.client.call("POST", "/broker/topics/t/produce-ndjson", body, headers=TYPED, ok=200)


async def drained(node, number=0):
    await until(lambda: node.outbound(number)["state"] != "standby" and node.outbound(number)["pending"] == 0)


@attrs.frozen
class Call:
    """A request that the receiver got, and the Trio time at which it arrived."""

    target: str
    headers: dict[str, str]
    body: bytes
    at: float


Answer = int | tuple[int, dict[str, str], bytes]


@attrs.define
class Receiver:
    """An HTTP server on loopback. ``answer`` returns a status, or a status with headers and a body."""

    answer: Callable[[Call], Awaitable[Answer] | Answer] = lambda _call: 204
    calls: list[Call] = attrs.Factory(list)
    url: str = ""

    @property
    def bodies(self) -> list[bytes]:
        return [call.body for call in self.calls]

    async def serve(self, stream: trio.abc.Stream) -> None:
        connection, body = h11.Connection(h11.SERVER), b""
        with contextlib.suppress(trio.BrokenResourceError, h11.RemoteProtocolError):
            while not isinstance(event := connection.next_event(), h11.ConnectionClosed):
                if event is h11.NEED_DATA:
                    connection.receive_data(await stream.receive_some())
                elif isinstance(event, h11.Request):
                    request, body = event, b""
                elif isinstance(event, h11.Data):
                    body += event.data
                else:
                    headers = {name.decode(): value.decode("latin-1") for name, value in request.headers}
                    await stream.send_all(await self._respond(Call(request.target.decode(), headers, body, trio.current_time())))
                    connection = h11.Connection(h11.SERVER)

    async def _respond(self, call: Call) -> bytes:
        self.calls.append(call)
        answer = self.answer(call)
        answer = await answer if isinstance(answer, Awaitable) else answer
        status, headers, body = (answer, {}, b"") if isinstance(answer, int) else answer
        lines = "".join(f"{name}: {value}\r\n" for name, value in {**headers, "content-length": len(body)}.items())
        return f"HTTP/1.1 {status} Status\r\n{lines}\r\n".encode() + body


@contextlib.asynccontextmanager
async def receiving(answer=lambda _call: 204, *, port: int = 0, tls=None) -> AsyncIterator[Receiver]:
    receiver = Receiver(answer)
    listeners = await trio.open_tcp_listeners(port, host="127.0.0.1")
    receiver.url = f"{'https' if tls else 'http'}://127.0.0.1:{listeners[0].socket.getsockname()[1]}"
    async with trio.open_nursery() as nursery:
        wrapped = [trio.SSLListener(one, tls, https_compatible=True) for one in listeners] if tls else listeners
        await nursery.start(trio.serve_listeners, receiver.serve, wrapped)
        yield receiver
        nursery.cancel_scope.cancel()
