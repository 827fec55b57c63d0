"""The proxy configurations in ``deploy/``, each with the real proxy in front of real nodes."""

import http.client
import json
import os
import re
import resource
import shutil
import socket
import ssl
import urllib.request
from contextlib import ExitStack, closing, contextmanager

import h2.connection
import h2.events
import pytest

from ayder.config.loading import token_hash
from ayder.config.settings import HttpConfig
from tests.support.event_streams import read_events
from tests.support.nginx import NAME, TOKEN, make_certificate, running_nginx
from tests.support.nginx import adapted as nginx_config
from tests.support.ports import free_ports
from tests.support.server import Server
from tests.support.soak import short_and_long
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster import pipelined_ledger
from tests.system.cluster.local import Cluster
from tests.system.deploy_files import DEPLOY
from tests.system.javascript.ledger import running_ledger
from tests.system.proxies import adapted, running

pytestmark = pytest.mark.slow
MAX_FILES = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
QUICK_PORTS = 28_232 // 2
"""Beyond half of Linux's default ports, a new connection costs milliseconds, and a busy proxy's attempts time out."""
STREAM = {"Accept": "text/event-stream"}
LONG_POLL_MS = 3_000_000
"""Starting 10,000 polls can take longer than the default limit of a minute, and the first ones must still be waiting then."""
PROXY_TIMEOUT = (" 90s", " 1h")
"""The replacement that keeps a proxy's timeout above ``LONG_POLL_MS``."""


@pytest.mark.all_cases
@pytest.mark.parametrize(
    ("name", "directive"),
    [("nginx.conf", "proxy_read_timeout"), ("haproxy.cfg", "timeout client"), ("haproxy.cfg", "timeout server")],
)
def test_the_shipped_timeout_outlasts_a_long_poll(name, directive):
    """The other tests replace it with ``PROXY_TIMEOUT``."""
    (seconds,) = re.findall(rf"{directive} (\d+)s", (DEPLOY / name).read_text())
    assert int(seconds) * 1000 > HttpConfig().max_long_poll_ms


def nginx(folder, node_port, port):
    limits = re.search(r"(?s)```nginx\n(.*?)```", (DEPLOY.parent / "docs/operations/reverse-proxy.md").read_text())[1]
    limits = limits.replace("65536", str(min(65536, MAX_FILES)))
    return running_nginx(folder, nginx_config(folder, node_port, port).replace(*PROXY_TIMEOUT), port, limits)


