"""One run of a scenario, with a proxy and a name of its own."""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import urllib.request
import uuid
from pathlib import Path

from ayder.client import AsyncClient, Client
from tests.support.lossy_proxy import LossyProxy
from tests.support.waiting import HANG_S
from tests.system.javascript.programs import installed

ROOT = Path(__file__).parents[3]
VALUES = list("0123")
_LOST_LEASE_MS = 1000
"""Long enough for a worker to retry its receive, and to start later jobs if the node gives it any."""


def post(url, fields):
    """Send JSON once, without a client's retries, and return the response's fields."""
    request = urllib.request.Request(url, json.dumps(fields).encode(), {"Authorization": "Bearer dev"})
    with urllib.request.urlopen(request, timeout=HANG_S) as response:
        return json.load(response)


class Cell:
    """``client`` and the programs go through the proxy. ``direct``, ``topic`` and ``queue`` do not.

    ``name`` is for the scenario's topic, group and KV namespace, and is the prefix of any others.

    A worker should take leases that outlast any stall of the machine, such as ``LONG_LEASE_S``. The cell shortens those in a
    lost response, so that only they expire.
    """

    def __init__(self, node, fault=None, target=None, only=""):
        self.node = node
        self.fault = fault
        self.name = "t" + uuid.uuid4().hex[:10]
        self.proxy = LossyProxy(node.port, fault, target, only=only, on_lost=self._shorten_lost_leases)
        self.client = Client(self.proxy.url, token="dev")
        self.direct = Client(node.url, token="dev")
        self.topic = self.direct.topic(self.name)
        self.queue = self.direct.queue(self.name, self.name)
        self.started = []
        """For the scenario's handler to note the values that it gets."""
        self.lost_jobs = []
        """The messages of the lost response, if it was that of a receive."""
        self.messages = ""
        """The standard error of the last program."""

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with self.proxy, self.client, self.direct:
            for name in self.direct.topics():
                if name.startswith(self.name):
                    self.direct.topic(name).delete()

    def _shorten_lost_leases(self, body):
        path = self.proxy.victim.split()[-1]
        if not path.endswith("/receive"):
            return
        with contextlib.suppress(ValueError):  # a long poll that was ended may have no body
            self.lost_jobs = json.loads(body).get("messages", [])
        if receipts := [job["receipt"] for job in self.lost_jobs]:
            extension = {"receipts": receipts, "lease_ms": _LOST_LEASE_MS}
            post(self.node.url + path.removesuffix("receive") + "extend", extension)

    def write_when_lost(self, write):
        """Call ``write`` between a write whose response is lost and its retry. The result calls it if that has not happened."""
        pending = [write]

        def ensure_written():
            if pending:
                pending.pop()()

        def on_lost(_body):
            if self.proxy.is_victim_a_write:
                ensure_written()

        self.proxy.on_lost = on_lost
        return ensure_written

    # -- the state at the node --
    def fill(self, order=None, values=VALUES, **settings):
        """Store ``values`` under one key, in a topic of one partition. With an ``order``, also configure the queue."""
        self.topic.create(1)
        for value in values:
            self.topic.send(value, key="k")
        if order:
            self.queue.configure(order=order, backoff=[], **settings)

    def stored(self, suffix=""):
        """Deliver the request that was held back, and return the values in the topic ``name + suffix``."""
        self.proxy.deliver()
        return [record.text for record in self.direct.topic(self.name + suffix).read()]

    def unread(self):
        """Deliver the request that was held back, and return the values after the group's commit."""
        self.proxy.deliver()
        return [record.text for record in self.direct.group(self.name).read(self.name)]

    def check_jobs(self, order):
        """Check that each of ``VALUES`` was started once, in the queue's ``order``, and is finished."""
        started = sorted(self.started) if order == "none" else self.started
        assert started == VALUES, f"started {started}"
        assert self.unread() == [], "unfinished"

    # -- programs --
    def run(self, *command, text="", statuses=(0,), **variables):
        """Run a program with ``text`` as its input, check its exit status, and return the words of its output."""
        environment = os.environ | {"AYDER_URL": self.proxy.url, "AYDER_TOKEN": "dev"} | variables
        done = subprocess.run(command, input=text, env=environment, capture_output=True, text=True, timeout=HANG_S)
        self.messages = done.stderr
        assert done.returncode in statuses, f"status {done.returncode}: {done.stderr}"
        return done.stdout.split()

    def cli(self, *arguments, **options):
        return self.run(sys.executable, "-m", "ayder", *arguments, **options)

    def js(self, source):
        """Run JavaScript that can use ``assert``, ``bus``, ``name``, and the controller ``stop`` with its ``signal``."""
        prelude = f"""
            import assert from "node:assert/strict";
            import {{ connect, PermanentError }} from "{(ROOT / "ayder/javascript/ayder.js").as_uri()}";
            const bus = connect();
            const name = "{self.name}";
            const stop = new AbortController();
            const {{ signal }} = stop;
        """
        return self.run(installed("node"), "--input-type=module", "-e", prelude + source)

    def in_asyncio(self, function):
        """Return ``await function(client)``, for an ``AsyncClient`` that goes through the proxy."""

        async def main():
            async with AsyncClient(self.proxy.url, token="dev") as client:
                return await function(client)

        return asyncio.run(main())
