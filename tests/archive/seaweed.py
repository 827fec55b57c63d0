"""Runs SeaweedFS (the ``weed`` program, available from conda-forge) on loopback as an S3 service with one bucket and one key."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.ports import free_ports
from tests.support.waiting import wait_for

__all__ = ["BUCKET", "PROGRAM", "SETTINGS", "running_seaweed"]

PROGRAM = shutil.which("weed")
BUCKET = "copies"
SETTINGS = {"archive__access_key_id": "key", "archive__secret_access_key": "secret of the test"}


@contextmanager
def running_seaweed(directory: Path) -> Iterator[str]:
    """Start the service with the bucket ``BUCKET``, and provide its URL."""
    assert PROGRAM is not None
    directory.mkdir(parents=True)
    credentials = [{"accessKey": "key", "secretKey": "secret of the test"}]
    actions = ["Admin", "Read", "Write", "List", "Tagging"]
    keys = directory / "keys.json"
    keys.write_text(json.dumps({"identities": [{"name": "ayder", "credentials": credentials, "actions": actions}]}))
    parts = ("master.port", "master.port.grpc", "volume.port", "volume.port.grpc", "filer.port", "filer.port.grpc", "s3.port")
    ports = dict(zip((*parts, "s3.port.grpc"), free_ports(8), strict=True))
    words = [PROGRAM, "server", f"-dir={directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
    words += [
        "-s3",
        "-s3.port.iceberg=0",
        f"-s3.config={keys}",
        "-master.volumeSizeLimitMB=64",
        f"-filer.localSocket={directory}/filer.sock",
    ]
    words += [f"-{name}={port}" for name, port in ports.items()]
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(words, stdout=log, stderr=log, cwd=directory, start_new_session=True)
    try:
        url = f"http://127.0.0.1:{ports['s3.port']}"
        _wait(url, process, directory / "log")
        yield url
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _wait(url: str, process: subprocess.Popen[bytes], log: Path) -> None:
    """Wait until the service responds and can store an object."""

    def responds() -> bool:
        assert process.poll() is None, log_tail()
        try:
            urllib.request.urlopen(f"{url}/status", timeout=2).close()
        except OSError as error:
            return isinstance(error, urllib.error.HTTPError)
        return True

    def log_tail() -> str:
        return log.read_text(errors="replace")[-4000:]

    wait_for(responds, log_tail, interval=0.1)
