"""Exports over real connections: a complete transfer and a broken one can be told apart with every server and protocol."""

from __future__ import annotations

import subprocess

import pytest

from ayder.client import Client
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
                assert reader.returncode in (18, 56, 92)  # partial body, connection reset, stream reset
