"""Has an earlier release write a small archive: ``python -m tests.archive.write_fixture RELEASE``.

The archive is kept permanently in ``tests/archive/fixtures/RELEASE``. Its snapshot is followed by log objects with ``RECORDS``
and one KV key.
"""

import sys
import tempfile
from pathlib import Path

from ayder.client import Client
from tests.support.releases import old_code, released_source
from tests.support.server import Server
from tests.support.waiting import wait_for

FIXTURES = Path(__file__).parent / "fixtures"
RECORDS = ["one", "two"]


def write(release, scratch):
    archive = FIXTURES / release
    archive.mkdir(parents=True)
    source = released_source(release, scratch)
    settings = {"archive__url": f"file://{archive}", "archive__interval_ms": 100, "storage__preallocate_bytes": 0}
    with Server(scratch / "node", **settings) as server:
        url = server.start(command=[sys.executable, "-c", old_code(source)])
        with Client(url, token="dev") as client:
            client.api("POST", "/broker/topics", {"name": "t", "partitions": 1})
            wait_for(lambda: any(archive.glob("*/copies/*")), "no snapshot was archived")
            client.api("PUT", "/kv/app/key", "value")
            for value in RECORDS:
                client.api("POST", "/broker/topics/t/produce", value)
            wait_for(lambda: b"\nayder_archive_lag_entries 0" in client.api("GET", "/metrics").body)
        server.terminate()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        write(sys.argv[1], Path(temporary))
