"""A node whose standard error is a pipe that is full from the start, and that nobody reads."""

import os
import signal
import subprocess
import sys
import urllib.request
from contextlib import contextmanager

import pytest

from tests.support.pipes import FullPipe
from tests.support.ports import free_ports
from tests.support.server import hypercorn_environment
from tests.support.waiting import HANG_S, wait_for

pytestmark = pytest.mark.slow

LAUNCHES = {
    "serve": ["ayder", "serve", "--workers", "1", "--aof", "never"],  # the last flag causes a warning before logging is set up
    "hypercorn": ["hypercorn", "--worker-class", "trio", "--workers", "0", "ayder.http.asgi:app"],
}


@contextmanager
def started(launch, data, port):
    pipe = FullPipe()
    command = [sys.executable, "-m", *LAUNCHES[launch], "--bind", f"127.0.0.1:{port}"]
    environment = os.environ | hypercorn_environment(data, {})
    with subprocess.Popen(command, env=environment, stdout=pipe.writer, stderr=pipe.writer) as process:
        try:
            yield process
        finally:
            process.kill()
            os.close(pipe.reader)
            os.close(pipe.writer)


def creates_a_topic(port):
    request = urllib.request.Request(f"http://127.0.0.1:{port}/broker/topics", b'{"name":"t"}', {"Authorization": "Bearer dev"})
    try:
        with urllib.request.urlopen(request, timeout=5):
            return True
    except OSError:
        return False


@pytest.mark.parametrize("launch", LAUNCHES)
def test_it_starts_serves_and_stops(launch, tmp_path):
    (port,) = free_ports(1)
    with started(launch, tmp_path, port) as process:
        wait_for(lambda: creates_a_topic(port), "the node does not respond")
        process.send_signal(signal.SIGTERM)
        assert process.wait(HANG_S) == 0


@pytest.mark.parametrize("launch", LAUNCHES)
def test_it_exits_after_a_failure(launch, tmp_path):
    (tmp_path / "data").write_text("not a directory")
    with started(launch, tmp_path / "data", *free_ports(1)) as process:
        assert process.wait(HANG_S) == 1
