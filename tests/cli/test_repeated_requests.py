"""Each write that the Python client or the CLI would retry leaves, when it is sent twice, the state of one."""

import uuid
from urllib.parse import urlsplit

import pytest

from ayder.client import Client, NotFound
from ayder.client.transport.blocking_transport import BlockingTransport
from tests.support.waiting import LONG_LEASE_S

pytestmark = pytest.mark.slow

STATE = (
    "/broker/topics/NAME",
    "/broker/topics/NAME/records",
    "/broker/groups/NAME",
    "/broker/queue/NAME/NAME",
    "/kv/NAME/k",
    "/schedules/NAME",
    "/schemas/NAME",
    "/streams/NAME",
)
CHANGE_BY_THEMSELVES = {
    "committed_at_ms", "lag_seconds", "oldest_ms", "held_ms", "ends_in_ms", "running_ms", "recent_workers",
    "steps", "stepped_at_ms",
}  # fmt: skip


def stable(value):
    if isinstance(value, dict):
        return {name: stable(field) for name, field in value.items() if name not in CHANGE_BY_THEMSELVES}
    return list(map(stable, value)) if isinstance(value, list) else value


@pytest.fixture
def client(node):
    with Client(node) as client:
        yield client


@pytest.fixture
def name(client, monkeypatch):
    """The name for all that a test creates. Each repeatable write is sent twice, and the states after both must be equal."""

    def read(path):
        try:
            return stable(client.api("GET", path.replace("NAME", name)).json())
        except NotFound:
            return None

    def send_twice(transport, request):
        reply = send(transport, request)
        is_receive = urlsplit(request.url).path.endswith("/receive")  # the documented exception
        if request.method != "GET" and request.is_repeatable and not is_receive:
            after_one = list(map(read, STATE))
            send(transport, request)
            results.append((f"{request.method} {request.url}", after_one, list(map(read, STATE))))
        return reply

    name = "t" + uuid.uuid4().hex
    results = []
    send = BlockingTransport.exchange
    monkeypatch.setattr(BlockingTransport, "exchange", send_twice)
    yield name
    assert results
    for request, after_one, after_two in results:
        assert after_two == after_one, request


def test_topics_and_groups(client, name):
    topic = client.topic(name)
    group = client.group(name)
    topic.create(2)
    group.seek(name, "latest")
    list(group.read(name, default_from="latest"))
    topic.send("a")
    topic.send_batch(["b", "c"])
    with topic.producer() as producer:
        producer.send("d")
    group.commit(*group.read(name + "*", default_from="latest"))
    for position in ("earliest", "latest", -1, -100):
        group.seek(name, position)
    group.seek(name, 0, partition=0)
    topic.set_retention(max_bytes=1 << 30)
    topic.delete()


def test_keys_transactions_and_schedules(client, name):
    keys = client.kv(name)
    keys.put("k", "a")
    keys.delete("k")
    with keys.lock("k", ttl=LONG_LEASE_S):
        client.topic(name).create(1)
    with client.transaction() as changes:
        changes.send(name, "a")
        changes.put(name, "k", "b")
    schedule = client.schedule(name)
    schedule.put(name, "tick", every=86_400)
    schedule.pause()
    schedule.resume()
    schedule.run()


def test_queues(client, name):
    client.topic(name).send_batch(["ack", "retry", "release"], partition=0)
    queue = client.queue(name, name)
    queue.configure(backoff=[LONG_LEASE_S])
    queue.limit(concurrency=5)
    queue.pause()
    queue.resume()
    for job in queue.jobs(lease=LONG_LEASE_S):
        with job:
            if job.text != "ack":
                getattr(job, job.text)()
        if job.text == "release":
            break
    queue.filter(key_prefix="k")
    queue.hold(600)


COMMANDS = """
    topic new NAME -p 1
    topic set NAME --partitions 2
    produce NAME a b -p 0
    produce NAME c d -p 0 --once NAME
    consume NAME -g NAME
    group seek NAME NAME earliest
    group seek NAME NAME 0 -p 0
    queue set NAME NAME --attempts 1 --dead-letter NAME.dead
    queue pause NAME NAME
    queue resume NAME NAME
    work NAME NAME --drain -- false
    queue redrive NAME NAME
    queue purge NAME NAME
    topic trim NAME --before latest
    kv put NAME/k a
    kv rm NAME/k
    schema put NAME SCHEMA
    topic new NAME.empty
    stream put NAME NAME.empty --into NAME.out
    stream pause NAME
    stream resume NAME
    topic rm NAME
"""


def test_commands(cli, name, tmp_path):
    schema = tmp_path / "row.avsc"
    schema.write_text('{"type":"record","name":"Row","fields":[]}')
    for command in COMMANDS.strip().splitlines():
        result = cli(*[word.replace("NAME", name).replace("SCHEMA", str(schema)) for word in command.split()])
        assert result.code == 0 or "-- false" in command, f"{command}: {result.err}"
