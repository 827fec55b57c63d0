"""A loopback proxy that cuts responses short, and gives them a ``Content-Length`` that hides it."""

import contextlib
import http.client
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

_OWN_HEADERS = {"connection", "content-length", "transfer-encoding"}


class _Handler(BaseHTTPRequestHandler):
    def _relay(self):
        request_body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        url = self.server.console_url if self.path.startswith("/console") else self.server.node_url
        with contextlib.closing(http.client.HTTPConnection(url.removeprefix("http://"))) as node:
            node.request(self.command, self.path, request_body or None, dict(self.headers))
            response = node.getresponse()
            body = response.read()
        if self.server.cuts and self.server.cuts in self.path:
            half = body[: len(body) // 2]
            body = half[: half.rfind(b"\n") + 1] or half
        with contextlib.suppress(ConnectionError):  # the browser has left the page
            self.send_response_only(response.status)
            for name, value in response.getheaders():
                if name.lower() not in _OWN_HEADERS:
                    self.send_header(name, value)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    do_GET = do_POST = do_PUT = _relay  # noqa: N815


class CuttingProxy(ThreadingHTTPServer):
    """Passes on only half of each response whose path contains ``cuts``. If it has lines, the cut is at the end of one."""

    request_queue_size = 64

    def __init__(self, node_url, console_url=None):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.node_url = node_url
        self.console_url = console_url or node_url
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.cuts = ""

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()
