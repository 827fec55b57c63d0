"""Each write that the Python client or the CLI would retry leaves, when it is sent twice, the state of one."""

import ast
import sys
import uuid
from pathlib import Path
from urllib.parse import urlsplit

import pytest

import ayder.client
from ayder.client import Client, NotFound
from ayder.client.requests.retry_policy import Call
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


def use_topics_and_groups(client, name):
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


def use_keys_transactions_and_schedules(client, name):
    keys = client.kv(name)
    keys.put("k", "a")
    keys.delete("k")
    with keys.lock("k", ttl=LONG_LEASE_S):
        client.topic(name).create(1)
    client.topic(name + ".empty").create(1)
    client.kv(name + ".table").keep_latest(name + ".empty", name=name)
    with client.transaction() as changes:
        changes.send(name, "a")
        changes.put(name, "k", "b")
    schedule = client.schedule(name)
    schedule.put(name, "tick", every=86_400)
    schedule.pause()
    schedule.resume()
    schedule.run()
    schedule.delete()


def use_queues(client, name):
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
    with queue.worker() as worker:
        for job in worker.jobs(lease=LONG_LEASE_S):
            with job:
                break
    queue.filter(key_prefix="k")
    queue.hold(600)
    queue.configure(dead_letter=name + ".dead")
    queue.redrive()
    queue.delete(force=True)
    client.group(name).delete_topic(name)
    client.group(name).delete()


CLIENT = Path(ayder.client.__file__).parent
NOT_SENT_TWICE = {
    "job_source.ack_and_receive": "a repeated receive leases further records, as Q-2 says",
    "queue_admin.change_jobs": "tests/system/lost_responses/administration.py has its requests",
    "result_acks._transaction": "tasks have their rows in tests/system/lost_responses",
    "sending.produce": "a transaction with an idempotency key",
    "erasures.erase_request": "it has a row in tests/system/lost_responses",
    "erasing._save_ids": "it stores the same list again, and nothing depends on the version",
    "output._describe_or_create": "the same request as Topic.create",
    "dead_letters._configure": "it sets the same topic again",
    "dead_letters.write": "the node refuses a committed record, and tests/client/sharing/test_retries.py loses its responses",
    "runner._send": "a transaction whose condition fails the second time",
    "reporting._note_if_not_started": "a put whose condition fails the second time",
}
"""The functions whose writes this file leaves out, with the reasons."""


def is_repeatable_write(node):
    if not isinstance(node, ast.Call) or ast.unparse(node.func) != "Call":
        return False
    arguments = {ast.unparse(argument) for argument in (node.args[0], *node.keywords)}
    return arguments.isdisjoint({"'GET'", "repeatable=False", "changes=False"})


def functions_with_repeatable_writes():
    for path in CLIENT.rglob("*.py"):
        source = path.read_text()
        if "Call(" in source:
            yield from (f"{path.stem}.{function}" for function in enclosing_functions(ast.parse(source)))


def enclosing_functions(node, function=None):
    if is_repeatable_write(node):
        yield function
    for child in ast.iter_child_nodes(node):
        yield from enclosing_functions(child, node.name if isinstance(node, ast.FunctionDef) else function)


def test_every_repeatable_write_of_the_client(client, name, monkeypatch):
    def note_caller(*args, **kwargs):
        code = sys._getframe(1).f_code
        used.add(f"{Path(code.co_filename).stem}.{code.co_name}")
        initialise(*args, **kwargs)

    used = set()
    initialise = Call.__init__
    monkeypatch.setattr(Call, "__init__", note_caller)
    for use in (use_topics_and_groups, use_keys_transactions_and_schedules, use_queues):
        use(client, name)
        client.topic(name).delete()
    assert set(functions_with_repeatable_writes()) - used == set(NOT_SENT_TWICE)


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
    work NAME NAME --drain -- false
    queue discard NAME NAME --all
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