def haproxy(folder, node_port, port):
    (folder / "both.pem").write_text((folder / f"{NAME}.pem").read_text() + (folder / f"{NAME}.key").read_text())
    replacements = {":443": f"127.0.0.1:{port}", ":1109": f":{node_port}", f"/etc/haproxy/{NAME}.pem": f"{folder}/both.pem"}
    (folder / "haproxy.cfg").write_text(adapted("haproxy.cfg", replacements).replace(*PROXY_TIMEOUT))
    maxconn = min(25_000, MAX_FILES // 2 - 200)  # with no limit on open files, the default would not fit in memory
    return running(folder, ["haproxy", "-db", "-n", str(maxconn), "-f", folder / "haproxy.cfg"])


def caddy(folder, node_port, port):
    only_local = "admin off\nauto_https off\nocsp_stapling off\ndefault_bind 127.0.0.1\nlog {"
    replacements = {"log {": only_local, f"{NAME} {{": f"{NAME}:{port} {{", ":1109": f":{node_port}", "/etc/caddy/": f"{folder}/"}
    (folder / "Caddyfile").write_text(adapted("Caddyfile", replacements))
    environment = os.environ | dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"), str(folder))
    return running(folder, ["caddy", "run", "--config", folder / "Caddyfile"], environment)


class Http2Client:
    """Sends many requests on one connection, as a browser does."""

    def __init__(self, sock):
        self._socket = sock
        self._state = h2.connection.H2Connection()
        self._state.initiate_connection()

    def send(self, method, target, body=b"", headers=None):
        """Send a request, and return the id of its stream."""
        stream_id = self._state.get_next_available_stream_id()
        head = {":method": method, ":path": target, ":scheme": "https", ":authority": NAME, "authorization": f"Bearer {TOKEN}"}
        self._state.send_headers(stream_id, list((head | (headers or {})).items()), end_stream=not body)
        if body:
            self._state.send_data(stream_id, body, end_stream=True)
        self._socket.sendall(self._state.data_to_send())
        return stream_id

    def cancel(self, stream_id):
        self._state.reset_stream(stream_id)
        self._socket.sendall(self._state.data_to_send())

    def statuses(self, count):
        """Wait for ``count`` responses to begin."""
        found = []
        while len(found) < count:
            data = self._socket.recv(1 << 16)
            assert data, "the proxy closed the connection"
            events = self._state.receive_data(data)
            # Such a request gets no response, and the heartbeats of other streams would keep the socket from timing out.
            assert not [event for event in events if isinstance(event, h2.events.StreamReset) and event.error_code]
            responses = [event for event in events if isinstance(event, h2.events.ResponseReceived)]
            found += [int(dict(response.headers)[b":status"]) for response in responses]
            self._socket.sendall(self._state.data_to_send())
        return found


class Site:
    """A node behind a proxy."""

    def __init__(self, server, port, folder):
        self.server, self.folder = server, folder
        self.url = f"https://{NAME}:{port}"
        self._port = port
        self._context = ssl.create_default_context(cafile=str(folder / f"{NAME}.pem"))

    def send(self, method, target, body=None, headers=None):
        """Send a request through the proxy, and return its connection."""
        connection = http.client.HTTPConnection(NAME, self._port, timeout=HANG_S)
        plain = socket.create_connection(("127.0.0.1", self._port), HANG_S)
        connection.sock = self._context.wrap_socket(plain, server_hostname=NAME)
        token = {} if "ticket=" in target else {"Authorization": f"Bearer {TOKEN}"}
        connection.request(method, target, body, token | (headers or {}))
        return closing(connection)

    @contextmanager
    def http2(self):
        context = ssl.create_default_context(cafile=str(self.folder / f"{NAME}.pem"))
        context.set_alpn_protocols(["h2", "http/1.1"])
        with context.wrap_socket(socket.create_connection(("127.0.0.1", self._port), HANG_S), server_hostname=NAME) as sock:
            assert sock.selected_alpn_protocol() == "h2"
            yield Http2Client(sock)

    def ask(self, *request):
        with self.send(*request) as connection, connection.getresponse() as response:
            return response, response.read()

    def json(self, *request):
        response, body = self.ask(*request)
        assert response.status == 200, body
        return json.loads(body)

    def is_up(self):
        try:
            return self.ask("GET", "/ready")[0].status == 200 or None
        except OSError:
            return None

    def gauge(self, name):
        scrape = urllib.request.Request(f"{self.server.url}/metrics", headers={"Authorization": f"Bearer {TOKEN}"})
        with urllib.request.urlopen(scrape, timeout=HANG_S) as response:
            return next(float(line.split()[1]) for line in response.read().decode().splitlines() if line.startswith(name + " "))


@contextmanager
def running_site(proxy, folder):
    if not (shutil.which(proxy.__name__) and shutil.which("openssl")):
        pytest.skip(f"{proxy.__name__} or openssl is not installed")
    port, node_port = free_ports(2)  # no other test's node may take the port of a killed one
    make_certificate(folder)
    tokens = f'[{{name = "operator", sha256 = "{token_hash(TOKEN)}"}}]'
    with Server(folder / "node", auth__tokens=tokens, http__port=node_port, http__max_long_poll_ms=LONG_POLL_MS) as server:
        server.start()
        with proxy(folder, server.port, port):
            site = Site(server, port, folder)
            wait_for(site.is_up, "the proxy does not respond")
            yield site


@pytest.fixture(scope="module", params=[nginx, haproxy, caddy], ids=lambda proxy: proxy.__name__)
def proxy(request):
    return request.param


@pytest.fixture(scope="module")
def site(proxy, tmp_path_factory):
    with running_site(proxy, tmp_path_factory.mktemp("proxy")) as site:
        yield site


@pytest.fixture
def own_site(proxy, tmp_path_factory):
    """A site for a test that stops the node."""
    with running_site(proxy, tmp_path_factory.mktemp("proxy")) as site:
        yield site


def test_records_keep_their_headers_and_keys_their_escapes(site):
    site.json("POST", "/broker/topics/t/produce?partition=0", b"x", {"Ayder-Header-trace_id": "7"})
    assert site.json("GET", "/broker/topics/t/0/records")["messages"][0]["headers"] == {"trace_id": "7"}
    site.json("PUT", "/kv/app/a%2F%2Fb%25", b"v")
    assert site.json("GET", "/kv/app")["items"][0]["key"] == "a//b%"


def test_the_javascript_client_pipelines_nothing(site):
    with running_ledger(site.url, TOKEN, NODE_EXTRA_CA_CERTS=site.folder / f"{NAME}.pem") as ledger:
        ledger.wait_for("succeeded")
        assert ledger.check()["pipelined"] == 0


async def test_the_python_client_pipelines_nothing(site, monkeypatch):
    async def to_loopback(_host, port):
        return socket.getaddrinfo("127.0.0.1", port, type=socket.SOCK_STREAM)

    monkeypatch.setattr("ayder.client.transport.async_transport._resolve", to_loopback)
    async with pipelined_ledger.running_ledger(site.url, token=TOKEN, verify=site._context) as ledger:
        await ledger.wait_for("succeeded")
    assert ledger.counts["pipelined"] == 0


def test_the_poll_of_a_worker_that_has_disconnected_takes_no_record(site):
    site.json("POST", "/broker/topics", b'{"name":"jobs","partitions":1}')
    with site.send("POST", "/broker/queue/jobs/g/receive?wait_ms=60000", b"{}", {"Content-Type": "application/json"}):
        wait_for(lambda: site.gauge("ayder_http_bodies_in_flight_bytes"), "the poll did not arrive")
    wait_for(lambda: site.gauge("ayder_http_bodies_in_flight_bytes") == 0, "the poll is still waiting")
    site.json("POST", "/broker/topics/jobs/produce", b"job")
    assert site.json("POST", "/broker/queue/jobs/g/receive")["messages"][0]["value"] == "job"


def test_http2_keeps_headers_and_a_cancelled_poll_takes_no_record(site):
    site.json("POST", "/broker/topics", b'{"name":"h2","partitions":1}')
    with site.http2() as client:
        poll = client.send("POST", "/broker/queue/h2/g/receive?wait_ms=60000", b"{}", {"content-type": "application/json"})
        wait_for(lambda: site.gauge("ayder_http_bodies_in_flight_bytes"), "the poll did not arrive")
        client.cancel(poll)
        wait_for(lambda: site.gauge("ayder_http_bodies_in_flight_bytes") == 0, "the poll is still waiting")
        client.send("POST", "/broker/topics/h2/produce", b"job", {"ayder-header-trace_id": "7"})
        assert client.statuses(1) == [200]
    assert site.json("POST", "/broker/queue/h2/g/receive")["messages"][0]["headers"] == {"trace_id": "7"}


@short_and_long("count", 550, 10_000)
def test_streams_and_long_polls_leave_room_for_a_producer(site, count):
    """Even the short form exceeds ``http.max_connections`` and nginx's default. Files and ports limit the long form."""
    per_connection = 50
    connections = min(count, (MAX_FILES - 3000) // 2, (QUICK_PORTS - 200) // 2) // per_connection
    with ExitStack() as stack:
        clients = []
        for _ in range(connections):
            client = stack.enter_context(site.http2())
            clients.append(client)
            for _ in range(per_connection):
                client.send("GET", f"/kv/crowd/k?watch=1&wait_ms={LONG_POLL_MS}")
                client.send("GET", "/kv/crowd/k?watch=1", headers=STREAM)
            assert set(client.statuses(per_connection)) == {200}
        waiting = 2 * connections * per_connection
        wait_for(lambda: site.gauge("ayder_kv_watchers") == waiting, "not all clients are waiting")

        assert site.json("POST", "/broker/topics/crowded/produce", b"x")["durable"]
        site.json("PUT", "/kv/crowd/k", b"v")
        assert {status for client in clients for status in client.statuses(per_connection)} == {200}


def test_an_export_ends_with_its_marker(site):
    site.json("POST", "/broker/topics/exported/produce", b"1")
    response, body = site.ask("GET", "/broker/topics/exported/export?end_marker=1")
    assert body.decode().splitlines() == ["1", response.headers["Ayder-End-Marker"]]


def test_a_stream_with_a_ticket_is_not_buffered_and_gets_200_while_the_node_is_down(own_site):
    site = own_site
    site.json("POST", "/broker/topics/streamed/produce", b"1")
    url = site.json("POST", "/tickets", b'{"url":"/broker/topics/streamed/records?from=earliest"}')["url"]
    with site.send("GET", url, None, STREAM) as connection, connection.getresponse() as stream:
        assert any("data" in event for event in read_events(stream))
    assert site.ask("GET", url + "x", None, STREAM)[0].status == 401
    site.server.kill()
    response, body = site.ask("GET", url, None, STREAM)
    assert (response.status, response.headers["Content-Type"]) == (200, "text/event-stream") and b"data:" not in body
    assert response.headers["Access-Control-Allow-Origin"] == "*"
    assert site.ask("POST", "/broker/topics/t/produce", b"x")[0].status in (502, 503)
    assert not any("ticket=" in log.read_text() for log in site.folder.glob("proxy.log"))


# -- HAProxy in front of a cluster ------------------------------------------------------------------------------------
SERVER_LINE = re.compile(r"^ +server node-1.*\n", re.MULTILINE)


def for_nodes(text, addresses):
    """Repeat each ``server`` line for every node, as the file says."""

    def repeated(line):
        return "".join(line[0].replace("node-1", name).replace("127.0.0.1:1109", addresses[name]) for name in addresses)

    return SERVER_LINE.sub(repeated, text)


def test_the_manual_shows_the_backends_of_the_file():
    addresses = {f"node-{number}": f"10.0.0.{number}:1109" for number in (1, 2, 3)}
    backends = for_nodes((DEPLOY / "haproxy.cfg").read_text(), addresses).partition("\nbackend ")[2]
    without_comments = re.sub(r"(?m)^ *#.*\n", "", backends)
    assert f"backend {without_comments}```" in (DEPLOY.parent / "docs/operations/reverse-proxy.md").read_text()


class Writer:
    """Sends numbered records through the proxy, and never retries."""

    def __init__(self, site, cluster):
        self._site, self._cluster = site, cluster
        self.acknowledged = []

    def write(self):
        value = str(len(self.acknowledged))
        self._site.json("POST", "/broker/topics/t/produce?partition=0", value.encode())
        self.acknowledged.append(value)

    def only_reaches_the_leader(self):
        """Write, and return ``True`` if consecutive requests went to the leader. A node never forwards ``/health``."""
        self.write()
        nodes = {self._site.ask("GET", "/health")[0].headers["ayder-node"] for _ in range(6)}
        return nodes == {self._cluster.leader()} or None


@pytest.mark.skipif(not (shutil.which("haproxy") and shutil.which("openssl")), reason="haproxy or openssl is not installed")
def test_requests_follow_the_leader_and_none_fails_while_it_is_replaced(tmp_path):
    (port,) = free_ports(1)
    make_certificate(tmp_path)
    (tmp_path / "both.pem").write_text((tmp_path / f"{NAME}.pem").read_text() + (tmp_path / f"{NAME}.key").read_text())
    tokens = f'[{{name = "operator", sha256 = "{token_hash(TOKEN)}"}}, {{name = "test", sha256 = "{token_hash("dev")}"}}]'
    with Cluster(tmp_path, auth__tokens=tokens, http__default_produce_timeout_ms=30_000) as cluster:
        cluster.forwards = True
        cluster.start()
        cluster.wait_founded()
        text = adapted("haproxy.cfg", {":443": f"127.0.0.1:{port}", f"/etc/haproxy/{NAME}.pem": f"{tmp_path}/both.pem"})
        addresses = {name: f"127.0.0.1:{client_port}" for name, client_port in cluster.client_ports.items()}
        (tmp_path / "haproxy.cfg").write_text(for_nodes(text, addresses))

        with running(tmp_path, ["haproxy", "-db", "-n", "100", "-f", tmp_path / "haproxy.cfg"]):
            site = Site(None, port, tmp_path)
            writer = Writer(site, cluster)
            wait_for(site.is_up, "the proxy does not respond")
            wait_for(writer.only_reaches_the_leader, "followers get requests")

            first = cluster.wait_leader()
            cluster.make_leader(next(name for name in cluster.names if name != first), HANG_S)
            wait_for(writer.only_reaches_the_leader, "the former leader gets requests")

            cluster.kill(cluster.wait_leader())
            writer.write()  # before any check has noticed: a backup takes it, and waits for the election
            wait_for(writer.only_reaches_the_leader, "the backups still get requests")

            stored = site.json("GET", "/broker/topics/t/0/records?limit=1000")["messages"]
            assert [record["value"] for record in stored] == writer.acknowledged
