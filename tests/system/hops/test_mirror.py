"""The guide to change data capture keeps a table and an HTTP sink equal to their source, through faults on three nodes."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import random
import re
import threading
import tomllib
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import unquote

import pytest
from standardwebhooks import Webhook

from ayder.client import Client
from tests.http.webhooks.hooks import signed
from tests.support.examples import run
from tests.support.soak import in_soak
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.local import Cluster
from tests.system.docs.pages import Example, text_of
from tests.system.hops.changes import Customers
from tests.system.hops.scene import receiving

FIRST_SOAK_SEED = int(os.environ.get("CHAOS_SEED", "2"))


class Service:
    """The guide's HTTP service. It rejects some requests, fails after applying others, and applies some after their retry."""

    def __init__(self, draw):
        self.secret = ""
        self.rows = {}
        self.overtaken = 0
        self._draw = draw
        self._offsets = {}
        self._held_back = []
        self._lock = threading.Lock()

    def respond(self, _path, headers, body):
        Webhook(self.secret).verify(body, headers, json_parse=False)
        with self._lock:
            fault = self._draw.choices(["none", "before", "after", "late"], [88, 4, 4, 4])[0]
            if fault in ("none", "after"):
                self._apply(headers, body)
            elif fault == "late":
                self._held_back.append((headers, body))
        return 204 if fault == "none" else 500

    def apply_late_requests(self):
        with self._lock:
            while self._held_back:
                self._apply(*self._held_back.pop())

    def _apply(self, headers, body):
        key = unquote(headers["x-key"])
        position = (key, headers["ayder-partition"])
        offset = int(headers["ayder-offset"])
        if offset < self._offsets.get(position, 0):
            self.overtaken += 1
            return
        self._offsets[position] = offset
        if "ayder-tombstone" in headers:
            self.rows.pop(key, None)
        else:
            self.rows[key] = json.loads(body)


def send(cluster, draw, secret, event, message_id):
    """Post an event to any node until it is accepted. Like Debezium Server, repeat its id."""
    body = json.dumps(event).encode()

    def is_accepted():
        with contextlib.suppress(OSError, http.client.HTTPException):
            client = cluster.client(draw.choice(cluster.names))
            status = client.request("POST", "/hooks/postgres", body, signed(message_id, body, secret)).status
            assert status in (200, 503, 504)
            return status == 200

    wait_for(is_accepted, "the hook does not accept an event")


@pytest.mark.slow
@pytest.mark.all_cases
@pytest.mark.parametrize(
    ("seed", "changes"), [(1, 200), *(in_soak(seed, 1500) for seed in range(FIRST_SOAK_SEED, FIRST_SOAK_SEED + 3))]
)
def test_the_table_and_the_sink_equal_the_source(tmp_path, seed, changes):
    draw = random.Random(seed)
    source = Customers(draw, size=changes // 5)
    events = [event for _ in range(changes) for event in source.change()]
    restart = draw.randrange(20, len(events))
    events[restart:restart] = events[restart - 20 : restart]  # a restarted Debezium repeats recent changes, under new ids
    kills = sorted(draw.sample(range(len(events) - 20), 2))
    service = Service(random.Random(seed))

    with receiving(service.respond) as url:
        guide = text_of("guides/change-data-capture.md").replace("/etc/ayder", str(tmp_path))
        guide = guide.replace("https://search.example.com", url)
        create_query, write_secrets, hooks = re.findall(r"^```(?:bash|toml)\n(.*?)^```$", guide, re.MULTILINE | re.DOTALL)
        run(Example(0, "sh", write_secrets), "", tmp_path)
        service.secret = (tmp_path / "sink").read_text().strip()
        secret = (tmp_path / "debezium").read_text().strip()
        settings = {
            f"webhooks__{direction}": json.dumps(entries) for direction, entries in tomllib.loads(hooks)["webhooks"].items()
        }
        settings["auth__insecure_dev"] = "true"

        with Cluster(tmp_path, stable_leader=False, logging__level="info", **settings) as cluster, ThreadPoolExecutor() as pool:
            cluster.start()
            cluster.wait_founded()
            urls = [f"http://127.0.0.1:{port}" for port in cluster.client_ports.values()]
            assert run(Example(0, "sh", create_query), ",".join(urls), tmp_path) == ""
            assert cluster.call_until_done("PATCH", "/broker/queue/eu/sink", b'{"backoff_ms":[10]}').status == 200
            sent = []

            def send_all():
                for number, event in enumerate(events):
                    send(cluster, draw, secret, event, f"msg_{number}")
                    sent.append(event)

            sending = pool.submit(send_all)
            for count in kills:
                wait_for(lambda count=count: len(sent) >= count or sending.done())
                cluster.kill(leader := cluster.wait_leader())
                cluster.wait_leader()
                cluster.start(leader)
            sending.result()

            with Client(urls, token="dev", timeout=HANG_S) as ayder:
                wait_for(lambda: ayder.api("GET", "/streams/eu").json()["lag"] == 0)
                wait_for(lambda: ayder.api("GET", "/broker/webhooks").json()["out"][0]["pending"] == 0)
                table = {entry.key: entry.json() for entry in ayder.kv("eu").items()}
                stored = sum(1 for _ in ayder.topic("customers").read())
                status = ayder.api("GET", "/broker/webhooks").json()
                query = ayder.api("GET", "/streams/eu").json()

    service.apply_late_requests()
    assert table == source.european
    assert service.rows == source.european
    assert stored == len(events)
    assert service.overtaken, "no request was overtaken, so the offsets were not needed"
    assert [hook["hint"] for hook in status["in"] + status["out"] if "hint" in hook] == []
    assert query.get("warnings", []) == []
