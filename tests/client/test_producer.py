"""A producer stores each record or raises, whatever state it is in."""

import subprocess
import sys
import threading
import uuid
from contextlib import nullcontext

import anyio
import pytest

from ayder.client import AsyncClient, Client, NotFound, OutcomeUnknown
from ayder.client.requests import background as background_module
from ayder.client.requests.plans import Reply
from tests.client.fake_cluster import LOST, answer
from tests.support.waiting import HANG_S

BACKENDS = pytest.mark.parametrize("backend", ["trio", "asyncio"])


@pytest.fixture
def topic(ayder):
    topic = ayder.topic(uuid.uuid4().hex)
    topic.create(1)
    return topic


def stored(topic):
    return [record.text for record in topic.read()]


@pytest.mark.slow
def test_records_are_stored_before_inside_and_after_a_block(topic):
    producer = topic.producer(linger=600)
    producer.send("before")
    producer.flush()
    assert stored(topic) == ["before"]
    with producer:
        with producer:
            producer.send("nested")
        producer.send("inside")
    assert stored(topic) == ["before", "nested", "inside"]
    producer.send("after")
    producer.close()
    assert stored(topic)[-1] == "after"


def test_closing_the_client_flushes_every_producer_and_raises_a_failure_once(ayder_node, topic, caplog):
    client = Client(ayder_node.url, token="dev")
    failing, working = (client.topic(topic.name).producer(linger=600) for _ in range(2))
    failing.send("lost", partition=9)
    working.send("kept")
    with pytest.raises(NotFound):
        client.close()
    client.close()
    assert stored(topic) == ["kept"]
    assert "1 record(s)" in caplog.text
    with pytest.raises(NotFound):
        failing.send("later")
    assert [one.value for one in failing.unsent] == ["lost"]


def test_threads_share_a_producer(topic):
    producer = topic.producer()

    def send(name):
        for number in range(200):
            producer.send(f"{name} {number}")
            if number % 50 == 49:
                producer.flush()

    threads = [threading.Thread(target=send, args=[name]) for name in "abcd"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    found = stored(topic)
    for name in "abcd":
        assert [int(one[2:]) for one in found if one[0] == name] == list(range(200))


def test_a_megabyte_is_one_batch(topic):
    with topic.producer(linger=600) as producer:
        for _ in range(900):
            producer.send("x" * 1000)
        assert len(producer.unsent) == 900
    assert len({(record.partition, record.timestamp_ms) for record in topic.read()}) == 1


@pytest.mark.parametrize("is_response_lost", [False, True])
def test_a_batch_that_gets_408_is_split_unless_it_may_be_stored(ayder, topic, monkeypatch, is_response_lost):
    def slow_link(request):
        if losses:
            exchange(request)
            raise losses.pop()
        return answer(408, {"error": "request_timeout"}) if len(request.body) > 90_000 else exchange(request)

    losses = [LOST] if is_response_lost else []
    values = [letter * 25_000 for letter in "abcd"]
    exchange = ayder.backend.http.exchange
    monkeypatch.setattr(ayder.backend.http, "exchange", slow_link)
    outcome = pytest.raises(OutcomeUnknown) if is_response_lost else nullcontext()
    with outcome, topic.producer(linger=600) as producer:
        for value in values:
            producer.send(value, partition=0)
    assert stored(topic) == values


def test_flush_does_not_wait_for_later_records(ayder, topic, monkeypatch):
    producer, exchange = topic.producer(linger=600), ayder.backend.http.exchange
    is_flushed = threading.Event()

    def send_another(request):
        if b"first" in request.body:
            producer.send("second")
        elif b"second" in request.body:
            assert is_flushed.wait(HANG_S)
        return exchange(request)

    monkeypatch.setattr(ayder.backend.http, "exchange", send_another)
    producer.send("first")
    producer.flush()
    assert [one.value for one in producer.unsent] == ["second"]
    is_flushed.set()


def test_an_interrupted_block_gives_up_on_an_unavailable_node(monkeypatch):
    monkeypatch.setattr(background_module, "CLEANUP_TIMEOUT_S", 0.05)
    client = Client("127.0.0.1:1", timeout=600)
    monkeypatch.setattr(client.backend.http, "exchange", lambda _: Reply(503, {"retry-after": "0"}, b""))
    with pytest.raises(KeyboardInterrupt), client, client.topic("t").producer() as producer:  # noqa: PT012
        producer.send("unconfirmed")
        raise KeyboardInterrupt
    with pytest.raises(OutcomeUnknown):
        producer.send("more")


def test_exit_status_0_does_not_hide_a_failure(topic):
    with pytest.raises(NotFound), topic.producer() as producer:  # noqa: PT012
        producer.send("lost", partition=9)
        sys.exit(0)


PROGRAM = """
import atexit, multiprocessing, os, sys
from ayder.client import Client
producer = Client(sys.argv[1], token="dev").topic(sys.argv[2]).producer(linger=600)
producer.send("parent")
child = multiprocessing.get_context("fork").Process(target=producer.send, args=["multiprocessing"])
child.start()
child.join()
with producer:
    pid = os.fork()
    if not pid:
        producer.send("forked in the block")
if not pid:
    os._exit(0)
os.wait()
atexit.register(producer.send, "atexit")
producer.send("no flush")
"""


@pytest.mark.slow
def test_every_process_stores_its_own_records_once_when_it_exits(ayder_node, topic):
    subprocess.run([sys.executable, "-c", PROGRAM, ayder_node.url, topic.name], check=True, timeout=HANG_S)
    assert sorted(stored(topic)) == ["atexit", "forked in the block", "multiprocessing", "no flush", "parent"]


def test_an_async_producer_works_with_and_without_a_block_in_successive_loops(ayder_node, topic):
    client = AsyncClient(ayder_node.url, token="dev")
    producer = client.topic(topic.name).producer(linger=600)

    async def block(text):
        async with producer:
            await producer.send(text)
            await anyio.sleep(0.001)

    async def main():
        await producer.send("alone")
        assert not producer.unsent
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(block, "shared")
            tasks.start_soon(block, "shared")

    for backend in ("asyncio", "trio", "asyncio"):
        anyio.run(main, backend=backend)
    anyio.run(client.close)
    assert stored(topic) == ["alone", "shared", "shared"] * 3


@BACKENDS
def test_a_block_that_is_cancelled_during_a_request_stores_its_records_once(ayder_node, topic, backend):
    async def main():
        client = AsyncClient(ayder_node.url, token="dev")
        exchange = client.backend.http.exchange

        async def lose_the_response(request):
            client.backend.http.exchange = exchange
            await exchange(request)
            await producer.send("buffered")
            scope.cancel()
            await anyio.sleep_forever()

        client.backend.http.exchange = lose_the_response
        with anyio.CancelScope() as scope:
            async with client, client.topic(topic.name).producer() as producer:
                await producer.send("in flight")
                await anyio.sleep_forever()

    anyio.run(main, backend=backend)
    assert stored(topic) == ["in flight", "buffered"]
