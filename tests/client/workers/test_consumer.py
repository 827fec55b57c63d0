"""``Group.consume`` in a thread, under Trio and under asyncio. However it ends, exactly the handled records are committed."""

import asyncio
import contextvars
import os
import signal
import subprocess
import sys
import threading
import uuid
from functools import partial

import anyio
import pytest

from ayder.client import AsyncClient, Client, NotFound, Unavailable
from ayder.client.groups import Group
from tests.support.waiting import HANG_S, wait_for

pytestmark = pytest.mark.slow

VALUES = list("0123")
NEVER_S = 3600


class Scenario:
    """A topic with ``VALUES``, and a group of the same name."""

    def __init__(self, client, url, mode):
        self.name = uuid.uuid4().hex
        self.topic = client.topic(self.name)
        self.topic.create(1)
        self.topic.send_batch(VALUES)
        self.group = client.group(self.name)
        self.url = url
        self.mode = mode
        self.started = []

    def unread(self):
        return [record.text for record in self.group.read(self.name)]

    def consume(self, actions=None, topics=None, **options):
        """Run a consumer. Its handler calls the blocking function that ``actions`` has for the record's value, if any."""
        options = {"commit_interval": NEVER_S, "grace": NEVER_S, **options}

        def handle(record):
            self.started.append(record.text)
            if action := (actions or {}).get(record.text):
                action()

        async def handle_async(record):
            await anyio.to_thread.run_sync(handle, record, abandon_on_cancel=True)

        async def main():
            async with AsyncClient(self.url) as client:
                await client.group(self.name).consume(topics or self.name, handle_async, **options)

        if self.mode == "blocking":
            with Client(self.url) as client:
                client.group(self.name).consume(topics or self.name, handle, **options)
        else:
            anyio.run(main, backend=self.mode)


@pytest.fixture(params=["blocking", "trio", "asyncio"])
def scenario(request, ayder, ayder_node):
    return Scenario(ayder, ayder_node.url, request.param)


def only(*modes):
    return pytest.mark.parametrize("scenario", modes, indirect=True)


def terminate():
    (consumer,) = signal.getsignal(signal.SIGTERM).__self__._pools
    os.kill(os.getpid(), signal.SIGTERM)
    wait_for(lambda: consumer.is_signalled)


def test_it_takes_the_options_of_read(scenario):
    scenario.consume(start=1, partition=0, limit=2)
    assert scenario.started == ["1", "2"]
    assert scenario.unread() == ["3"]


def test_it_reads_a_list_of_topics_and_outlives_one(scenario, ayder):
    other = ayder.topic(scenario.name + ".other")
    other.send("other")
    scenario.consume({"other": other.delete}, [scenario.name, other.name], follow=False)
    assert sorted(scenario.started) == [*VALUES, "other"]
    assert scenario.unread() == []


@pytest.mark.parametrize("kind", [ValueError, Unavailable, SystemExit])
def test_an_exception_is_raised_after_the_earlier_records_are_committed(scenario, kind):
    def fail():
        raise kind("from the handler")

    with pytest.raises(kind, match="from the handler"):
        scenario.consume({"2": fail})
    assert scenario.unread() == ["2", "3"]


def test_it_commits_during_a_slow_handler_and_while_nothing_arrives(scenario):
    def stop_once_committed():
        wait_for(lambda: scenario.unread() == [])
        terminate()

    stopper = threading.Thread(target=stop_once_committed)
    scenario.consume({"2": lambda: wait_for(lambda: scenario.unread() == ["2", "3"]), "3": stopper.start}, commit_interval=0.01)
    stopper.join()
    assert scenario.started == VALUES


def test_a_signal_lets_the_handler_finish_and_is_passed_on(scenario):
    unread_at_signal = []
    previous = signal.signal(signal.SIGTERM, lambda *_: unread_at_signal.extend(scenario.unread()))
    try:
        scenario.consume({"1": terminate})
    finally:
        signal.signal(signal.SIGTERM, previous)
    assert scenario.started == ["0", "1"]
    assert unread_at_signal == ["2", "3"]


@pytest.mark.parametrize("grace", [0, NEVER_S], ids=["grace period", "second signal"])
def test_a_stuck_handler_is_abandoned(scenario, grace):
    released = threading.Event()

    def hang():
        terminate()
        if grace:
            os.kill(os.getpid(), signal.SIGINT)
        released.wait(HANG_S)

    scenario.consume({"1": hang}, grace=grace)
    released.set()
    assert scenario.unread() == ["1", "2", "3"]


