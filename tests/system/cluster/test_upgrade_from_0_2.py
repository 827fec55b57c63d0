"""A rolling upgrade from release 0.2.0 under continuous writes loses and duplicates nothing."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from ayder.client import AyderError, Client
from tests.support.releases import old_code, released_source
from tests.system.cluster.local import Cluster, wait_for

pytestmark = [pytest.mark.chaos, pytest.mark.slow]
NEW = "import ayder.broker.idempotency as keys\nkeys.WRITES_BEFORE_LEVEL_2 = 0\n"
"""This release, trying to raise the feature level from the first write on."""


def produce(client, number):
    assert client.topic("jobs").send(str(number), partition=0).offset == number


def count_in_kv(client, number):
    store = client.kv("app")
    store.put("count", str(number), cas=store.get("count").cas if number else 0)


def move_a_job(client, number):
    """Append to one topic and count in the KV store atomically; the condition fails if it is applied twice."""
    with client.transaction() as transaction:
        transaction.send("moved", str(number), partition=0)
        transaction.put("app", f"moved-{number}", "x", cas=0)


class Load:
    """One thread per kind of write. Each uses the Python client, which retries with the same idempotency key."""

    def __init__(self, cluster):
        self.urls = [f"http://127.0.0.1:{port}" for port in cluster.client_ports.values()]
        self.counts, self.stop = {}, threading.Event()

    def repeat(self, step):
        with Client(self.urls, token="dev", timeout=60) as client:
            for number in itertools.count():
                step(client, number)
                self.counts[step] = number + 1
                if self.stop.wait(0.02):
                    return

    def wait_for_progress(self, futures):
        before = dict(self.counts)

        def progressed():
            for future in futures.values():
                if future.done():
                    future.result()
            return all(self.counts.get(step, 0) > before.get(step, 0) + 2 for step in futures) or None

        wait_for(progressed, lambda: f"writes have stopped: {self.counts}", 60)


def work(acknowledged, client, _number):
    """Receive and acknowledge jobs. A lease whose response was lost expires, so that job is delivered again."""
    queue = "/broker/queue/jobs/workers"
    for message in client.api("POST", f"{queue}/receive?limit=5&lease_ms=2000", repeatable=True).json()["messages"]:
        assert int(message["value"]) not in acknowledged, "delivered again after its acknowledgement"
        try:
            client.api("POST", f"{queue}/ack", {"receipts": [message["receipt"]]}, repeatable=True)
        except AyderError as error:
            assert error.code == "lease_lost"
            if error.details["refused"][0]["reason"] != "finished":
                continue
        acknowledged.add(int(message["value"]))


def block_a_key_with_an_erased_record(client):
    topic, queue = client.topic("delayed"), client.queue("delayed", "by-key")
    topic.create(1)
    queue.configure(order="key")
    topic.send("erased", key="ann", delay=3600)
    assert unblocked(client) == []
    client.erase("ann", topics="delayed")
    topic.send("blocked", key="ann")


def unblocked(client):
    found = []
    for job in client.queue("delayed", "by-key").jobs(follow=False):
        with job:
            found.append(job.text)
    return found


def states(cluster):
    found = [cluster.client(name).get("/ha/membership")["membership"] for name in cluster.running]
    return {(one["applied_index"], one["state_hash"]) for one in found}


def levels(cluster, names):
    return {cluster.client(name).metric("ayder_feature_level") for name in names}


def values(cluster, topic):
    page = cluster.insist("GET", f"/broker/topics/{topic}/0/records?offset=-1&limit=10000").json
    return [int(message["value"]) for message in page["messages"]]


def replace(cluster, name, code):
    cluster.stop(name)
    cluster.mistakes[name] = code
    cluster.start(name)


def test_a_rolling_upgrade_under_writes(tmp_path):
    (tmp_path / "old").mkdir()
    old = old_code(released_source("0.2.0", tmp_path / "old"))
    with Cluster(tmp_path) as cluster, ThreadPoolExecutor(4) as pool:
        cluster.mistakes = dict.fromkeys(cluster.names, old)
        cluster.start()
        cluster.wait_founded()
        assert b"ayder_feature_level" not in cluster.client("n1").request("GET", "/metrics").body, "it is the old release"
        for topic in (b"jobs", b"moved"):
            cluster.insist("POST", "/broker/topics", b'{"name":"%b","partitions":1}' % topic)
        load, acknowledged = Load(cluster), set()
        steps = (produce, count_in_kv, move_a_job, partial(work, acknowledged))
        futures = {step: pool.submit(load.repeat, step) for step in steps}
        try:
            load.wait_for_progress(futures)
            for name in ("n1", "n2"):
                replace(cluster, name, NEW)
                cluster.hand_lead(name, 30)
                load.wait_for_progress(futures)
            with Client(load.urls, token="dev") as client:
                block_a_key_with_an_erased_record(client)
                assert unblocked(client) == [], "n3 cannot apply END_DELAY"
            cluster.stop("n3")
            load.wait_for_progress(futures)
            assert levels(cluster, ("n1", "n2")) == {1}, "n3 can still come back with the old release"
            cluster.mistakes["n3"] = NEW
            cluster.start("n3")
            wait_for(lambda: levels(cluster, cluster.names) == {2} or None, "the feature level was not raised", 30)
            with Client(load.urls, token="dev") as client:
                assert unblocked(client) == ["blocked"]
            cluster.kill(cluster.wait_leader())
            load.wait_for_progress(futures)
            cluster.start(*set(cluster.names) - set(cluster.running))
        finally:
            load.stop.set()
        for future in futures.values():
            future.result()
        assert values(cluster, "jobs") == list(range(load.counts[produce]))
        assert values(cluster, "moved") == list(range(load.counts[move_a_job]))
        with Client(load.urls, token="dev") as client:
            assert int(client.kv("app").get("count").value) == load.counts[count_in_kv] - 1

        def is_drained():
            with Client(load.urls, token="dev") as client:
                work(acknowledged, client, 0)
            (partition,) = cluster.insist("GET", "/broker/groups/workers").json["partitions"]
            return partition["committed_offset"] == load.counts[produce] - 1 or None

        wait_for(is_drained, "jobs are left in the queue", 30)
        assert acknowledged == set(range(load.counts[produce]))
        wait_for(lambda: len(states(cluster)) == 1 or None, lambda: f"states differ: {states(cluster)}", 30)
        for gauge in ("ayder_kv_keys", "ayder_kv_live_bytes", "ayder_kv_revision"):
            assert len({cluster.client(name).metric(gauge) for name in cluster.names}) == 1, gauge
