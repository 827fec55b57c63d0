"""A small HTTP client and server, for what the Python client cannot do: streams, broken transfers and unsigned requests."""

import json
from dataclasses import dataclass

import h11
import trio

from tests.support.event_streams import parse_events

TOKEN = {"authorization": "Bearer dev"}


@dataclass
class Response:
    status: int = 0
    body: bytes = b""
    is_complete: bool = False

    def json(self):
        return json.loads(self.body)

    def lines(self):
        """Return the NDJSON lines. A transfer that was aborted ends with a line that is not JSON."""
        lines = self.body.splitlines()
        return [json.loads(line) for line in (lines if self.is_complete else lines[:-1])]

    def events(self):
        """Return the data of the complete server-sent events that have no type."""
        return [json.loads(event["data"]) for event in parse_events(self.body) if "data" in event and "event" not in event]


async def _next_event(connection, stream):
    while (event := connection.next_event()) is h11.NEED_DATA:
        connection.receive_data(await stream.receive_some())
    return event


async def request(port, method, target, body=b"", *, headers=TOKEN, until=lambda response: False):
    """Send one request to a local port. Reading stops early once ``until(response)`` is true."""
    body = body if isinstance(body, bytes) else json.dumps(body).encode()
    head = {"host": f"127.0.0.1:{port}", "content-length": str(len(body))} | {name.lower(): one for name, one in headers.items()}
    connection, response = h11.Connection(h11.CLIENT), Response()
    async with await _connect(port) as stream:
        events = [h11.Request(method=method, target=target, headers=list(head.items())), h11.Data(body), h11.EndOfMessage()]
        await stream.send_all(b"".join(map(connection.send, events)))
        while not response.is_complete and not (response.status and until(response)):
            try:
                event = await _next_event(connection, stream)
            except (h11.RemoteProtocolError, trio.BrokenResourceError):
                assert response.status, f"{method} {target} got no response"
                break
            if isinstance(event, h11.Response):
                response.status = event.status_code
            elif isinstance(event, h11.Data):
                response.body += event.data
            else:
                response.is_complete = True
    return response


async def _connect(port):
    client = trio.socket.socket()
    try:
        await client.connect(("127.0.0.1", port))
    except BaseException:
        client.close()
        raise
    return trio.SocketStream(client)


async def serve(handler, stream, *, with_headers=False):
    """Answer each request on a connection with the status ``handler(body)``, or ``handler(body, headers)``."""
    connection = h11.Connection(h11.SERVER)
    try:
        while isinstance(request := await _next_event(connection, stream), h11.Request):
            body = b""
            while isinstance(event := await _next_event(connection, stream), h11.Data):
                body += event.data
            status = handler(body, dict(request.headers)) if with_headers else handler(body)
            head = h11.Response(status_code=status, headers=[("content-length", "0")])
            await stream.send_all(connection.send(head) + connection.send(h11.EndOfMessage()))
            connection.start_next_cycle()
    except (h11.RemoteProtocolError, trio.BrokenResourceError):
        pass  # the node stopped