def test_a_refused_commit_is_raised(scenario):
    with pytest.raises(NotFound):
        scenario.consume({"3": scenario.topic.delete}, limit=4)


def test_an_outage_is_raised_only_if_the_last_commit_fails(scenario, monkeypatch):
    attempts = []

    def commit_plan(_group, records, _timeout):
        if records:
            attempts.append(records[-1].text)
            raise Unavailable("no leader")
        yield from ()

    monkeypatch.setattr(Group, "commit_plan", commit_plan)
    with pytest.raises(Unavailable):
        scenario.consume({"1": lambda: wait_for(lambda: attempts.count("0") > 1)}, commit_interval=0.01, follow=False)
    assert attempts[-1] == "3"


@only("trio", "asyncio")
def test_a_cancelled_handler_is_not_committed_even_if_it_returns(scenario):
    async def main():
        async def handle(record):
            if record.text == "2":
                scope.cancel()
                with pytest.raises(anyio.get_cancelled_exc_class()):
                    await anyio.sleep_forever()

        async with AsyncClient(scenario.url) as client:
            with anyio.CancelScope() as scope:
                await client.group(scenario.name).consume(scenario.name, handle)
        return scope.cancelled_caught

    assert anyio.run(main, backend=scenario.mode)
    assert scenario.unread() == ["2", "3"]


@only("trio", "asyncio")
def test_a_handler_that_never_awaits_does_not_prevent_commits(scenario):
    scenario.topic.send_batch(["more"] * 1000)

    async def main():
        async def handle(_record):
            if scenario.unread()[0] != "0":
                await client.close()

        async with AsyncClient(scenario.url) as client:
            await client.group(scenario.name).consume(scenario.name, handle, commit_interval=0.01, follow=False)

    anyio.run(main, backend=scenario.mode)
    assert "more" in scenario.unread()


@only("blocking")
def test_the_handler_has_the_callers_context_and_can_close_the_client(scenario, ayder):
    client = contextvars.ContextVar("client")
    client.set(ayder)
    scenario.group.consume(scenario.name, lambda _record: client.get().close())
    assert scenario.unread() == ["1", "2", "3"]


@only("blocking")
def test_a_handler_that_has_not_run_commits_nothing(scenario):
    async def handle(_record):
        pass

    for handler in (handle, lambda record: handle(record.text)):
        with pytest.raises(TypeError, match="AsyncClient"):
            scenario.group.consume(scenario.name, handler)
    with pytest.raises(ValueError, match="commit_interval"):
        scenario.consume(commit_interval=0)
    assert scenario.unread() == VALUES


@only("blocking")
def test_a_kill_skips_nothing(scenario):
    program = f"""if True:
        import time
        from ayder.client import Client
        group = Client({scenario.url!r}).group({scenario.name!r})
        group.consume(group.name, lambda record: record.text == "2" and time.sleep({NEVER_S}), commit_interval=0.01)
    """
    with subprocess.Popen([sys.executable, "-c", program]) as process:
        try:
            wait_for(lambda: "1" not in scenario.unread())
        finally:
            process.kill()
    assert scenario.unread() == ["2", "3"]


def test_with_retries_a_hung_call_is_replaced_and_its_record_becomes_a_dead_letter(scenario, ayder):
    """A stall can time out any call, so this does not say which records are dead, only that each has an outcome."""
    released = threading.Event()
    finished = []
    actions = {value: partial(finished.append, value) for value in VALUES} | {"1": lambda: released.wait(HANG_S)}
    retries = {"dead_letter": f"{scenario.name}.dead", "max_attempts": 1}
    scenario.consume(actions, share=True, handler_timeout=0.2, idle_timeout=0.01, **retries)
    released.set()
    dead = [record.text for record in ayder.topic(retries["dead_letter"]).read()]
    assert "1" in dead
    assert ({*finished, *dead}, scenario.unread()) == (set(VALUES), [])


@only("asyncio")
def test_with_retries_awaiting_a_cancelled_task_is_a_failed_attempt(scenario, ayder):
    async def handle(record):
        if record.text == "1":
            future = asyncio.Future()
            future.cancel()
            await future

    async def main():
        async with AsyncClient(scenario.url) as client:
            await client.group(scenario.name).consume(scenario.name, handle, share=True, idle_timeout=0.01, **retries)

    retries = {"dead_letter": f"{scenario.name}.dead", "max_attempts": 1}
    asyncio.run(main())
    assert [record.text for record in ayder.topic(retries["dead_letter"]).read()] == ["1"]
