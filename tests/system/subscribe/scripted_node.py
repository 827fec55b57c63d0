"""An HTTP server that gives scripted responses to requests for ``/stream/NUMBER``, where the number identifies the ticket."""

import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import attrs

import ayder

MODULE = Path(ayder.__file__).parent / "javascript" / "subscribe.js"


@attrs.frozen
class Reply:
    """A response. With status 0, nothing is sent."""

    body: bytes = b""
    status: int = 200
    content_type: str = "text/event-stream"
    has_length: bool = False
    stays_open: bool = False
    allowed_origin: str = "*"


class Handler(BaseHTTPRequestHandler):
    def do_OPTIONS(self):
        self.reply(Reply(status=204))

    def do_GET(self):
        if self.path == "/subscribe.js":
            self.reply(Reply(MODULE.read_bytes(), content_type="text/javascript"))
        elif self.path.startswith("/stream/"):
            self.server.client = self.connection
            self.server.cursors.append(self.headers["Last-Event-ID"])
            self.server.tickets.append(int(self.path.rpartition("/")[2]))
            self.reply(self.server.replies.pop(0))
        else:
            self.reply(Reply(content_type="text/html"))

    def reply(self, reply):
        with suppress(ConnectionError):
            if reply.status:
                self.send_response(reply.status)
                self.send_header("Content-Type", reply.content_type)
                self.send_header("Access-Control-Allow-Origin", reply.allowed_origin)
                self.send_header("Access-Control-Allow-Headers", "last-event-id")
                if reply.has_length:
                    self.send_header("Content-Length", str(len(reply.body)))
                self.end_headers()
                self.wfile.write(reply.body)
            if reply.stays_open:
                self.rfile.read(1)
        if reply.stays_open:
            self.server.disconnected.set()

    def log_message(self, *_):
        pass


class ScriptedNode(ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.replies = []
        self.tickets = []
        self.cursors = []
        self.client = None
        """The socket of the latest request."""
        self.disconnected = threading.Event()
        """Set when a client leaves a response that stays open."""


@contextmanager
def scripted_node():
    with ScriptedNode() as node:
        thread = threading.Thread(target=node.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield node
        finally:
            node.shutdown()
            thread.join()
