"""The slow links and disks really are slow. Only lower bounds are checked, because a busy machine may add any delay."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.support.slow_links import LinkProxy, Shape
from tests.support.waiting import HANG_S
from tests.system.cluster.distant import DistantCluster, default_settings

pytestmark = pytest.mark.slow


@contextmanager
def connection(shape):
    """Yield both ends of a connection through a link."""
    with LinkProxy() as proxy, socket.create_server(("127.0.0.1", 0)) as listener:
        route = proxy.route(listener.getsockname()[1], shape)
        with socket.create_connection(("127.0.0.1", route.port), HANG_S) as client, listener.accept()[0] as server:
            yield client, server


def test_bytes_arrive_intact_and_no_faster_than_the_rate():
    data = bytes(range(256)) * 1000
    with connection(Shape(mbit=8, jitter_ms=5)) as (client, server), ThreadPoolExecutor() as pool:
        began = time.monotonic()
        pool.submit(client.sendall, data)
        assert server.recv(len(data), socket.MSG_WAITALL) == data
        assert time.monotonic() - began >= len(data) / 1e6


def test_full_buffer_makes_the_sender_wait():
    with connection(Shape(mbit=0.1)) as (client, _):
        client.settimeout(0.2)
        with pytest.raises(TimeoutError):
            client.sendall(bytes(5 << 20))


@pytest.mark.parametrize(("rtt_ms", "sync_ms"), [(200, 0), (0, 200)])
def test_write_waits_for_a_round_trip_and_a_sync(tmp_path, rtt_ms, sync_ms):
    with DistantCluster(tmp_path, **default_settings()) as cluster:
        cluster.start()
        cluster.call_until_done("PUT", "/kv/slow/warm-up", b"1")
        cluster.shape(Shape(rtt_ms=rtt_ms))
        for disk in cluster.slow_disks.values():
            disk.set(sync_ms=sync_ms)
        began = time.monotonic()
        assert cluster.call("PUT", "/kv/slow/key", b"1").status == 200
        assert time.monotonic() - began >= 0.2
