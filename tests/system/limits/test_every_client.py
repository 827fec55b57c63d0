"""The limits of docs/reference/limits.md hold through every client, at their full values.

Each test is a row of that page, and runs once for each client of ``clients.py``. Text is not ASCII where a limit allows that,
because escapes make it three times as long. ``test_limits.py`` has what happens beyond the limits.
"""

import json
import os
import subprocess
from itertools import count

import pytest

from ayder.client import Client, Message
from tests.cli.conftest import cli, node, shared_node
from tests.support.soak import in_soak
from tests.support.waiting import HANG_S, wait_for
from tests.system.docs.pages import ROOT
from tests.system.javascript.programs import installed
from tests.system.limits.clients import CommandLine, Http, JavaScript, Python

__all__ = ["cli", "node", "shared_node"]

pytestmark = pytest.mark.slow

KIB = 1024
MIB = 1024 * KIB
DAY_S = 86_400
TEN_YEARS_S = 3650 * DAY_S
GROUP = "g" * 128
_numbers = count()


def text(size, start=""):
    """Return text of this many bytes in UTF-8."""
    rest = size - len(start)
    return start + "é" * (rest // 2) + "x" * (rest % 2)


@pytest.fixture(scope="module")
def ayder(shared_node):
    """Prepares and checks what the client under test does."""
    with Client(shared_node, token="dev", timeout=HANG_S) as client:
        yield client


@pytest.fixture(scope="module")
def javascript(shared_node):
    command = [installed("node"), ROOT / "tests/system/limits/client_driver.mjs"]
    environment = os.environ | {"AYDER_URL": shared_node, "AYDER_TOKEN": "dev"}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield JavaScript(process)
        process.kill()


@pytest.fixture(params=["http", "python", "javascript", "cli"])
def client(request, node, ayder, cli):
    if request.param == "javascript":
        return request.getfixturevalue("javascript")
    return {"http": Http(node), "python": Python(ayder), "cli": CommandLine(cli)}[request.param]


@pytest.fixture
def topic(ayder):
    """The name of a new topic with one partition."""
    name = f"t{next(_numbers)}"
    ayder.topic(name).create(1)
    return name


def only_record(ayder, topic):
    (record,) = ayder.topic(topic).read()
    return record


def receive(ayder, topic):
    return ayder.api("POST", f"/broker/queue/{topic}/{GROUP}/receive?limit=1000&lease_ms=600000").json()["messages"]


# -- records --
def test_a_value_fills_its_request(client, ayder, topic):
    value = "v" * (8 * MIB)
    client.send(topic, value)
    assert only_record(ayder, topic).text == value
    assert client.read(topic) == [value]


def test_a_record_has_the_longest_key_and_the_most_headers(client, ayder, topic):
    headers = {f"h{number}": text(100) for number in range(64)}
    client.send(topic, "v", key=text(4 * KIB), headers=headers)
    record = only_record(ayder, topic)
    assert (record.key, record.headers) == (text(4 * KIB).encode(), headers)


@pytest.mark.parametrize("key", ["k" * 4 * KIB, text(4 * KIB)], ids=["ascii", "escaped"])
def test_a_read_selects_the_longest_key(client, ayder, topic, key):
    if type(client) is Http and not key.isascii():
        pytest.skip("the manual says to read by a prefix of a key that does not fit in the URL")
    ayder.topic(topic).send_batch([Message("other", key=key[:-1]), Message("wanted", key=key)])
    assert client.read(topic, key=key) == ["wanted"]


def test_a_consumer_selects_the_longest_key(javascript, ayder, topic):
    ayder.topic(topic).send_batch([Message("other", key=text(4 * KIB - 2)), Message("wanted", key=text(4 * KIB))])
    assert javascript.consume(topic, GROUP, 1, key=text(4 * KIB)) == ["wanted"]


def test_a_batch_has_the_most_records(client, ayder, topic):
    client.send_batch(topic, ["1"] * 100_000)
    assert ayder.topic(topic).info()["partitions"][0]["high_watermark"] == 100_000


def test_a_transaction_has_the_most_operations(client, ayder, topic):
    client.transact(topic, ["v"] * 10_000)
    assert ayder.topic(topic).info()["partitions"][0]["high_watermark"] == 10_000


def test_an_idempotency_key_has_its_full_size(client, ayder, topic):
    for _ in range(2):
        client.send(topic, "v", idempotency_key="%" * 512)
    assert only_record(ayder, topic).text == "v"


def test_a_value_has_the_deepest_nesting(client, topic):
    value = "[" * 900 + "]" * 900
    client.send(topic, value)
    assert client.read(topic) == [value]


def test_a_record_has_the_longest_delay(client, ayder, topic):
    client.send(topic, "v", delay=TEN_YEARS_S)
    assert receive(ayder, topic) == []
    wait_for(lambda: ayder.queue(topic, GROUP).info()["delayed"] == 1)  # the response waits only briefly for that commit


def test_a_topic_has_the_most_partitions(client, ayder, topic):
    client.create(f"{topic}.wide", partitions=1024)
    ayder.topic(f"{topic}.wide").send("v", partition=1023)
    assert client.read(f"{topic}.w*") == ["v"]


def test_a_topic_has_the_most_priorities(client, ayder, topic):
    client.create(f"{topic}.ranked", priorities=16)
    client.send(f"{topic}.ranked", "v", priority=15)
    assert only_record(ayder, f"{topic}.ranked").partition == 15


# -- reads --
def test_a_read_and_a_group_have_the_most_and_longest_patterns(client, ayder, topic):
    patterns = [f"{topic}:{number}".ljust(127, ":") + "*" for number in range(32)]
    ayder.topic(patterns[-1].replace("*", "x")).send("v")
    assert client.read(",".join(patterns)) == ["v"]
    assert client.consume(",".join(patterns), GROUP, 1) == ["v"]


def test_a_filter_has_the_longest_prefix_and_header(client, ayder, topic):
    values = [text(63, str(number)) for number in range(16)]
    header = "h:" + ",".join(values)[:-1]
    assert len(header.encode()) in (KIB - 1, KIB)
    ayder.topic(topic).send("other", key=text(KIB))
    ayder.topic(topic).send("wanted", key=text(KIB), headers={"h": values[0]})
    assert client.read(topic, key_prefix=text(KIB), header=header) == ["wanted"]
    client.filter(topic, GROUP, key_prefix=text(KIB), header=header)
    assert [job["value"] for job in receive(ayder, topic)] == ["wanted"]


@pytest.fixture(scope="module")
def tenants(ayder):
    """Return a pattern for a number of topics, each with a record in all its partitions."""
    patterns = {}

    def pattern_of(topics, partitions):
        if (topics, partitions) not in patterns:
            for number in range(topics):
                tenant = ayder.topic(f"of{topics}.{number}".ljust(128, "x"))
                tenant.create(partitions)
                tenant.send_batch([Message("v", partition=partition) for partition in range(partitions)])
        return patterns.setdefault((topics, partitions), f"of{topics}.*")

    return pattern_of


def test_a_read_has_the_most_topics(client, tenants):
    assert len(client.read(tenants(256, 4))) == 1024


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("topics", "partitions"), [(2, 600), in_soak(8, 1024), in_soak(1024, 8)])
def test_a_group_has_the_most_topics_and_partitions(client, ayder, tenants, topics, partitions):
    group = f"g{next(_numbers)}".ljust(128, "g")
    assert len(client.consume(tenants(topics, partitions), group, topics * partitions)) == topics * partitions
    assert ayder.group(group).info()["lag"] == 0


