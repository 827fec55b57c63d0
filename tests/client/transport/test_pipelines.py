"""Concurrent calls share a write, and each keeps its own outcome, timeout and cancellation. The test plays the node."""

import asyncio
import re
from contextlib import asynccontextmanager

import anyio
import pytest

from ayder.client import AsyncClient
from ayder.client.requests.plans import Broken, Exchange
from ayder.client.requests.retry_policy import Call, json_of
from ayder.client.transport import async_transport
from ayder.client.transport.async_transport import AsyncTransport
from tests.client.fake_cluster import FakeCluster, answer
from tests.support.waiting import HANG_S

OFFER = "keep-alive, pipeline-4"


def response(body, connection=OFFER):
    return f"HTTP/1.1 200 OK\r\nConnection: {connection}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


class Scene:
    """A transport with one connection to a listener, and a request of the lane ``a`` in progress on another."""

    def __init__(self, listener, tasks):
        self.transport = AsyncTransport(verify=True)
        self.url = f"http://127.0.0.1:{listener.extra(anyio.abc.SocketAttribute.local_port)}"
        self.listener = listener
        self.tasks = tasks
        self.outcomes = {}
        self.scopes = {}
        self.streams = []

    def start(self, name, lane="a", silence_s=HANG_S, **options):
        async def call():
            exchange = Exchange("PUT", f"{self.url}/{name}", {}, b"", HANG_S, silence_s, lane=lane, **options)
            with self.scopes[name]:
                try:
                    self.outcomes[name] = (await self.transport.exchange(exchange)).body.decode()
                except Broken as error:
                    self.outcomes[name] = error

        self.scopes[name] = anyio.CancelScope()
        self.tasks.start_soon(call)

    async def accept(self):
        self.streams.append(await self.listener.accept())
        return self.streams[-1]

    async def until(self, *names):
        while not self.outcomes.keys() >= set(names):
            await anyio.sleep(0.001)


async def names_in_next_write(stream):
    return [name.decode() for name in re.findall(rb"PUT /(\w+)", await stream.receive())]


@asynccontextmanager
async def scene_with(offer=OFFER):
    with anyio.fail_after(HANG_S):
        async with await anyio.create_tcp_listener(local_host="127.0.0.1") as listeners, anyio.create_task_group() as tasks:
            scene = Scene(listeners.listeners[0], tasks)
            scene.start("slow")
            await scene.accept()
            scene.start("first")
            stream = await scene.accept()
            await stream.receive()
            await stream.send(response("", offer))
            await scene.until("first")
            yield scene, stream
            for each in scene.streams:
                await each.aclose()
            await scene.transport.close()
            tasks.cancel_scope.cancel()


def on_both_loops(test):
    @pytest.mark.parametrize("backend", ["trio", "asyncio"])
    def run(backend):
        anyio.run(test, backend=backend)

    return run


@on_both_loops
async def test_calls_share_writes_of_the_offered_depth_and_get_their_own_responses():
    async with scene_with() as (scene, stream):
        for name in "abcde":
            scene.start(name)
        names = await names_in_next_write(stream)
        assert len(names) == 4
        assert len(await names_in_next_write(await scene.accept())) == 1
        for name in names:  # each result is returned without waiting for the next
            for part in (response(name)[:20], response(name)[20:]):
                await stream.send(part)
            await scene.until(name)
            assert scene.outcomes[name] == name
        scene.start("again")
        assert await names_in_next_write(stream) == ["again"]


@on_both_loops
async def test_nothing_is_pipelined_without_the_whole_offer():
    for offer in ("keep-alive", "pipeline-16", "keep-alive, pipeline-1"):
        async with scene_with(offer) as (scene, stream):
            scene.start("a")
            scene.start("b")
            await scene.accept()
            assert len(await names_in_next_write(stream)) == 1


@on_both_loops
async def test_other_lanes_and_requests_without_one_have_their_own_connections():
    for lanes in (("a", "b"), ("", "")):
        async with scene_with() as (scene, stream):
            for name, lane in zip("xy", lanes, strict=True):
                scene.start(name, lane)
            await scene.accept()
            assert len(await names_in_next_write(stream)) == 1


