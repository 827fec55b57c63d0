"""Exports over real connections: a complete transfer and a broken one can be told apart with every server and protocol."""

from __future__ import annotations

import socket
import subprocess

import h2.connection
import h2.events
import pytest

from ayder.client import Client
from ayder.client.testing import running_cluster
from tests.support.server import Server, by_hypercorn_alone, by_serve

pytestmark = pytest.mark.slow

LINE = b'{"text":"%b"}\n' % (b"x" * 4000)
RECORDS = 5000
"""Enough to fill the socket buffers, so that the export is still running while the reader pauses."""


@pytest.mark.parametrize(
    ("launch", "protocols"),
    [(by_serve, ["--http1.1", "--http1.0"]), (by_hypercorn_alone, ["--http1.1", "--http2-prior-knowledge"])],
    ids=["serve", "hypercorn"],
)
def test_a_broken_transfer_is_detected(tmp_path, launch, protocols):
    with Server(tmp_path, launch, storage__segment_bytes=64 << 20) as server, Client(server.start(), token="dev") as client:
        for protocol in protocols:
            for _ in range(10):
                client.api("POST", "/broker/topics/t/produce-ndjson?partition=0", LINE * (RECORDS // 10))
            curl = [
                "curl",
                "-sSf",
                "-m",
                "60",
                protocol,
                "-H",
                "Authorization: Bearer dev",
                f"{server.url}/broker/topics/t/export",
            ]
            assert subprocess.run([*curl, "-r", "0-9"], capture_output=True, check=True).stdout == LINE * RECORDS
            head = subprocess.run([*curl, "-I"], capture_output=True, check=True).stdout.lower()
            assert b"accept-ranges: none" in head
            assert b"content-length" not in head  # DuckDB would otherwise request byte ranges
            with subprocess.Popen(curl, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as reader:
                assert reader.stdout.readline() == LINE
                client.topic("t").delete()
                rest = reader.stdout.read()
            assert len(rest) < len(LINE) * (RECORDS - 1)
            if protocol == "--http1.0":  # it has no way to signal an incomplete body
                assert rest.splitlines()[-1].startswith(b"ayder: the export is incomplete")
            else:
                assert reader.returncode in ((18, 56) if protocol == "--http1.1" else (92,))  # 92: the stream was reset


@pytest.mark.soak
def test_an_export_waits_for_the_http2_flow_control_window(tmp_path):
    server = Server(tmp_path, by_hypercorn_alone, storage__segment_bytes=64 << 20)
    with server, Client(server.start(), token="dev") as client, socket.create_connection(("127.0.0.1", server.port), 60) as sock:
        for _ in range(10):
            client.api("POST", "/broker/topics/t/produce-ndjson?partition=0", LINE * (RECORDS // 10))
        connection = h2.connection.H2Connection()
        connection.initiate_connection()
        head = {":method": "GET", ":scheme": "http", ":authority": "127.0.0.1", ":path": "/broker/topics/t/export"}
        connection.send_headers(1, [*head.items(), ("authorization", "Bearer dev")], end_stream=True)
        sock.sendall(connection.data_to_send())
        for _ in range(1000):  # enough event-loop iterations for the node to buffer the whole export, if it did not wait
            client.api("GET", "/ready")
        client.topic("t").delete()
        connection.increment_flow_control_window(1 << 30)
        connection.increment_flow_control_window(1 << 30, 1)
        events = []
        while not any(isinstance(event, h2.events.StreamEnded | h2.events.StreamReset) for event in events):
            sock.sendall(connection.data_to_send())
            events = connection.receive_data(sock.recv(1 << 16) or pytest.fail("the connection was closed"))
        assert not any(isinstance(event, h2.events.StreamEnded) for event in events)


@pytest.mark.soak
def test_a_follower_serves_exports_and_sql():
    with running_cluster(cluster__forward=False) as cluster, Client(cluster.urls, token="dev") as client:
        for _ in range(10):
            client.api("POST", "/broker/topics/t/produce-ndjson?partition=0", LINE * (RECORDS // 10))
        follower = next(url for url in cluster.urls if url != cluster.leader().url)
        curl = ["curl", "-sSf", "-m", "60", "-H", "Authorization: Bearer dev", f"{follower}/broker/topics/t/export"]
        assert subprocess.run(curl, capture_output=True, check=True).stdout == LINE * RECORDS
        assert b"content-length" not in subprocess.run([*curl, "-I"], capture_output=True, check=True).stdout.lower()
        with Client(follower, token="dev") as one:
            assert one.sql("select count(*) as n from t").to_pylist() == [{"n": RECORDS}]
        with subprocess.Popen(curl, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as reader:
            assert reader.stdout.readline() == LINE
            cluster.leader().kill()
            rest = reader.stdout.read()
        assert (reader.returncode == 0) == (len(rest) == len(LINE) * (RECORDS - 1))
