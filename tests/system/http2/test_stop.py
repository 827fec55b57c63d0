"""A node that is stopped under load tells an HTTP/2 client the outcome of every write (guarantee O-4)."""

import json
import signal
from urllib.request import Request, urlopen

import pytest
import trio

from tests.support.http2 import connected
from tests.support.server import Server, by_hypercorn_alone, by_serve
from tests.support.waiting import HANG_S

TOKEN = {"authorization": "Bearer dev"}
WRITERS = 16
WRITES_BEFORE_STOP = 200


@pytest.mark.slow
@pytest.mark.parametrize("launch", [by_hypercorn_alone, by_serve], ids=lambda launch: launch.name)
async def test_a_write_is_either_acknowledged_or_unstored_and_safe_to_repeat(tmp_path, launch):
    exchanges = []

    async def write_until_refused(client):
        """Ignore the first GOAWAY, so that requests are in transit at every step of the stop."""
        while not client.is_closed:
            exchange = client.request("POST", "/broker/topics/t/produce?partition=0", b"%d" % len(exchanges), TOKEN)
            exchanges.append(exchange)
            if len(exchanges) == WRITES_BEFORE_STOP:
                server.signal(signal.SIGTERM)
            if (await client.response(exchange)).is_refused:
                return

    with Server(tmp_path, launch, http__workers=0, http__drain_timeout_ms=HANG_S * 1000) as server:
        server.start()
        async with connected(await trio.open_tcp_stream("127.0.0.1", server.port)) as client, trio.open_nursery() as nursery:
            for _ in range(WRITERS):
                nursery.start_soon(write_until_refused, client)
        assert server.wait() == 0
        server.start()
        with urlopen(Request(f"{server.url}/broker/topics/t/export", headers=TOKEN), timeout=HANG_S) as export:
            stored = sorted(map(int, export))

    assert stored == [number for number, exchange in enumerate(exchanges) if exchange.status == 200]
    assert all(exchange.is_complete != exchange.is_refused for exchange in exchanges)
    failed = [exchange for exchange in exchanges if exchange.status != 200]
    assert failed
    for exchange in failed:
        assert exchange.is_refused or (exchange.status, json.loads(exchange.body)["outcome"]) == (503, "not_applied")
