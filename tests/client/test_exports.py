"""The client detects an export that a proxy has ended early."""

import http.server
import threading
from contextlib import contextmanager

import pytest

from ayder.client import Client, Unavailable

EXPORT = "/broker/topics/t/export"
MARKER = '{"_end":"1"}'
COMPLETE = f"1\n2\n{MARKER}\n".encode()


@contextmanager
def client_of(bodies, marker=MARKER, timeout=30):
    """Yield a client whose requests get these bodies in turn, and then the last one, together with the requested paths."""
    paths = []

    class Proxy(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            body = bodies[min(len(paths), len(bodies) - 1)]
            paths.append(self.path)
            self.send_response(200)
            if marker:
                self.send_header("Ayder-End-Marker", marker)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Proxy) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            with Client(f"http://127.0.0.1:{server.server_port}", token="dev", timeout=timeout) as client:
                yield client, paths
        finally:
            server.shutdown()


def test_a_truncated_export_is_fetched_again_and_the_marker_is_removed():
    with client_of([b"1\n", COMPLETE]) as (client, paths):
        assert client.api("GET", EXPORT + "?raw=1").body == b"1\n2\n"
    assert len(paths) == 2 and all("raw=1&end_marker=1" in path for path in paths)


@pytest.mark.slow
def test_an_export_that_is_always_truncated_is_an_error():
    with client_of([b"1\n"], timeout=0.3) as (client, _), pytest.raises(Unavailable):
        client.api("GET", EXPORT)


def test_a_response_that_names_no_marker_needs_none():
    with client_of([b"1\n"], marker=None) as (client, _):
        assert client.api("GET", EXPORT).body == b"1\n"


def test_a_caller_that_asks_for_the_marker_gets_it():
    with client_of([COMPLETE]) as (client, _):
        assert client.api("GET", EXPORT + "?end_marker=1").body == COMPLETE
