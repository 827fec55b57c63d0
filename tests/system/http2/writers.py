"""Four HTTP/2 clients with one interface: ``write(url, authority, values)`` yields a ``Result`` for each value.

A client posts each value once, with ``IN_FLIGHT`` requests at a time on one connection, and trusts the certificate authority in
the file ``authority``. A value that begins with ``KEYED`` is also its request's idempotency key. The clients block while their
results are not read, so a test can kill a node at a known point of the load.
"""

import contextlib
import json
import socket
import ssl
import subprocess
import tempfile
from collections import deque
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from tests.support.http2 import Session
from tests.support.waiting import HANG_S

IN_FLIGHT = 32
KEYED = "keyed"


class Result(NamedTuple):
    value: str
    status: int = 0
    """0 if no complete HTTP/2 response arrived."""
    body: str = ""
    """The response's body, or else the client's error message."""
    local_port: int = 0
    """Identifies the connection."""


def headers_for(value):
    return {"authorization": "Bearer dev"} | ({"idempotency-key": value} if value.startswith(KEYED) else {})


def write_with_python(url, authority, values):
    target = urlsplit(url)
    context = ssl.create_default_context(cafile=authority)
    context.set_alpn_protocols(["h2", "http/1.1"])
    session = Session(authority=target.netloc)
    unsent = deque(values)
    pending = {}
    plain = socket.create_connection((target.hostname, target.port), timeout=HANG_S)
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with context.wrap_socket(plain, server_hostname=target.hostname) as sock, contextlib.suppress(ConnectionError, ssl.SSLError):
        assert sock.selected_alpn_protocol() == "h2"
        local_port = sock.getsockname()[1]
        while unsent or pending:
            while unsent and len(pending) < IN_FLIGHT:
                value = unsent.popleft()
                pending[session.request("POST", target.path, value.encode(), headers_for(value))] = value
            sock.sendall(session.take_output())

            if ended := next((exchange for exchange in pending if exchange.has_ended), None):
                yield Result(pending.pop(ended), ended.status if ended.is_complete else 0, ended.body.decode(), local_port)
            elif data := sock.recv(65536):
                session.receive(data)
            else:
                break
    yield from map(Result, [*pending.values(), *unsent])


def write_with_program(command, url, authority, values):
    """Run ``writer.go`` or ``writer.mjs``."""
    requests = [{"value": value, "headers": headers_for(value)} for value in values]
    for line in _output_lines([*command, url, authority, str(IN_FLIGHT)], json.dumps(requests)):
        yield Result(*json.loads(line))


def write_with_curl(url, authority, values):
    with tempfile.TemporaryDirectory() as bodies:
        config = "next\n".join(_curl_transfer(url, authority, value, Path(bodies, value)) for value in values)
        command = ["curl", "--disable", "--silent", "--no-progress-meter", "--parallel", "--parallel-max", str(IN_FLIGHT)]
        for line in _output_lines([*command, "--config", "-"], config):
            output, exit_code, version, status, local_port, error = line.split("\t")
            path = Path(output)
            if (exit_code, version) == ("0", "2"):
                yield Result(path.name, int(status), path.read_text(), int(local_port))
            else:
                yield Result(path.name, body=error)


def _curl_transfer(url, authority, value, output):
    report = r"%{filename_effective}\t%{exitcode}\t%{http_version}\t%{http_code}\t%{local_port}\t%{errormsg}\n"
    options = [("url", url), ("cacert", authority), ("noproxy", "*"), ("data", value), ("output", output), ("write-out", report)]
    options += [("header", f"{name}: {text}") for name, text in headers_for(value).items()]
    return "".join(f'{name} = "{argument}"\n' for name, argument in options)


def _output_lines(command, text):
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            process.stdin.write(text)
            process.stdin.close()
            yield from process.stdout
        finally:
            process.kill()
