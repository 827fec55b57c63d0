"""``consume`` commits no record whose output is still in a producer's buffer, or was lost with a failed batch."""

import asyncio
import itertools
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from contextvars import copy_context
from functools import partial

import anyio
import pytest

from ayder.client import AsyncClient, AyderError, Client
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

NEVER_S = 3600
RECORDS = 5
MISSING_PARTITION = 7


class Relay:
    """Copies the records of one topic to another, through a producer that lingers for ever."""

    def __init__(self, client, url):
        self.client = client
        self.url = url
        self.name = uuid.uuid4().hex
        self.sink = f"{self.name}.out"
        client.topic(self.name).create(1)
        client.topic(self.sink).create(1)
        client.topic(self.name).send_batch([str(number) for number in range(RECORDS)])

    @property
    def committed(self):
        return RECORDS - len(list(self.client.group(self.name).read(self.name)))

    @property
    def stored(self):
        return len(list(self.client.topic(self.sink).read()))


@pytest.fixture
def relay(ayder, ayder_node):
    return Relay(ayder, ayder_node.url)


@pytest.mark.parametrize(
    ("consumer", "producer", "share"),
    [
        ("blocking", "blocking", False),
        ("blocking", "blocking", True),
        ("trio", "async", True),
        ("asyncio", "async", False),
        ("trio", "blocking", False),
    ],
)
def test_the_handlers_producer_is_flushed_before_each_commit(relay, consumer, producer, share):
    """The producer belongs to another client. The counts are taken before its block ends."""
    options = {"share": share, "idle_timeout": 0.01}

    async def main(blocking_producer):
        async with AsyncClient(relay.url) as client, client.topic(relay.sink).producer(linger=NEVER_S) as async_producer:

            async def handle(record):
                if producer == "async":
                    await async_producer.send(record.value)
                else:
                    await anyio.to_thread.run_sync(blocking_producer.send, record.value)

            await client.group(relay.name).consume(relay.name, handle, **options)
            return relay.committed, relay.stored

    with Client(relay.url) as other, other.topic(relay.sink).producer(linger=NEVER_S) as blocking_producer:
        if consumer == "blocking":
            relay.client.group(relay.name).consume(relay.name, lambda record: blocking_producer.send(record.value), **options)
            counts = relay.committed, relay.stored
        else:
            counts = anyio.run(main, blocking_producer, backend=consumer)
    assert counts == (RECORDS, RECORDS)


@pytest.mark.parametrize("share", [False, True])
@pytest.mark.parametrize(("partition", "count"), [(0, RECORDS), (MISSING_PARTITION, 0)])
def test_records_from_a_thread_pool_count_as_the_handlers(relay, share, partition, count):
    with suppress(AyderError), Client(relay.url) as other, ThreadPoolExecutor(2) as pool:
        send = partial(other.topic(relay.sink).producer(linger=NEVER_S).send, partition=partition)
        options = {"share": share, "idle_timeout": 0.01, "commit_interval": NEVER_S}
        relay.client.group(relay.name).consume(relay.name, lambda record: pool.submit(send, record.value).result(), **options)
        counts = relay.committed, relay.stored
    assert counts == (count, count)


def test_a_producer_that_the_handler_has_not_used_is_left_alone(relay):
    with relay.client.topic(relay.sink).producer(linger=NEVER_S) as producer:
        producer.send("unrelated")
        relay.client.group(relay.name).consume(relay.name, lambda _record: None, follow=False)
        assert (relay.committed, relay.stored) == (RECORDS, 0)


@pytest.mark.parametrize(("reaction", "committed"), [("misses", 0), ("raises", 0), ("catches", RECORDS)])
def test_a_failed_batch_holds_back_commits_unless_the_handler_catches_its_error(relay, caplog, reaction, committed):
    producer = relay.client.topic(relay.sink).producer(linger=NEVER_S)

    def handle(record):
        if record.offset < RECORDS - 1:
            producer.send(record.value, partition=MISSING_PARTITION)
        elif reaction == "raises":
            producer.flush()
        elif reaction == "catches":
            with suppress(AyderError):
                producer.flush()

    with pytest.raises(AyderError) if reaction == "raises" else nullcontext():
        relay.client.group(relay.name).consume(relay.name, handle, follow=False, commit_interval=NEVER_S)
    assert relay.committed == committed
    assert ("nothing is committed" in caplog.text) == (committed == 0)
    with suppress(AyderError):
        producer.flush()


def test_the_error_of_closing_the_client_releases_no_commit(relay):
    client = Client(relay.url)
    producer = client.topic(relay.sink).producer(linger=NEVER_S)
    sent = itertools.count(1)
    is_closed = threading.Event()

    def handle(record):
        producer.send(record.value, partition=MISSING_PARTITION)
        if next(sent) == RECORDS:
            with pytest.raises(AyderError):
                client.close()
            is_closed.set()

    client.group(relay.name).consume(relay.name, handle, commit_interval=NEVER_S)
    wait_for(is_closed.is_set)
    client.close()
    assert relay.committed == 0


def test_a_failed_producer_stops_a_consumer_that_retries(relay):
    """The error belongs to the earlier records, so neither a dead letter nor a retry of the last would be right."""
    producer = relay.client.topic(relay.sink).producer(linger=NEVER_S)

    def handle(record):
        producer.send(record.value, partition=MISSING_PARTITION)
        if record.offset == RECORDS - 1:
            producer.flush()

    options = {"share": True, "dead_letter": relay.sink, "max_attempts": 1, "commit_interval": NEVER_S}
    with pytest.raises(AyderError):
        relay.client.group(relay.name).consume(relay.name, handle, **options)
    assert (relay.committed, relay.stored) == (0, 0)


@pytest.mark.parametrize(("holds_commits", "committed"), [(True, 0), (False, RECORDS)])
def test_a_producer_can_be_exempt_and_the_log_says_how(relay, caplog, holds_commits, committed):
    with suppress(AyderError), Client(relay.url) as other:
        producer = other.topic(relay.sink).producer(linger=NEVER_S, holds_commits=holds_commits)
        group = relay.client.group(relay.name)
        group.consume_batches(relay.name, lambda _records: producer.send("log", partition=MISSING_PARTITION), follow=False)
    assert (relay.committed, "holds_commits=False" in caplog.text) == (committed, holds_commits)


@pytest.mark.parametrize("share", [False, True])
@pytest.mark.parametrize("in_other_thread", [False, True])
def test_a_producer_whose_event_loop_runs_only_during_the_calls_is_not_waited_for(relay, share, in_other_thread):
    async def keep_open():
        async with other, producer:
            is_open.set()
            await is_finished.wait()

    def handle(record):
        send = partial(loop.run_until_complete, producer.send(record.value))
        pool.submit(copy_context().run, send).result() if in_other_thread else send()

    other = AsyncClient(relay.url)
    producer = other.topic(relay.sink).producer(linger=NEVER_S)
    is_open = asyncio.Event()
    is_finished = asyncio.Event()
    with closing(asyncio.new_event_loop()) as loop, ThreadPoolExecutor() as pool:
        task = loop.create_task(keep_open())
        loop.run_until_complete(is_open.wait())
        relay.client.group(relay.name).consume(relay.name, handle, share=share, idle_timeout=0.01)
        is_finished.set()
        loop.run_until_complete(task)
    assert (relay.committed, relay.stored) == (RECORDS, RECORDS)
