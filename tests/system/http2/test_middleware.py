"""Nodes under hypercorn behave the same inside each kind of middleware, with and without ``--certfile``."""

import http.client
import json
import signal
import ssl
import sys
from contextlib import ExitStack, closing, suppress

import attrs
import pytest
import trustme

from tests.support.ports import free_ports
from tests.support.server import Server, by_hypercorn_alone
from tests.support.sqs import signed_headers
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.local import LONG_ELECTION_TIMEOUT_MS
from tests.system.http2.nodes import HYPERCORN

pytestmark = pytest.mark.slow
TOKEN = {"Authorization": "Bearer dev"}
LOG_FORMAT = "%(R)s %(s)s %({authorization}i)s %({location}o)s"


@attrs.frozen
class Listener:
    server: Server
    port: int
    tls: ssl.SSLContext | None

    @property
    def url(self):
        return f"{'https' if self.tls else 'http'}://127.0.0.1:{self.port}"

    def connect(self):
        if self.tls:
            return closing(http.client.HTTPSConnection("127.0.0.1", self.port, timeout=HANG_S, context=self.tls))
        return closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=HANG_S))

    def call(self, method, target, body=None, headers=TOKEN):
        with self.connect() as connection:
            connection.request(method, target, body, headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def is_ready(self, query=""):
        assert self.server.running, self.server.stderr
        with suppress(OSError):
            return self.call("GET", "/ready" + query)[0] == 200

    def queue_url(self):
        body = b'{"QueueName":"q"}'
        _, created = self.call("POST", "/", body, signed_headers("CreateQueue", body, host=f"127.0.0.1:{self.port}"))
        return json.loads(created)["QueueUrl"]


@pytest.fixture
def spawn(tmp_path):
    """Start nodes. Each has its own certificate from a private CA, which it knows only from its ``--certfile``."""
    authority = trustme.CA()
    trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(trust)

    def spawn(app, scheme, port, *flags, **settings):
        flags += ("--worker-class", "trio", "--workers", "0", "--bind", f"127.0.0.1:{port}", "--keep-alive", str(HANG_S))
        flags += ("--access-logfile", "-", "--access-logformat", LOG_FORMAT)
        if scheme == "https":
            chain = tmp_path / f"{port}.pem"
            chain.write_bytes(
                authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.bytes() + authority.cert_pem.bytes()
            )
            flags += ("--certfile", str(chain), "--keyfile", str(chain))
        command = [sys.executable, "-c", HYPERCORN, *flags, f"tests.system.http2.wrapped_apps:{app}"]
        launch = attrs.evolve(by_hypercorn_alone, command=lambda *_: command)
        server = stack.enter_context(Server(tmp_path / str(port), launch, http__drain_timeout_ms=HANG_S * 1000, **settings))
        server.spawn()
        return Listener(server, port, trust if scheme == "https" else None)

    with ExitStack() as stack:
        yield spawn


def start_cluster(spawn, app, scheme):
    """Start three members without ``http_url``, kill one, and return the leader and the remaining follower."""
    ports = free_ports(12)
    peer_ports = [port for port in sorted(ports)[::2] if port + 1 in ports][:3]
    members = ", ".join(f'{{id = "n{port}", host = "127.0.0.1", raft_port = {port}}}' for port in peer_ports)
    settings = {"cluster__nodes": f"[{members}]", "raft__election_timeout_ms": LONG_ELECTION_TIMEOUT_MS}
    nodes = [spawn(app, scheme, port + 1, raft__node_id=f"n{port}", **settings) for port in peer_ports]
    wait_for(lambda: all(node.is_ready() for node in nodes))
    spare, follower, leader = sorted(nodes, key=lambda node: node.is_ready("?role=leader"))
    spare.server.kill()
    return leader, follower


@pytest.mark.parametrize("scheme", [pytest.param("http", marks=pytest.mark.soak), "https"])
@pytest.mark.parametrize("app", ["bare", "ordinary", "proxy_fix", "transparent_proxy"])
def test_a_cluster_forwards_redirects_logs_and_stops(spawn, app, scheme):
    leader, follower = start_cluster(spawn, app, scheme)
    assert leader.call("GET", "/private?ticket=SECRET")[0] == (403 if app in ("ordinary", "transparent_proxy") else 404)
    leader.call("POST", "/hooks/shop/SECRET", b"{}")

    assert follower.call("POST", "/broker/topics/t/produce", b"x")[0] == 200
    _, redirect = follower.call("POST", "/broker/topics/t/produce?forward=0&key=SECRET", b"x")
    assert json.loads(redirect)["leader_url"] == leader.url
    assert follower.queue_url().startswith(follower.url)

    with leader.connect() as poll:
        headers = TOKEN | {"X-Forwarded-For": "192.0.2.1:4711"}
        poll.request("GET", "/broker/topics/t/records?from=latest&wait_ms=60000", headers=headers)
        assert leader.is_ready()  # so it has also accepted the earlier connection
        leader.server.signal(signal.SIGTERM)
        assert poll.getresponse().status in (200, 503)
    assert leader.server.wait() == 0
    assert follower.server.terminate() == 0
    assert "role=leader" in follower.server.stderr, "the last member can be elected only by a transfer"

    access_log = leader.server.stdout + follower.server.stdout
    assert "POST /hooks/shop/... " in access_log
    assert "SECRET" not in access_log
    assert "Bearer" not in access_log


@pytest.mark.parametrize("app", ["bare", "proxy_fix"])
def test_a_standalone_node_gives_out_the_urls_of_its_listeners(spawn, app):
    tls_port, plain_port = free_ports(2)
    secure = spawn(app, "https", tls_port, "--insecure-bind", f"127.0.0.1:{plain_port}")
    plain = Listener(secure.server, plain_port, None)
    wait_for(secure.is_ready)
    assert f'"http_url":"{secure.url}"' in secure.call("GET", "/ha/membership")[1]
    assert secure.queue_url().startswith(secure.url)
    assert plain.queue_url().startswith(plain.url)