# -- queues --
def test_a_worker_has_the_longest_lease_and_backoff_and_the_most_attempts(client, ayder, topic):
    ayder.topic(topic).send("job")
    ayder.topic(f"{topic}.dead").create(1)
    assert client.work(topic, GROUP, lease=366 * DAY_S, attempts=10_000, backoff=366 * DAY_S) == ["job"]
    assert ayder.group(GROUP).info()["topics"][-1] == {"topic": topic, "lag": 0, "lag_seconds": 0, "removed": 0}


def test_a_queue_has_the_highest_limits_and_the_longest_hold(client, ayder, topic):
    ayder.topic(topic).send("job")
    client.limit(topic, GROUP, concurrency=10_000, rate=1_000_000, period=DAY_S, burst=1_000_000)
    client.hold(topic, GROUP, 3600)
    limits = ayder.queue(topic, GROUP).info()["limits"]
    assert limits == {"concurrency": 10_000, "rate": 1_000_000, "period_ms": 1000 * DAY_S, "burst": 1_000_000}


def test_a_request_has_the_most_jobs_and_the_longest_reason(client, ayder, topic):
    ayder.topic(topic).send_batch([Message("job")] * 1000)
    ayder.topic(f"{topic}.dead").create(1)
    ayder.queue(topic, GROUP).configure(dead_letter=f"{topic}.dead")
    assert len(receive(ayder, topic)) == 1000
    client.dead_letter(topic, GROUP, range(1000), reason="😀" * 1024)
    wait_for(lambda: ayder.topic(f"{topic}.dead").info()["partitions"][0]["high_watermark"] == 1000, "dead letters are missing")


# -- keys, erasure, schedules and queries --
def test_a_key_has_the_longest_name_value_and_life(client, topic):
    key = text(511 - len(topic))
    client.put(topic, key, text(MIB), ttl=TEN_YEARS_S)
    assert client.get(topic, key) == text(MIB)


def test_an_erasure_has_the_most_and_longest_keys(client, ayder, topic):
    keys = [text(4 * KIB, str(number)) for number in range(100)]
    stored = [text(511 - len(topic), str(number)) for number in range(100)]
    ayder.topic(topic).send("v", key=keys[-1])
    ayder.kv(topic).put(stored[-1], "v")
    client.erase(topic, keys, stored)
    assert (only_record(ayder, topic).is_erased, list(ayder.kv(topic).items())) == (True, [])


def test_a_schedule_has_nearly_its_full_size_and_the_shortest_interval(client, ayder, topic):
    value = "v" * 63 * KIB  # the rest is for its other fields
    client.schedule(topic, topic, value, every=0.1)
    assert next(iter(ayder.topic(topic).read(follow=True))).text == value
    ayder.schedule(topic).delete()


def test_a_query_has_the_most_conditions(client, ayder, topic):
    ayder.topic(topic).send_batch([Message({"n": -1}), Message({"n": 255})])
    conditions = [{"field": "n", "op": "ne", "value": number} for number in range(256)]
    response = client.api("POST", "/broker/query", {"source": {"topic": topic}, "filter": conditions})
    assert json.loads(response)["stats"]["matched"] == 1


def test_a_schema_has_its_full_size(client, topic):
    schema = json.dumps({"type": "record", "name": "r", "doc": "", "fields": [{"name": "n", "type": "int"}]})
    schema = schema.replace('""', json.dumps("d" * (64 * KIB - len(schema))))
    assert json.loads(client.api("PUT", f"/schemas/{topic}", {"type": "avro", "schema": schema}))["version"] == 1