@on_both_loops
async def test_any_call_can_be_cancelled_without_harm_to_the_others():
    for position in range(3):
        async with scene_with() as (scene, stream):
            for name in "abc":
                scene.start(name)
            names = await names_in_next_write(stream)
            scene.scopes[names[position]].cancel()
            await anyio.wait_all_tasks_blocked()
            await stream.send(b"".join(map(response, names)))
            del names[position]
            await scene.until(*names)
            assert scene.outcomes == {"first": ""} | {name: name for name in names}


@on_both_loops
async def test_a_connection_with_abandoned_requests_is_closed():
    async with scene_with() as (scene, stream):
        scene.start("a")
        scene.start("b")
        await stream.receive()
        scene.scopes["a"].cancel()
        scene.scopes["b"].cancel()
        with pytest.raises(anyio.EndOfStream):
            await stream.receive()


async def cancel_before_the_write():
    async with scene_with() as (scene, stream):
        exchanges = [Exchange("PUT", f"{scene.url}/{name}", {}, b"", HANG_S, HANG_S, lane="a") for name in "abc"]
        calls = [asyncio.ensure_future(scene.transport.exchange(exchange)) for exchange in exchanges]
        await anyio.lowlevel.checkpoint()
        calls[0].cancel()
        assert await names_in_next_write(stream) == ["b", "c"]
        await stream.send(response("b") + response("c"))
        assert [(await call).body for call in calls[1:]] == [b"b", b"c"]


def test_a_call_that_is_cancelled_before_the_write_is_not_sent():
    asyncio.run(cancel_before_the_write())


@on_both_loops
async def test_a_call_times_out_alone():
    async with scene_with() as (scene, stream):
        for name, silence_s in (("a", HANG_S), ("b", 0.01), ("c", HANG_S)):
            scene.start(name, silence_s=silence_s)
        names = await names_in_next_write(stream)
        await scene.until("b")
        assert scene.outcomes["b"].silent
        await stream.send(b"".join(map(response, names)))
        await scene.until("a", "c")
        assert (scene.outcomes["a"], scene.outcomes["c"]) == ("a", "c")


@on_both_loops
async def test_a_closed_connection_fails_only_the_unanswered_calls_and_counts_once():
    for ending in (response("ok") + response("cut")[:-1], response("ok", "close"), response("ok") + b"junk\r\n\r\n"):
        async with scene_with() as (scene, stream):
            for name in "abc":
                scene.start(name)
            first, *others = await names_in_next_write(stream)
            await stream.send(ending)
            await stream.send_eof()
            await scene.until(*"abc")
            assert scene.outcomes[first] == "ok"
            assert [scene.outcomes[name].is_repeat for name in others] == [False, True]


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_all_calls_give_up_together_on_a_node_that_is_gone(monkeypatch, backend):
    def is_gone():
        checks.append(1)
        yield from ()
        return True

    async def main():
        async with scene_with() as (scene, _):
            for name in "abc":
                scene.start(name, is_gone=is_gone)
            await scene.until(*"abc")
            assert all(scene.outcomes[name].silent for name in "abc")

    checks = []
    monkeypatch.setattr(async_transport, "CHECK_INTERVAL_S", 0.001)
    anyio.run(main, backend=backend)
    assert len(checks) == 1


def test_the_other_calls_of_a_broken_pipeline_cause_no_backoff():
    cluster = FakeCluster(a=[Broken("reset"), *[Broken("reset", is_repeat=True)] * 3, answer(200)])
    cluster.run(cluster.policy().execute(Call("POST", "/", json_of)))
    assert cluster.now < 1000.01


async def test_only_calls_that_wait_for_the_same_thing_share_a_lane(monkeypatch):
    async def lane_of(call):
        await call
        return lanes[-1]

    async def respond(_transport, request):
        lanes.append(request.lane)
        fields = {"partition": 0, "offset": 0, "duplicate": False, "cas": 1, "items": [], "next_after": None, "revision": 1}
        return answer(200, fields)

    lanes = []
    monkeypatch.setattr(AsyncTransport, "exchange", respond)
    async with AsyncClient("http://a") as client:
        topic = client.topic("t")
        keys = client.kv("n")
        assert await lane_of(topic.send("1", key="k")) == await lane_of(topic.send("2"))
        calls = (topic.send("1"), topic.send("1", ack="all"), client.topic("u").send("1"), keys.put("k", "1"), keys.get("k"))
        assert len({await lane_of(call) for call in calls} - {""}) == len(calls)
        assert await lane_of(keys.put("k", "1", cas=1, ttl=5)) == ""
