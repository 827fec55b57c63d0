"""An outbound webhook obeys its queue's limits, and stores its filter before it sends anything."""

import pytest
import trio

from ayder.http.webhooks import delivery, receiver_health
from ayder.model.commands import QueueFilter
from ayder.model.errors import AyderError, ErrorCode
from tests.http.handlers.queues.queue_requests import QUEUE, keyed
from tests.http.webhooks.hooks import SECRET, configured, entry, receiving, secret_file
from tests.support.clocks import Clocks
from tests.support.waiting import until


@pytest.fixture
def out(tmp_path, monkeypatch):
    monkeypatch.setattr(delivery, "_RETRY_S", 0.01)
    files = [secret_file(tmp_path, "secret", SECRET)]
    return lambda url, **fields: entry("out", topic="t", group="g", url=url, secret_files=files, **fields)


async def test_a_hook_has_no_more_requests_than_the_queue_allows(tmp_path, out):
    finish = trio.Semaphore(0)

    async def answer(_call):
        await finish.acquire()
        return 200

    async with receiving(answer) as receiver, configured(tmp_path, "") as node:
        await node.client.produce("t", *[b"job"] * 6)
        await node.client.call("PUT", f"{QUEUE}/limits", {"concurrency": 2}, ok=200)
        await node.reconfigure(out(receiver.url, concurrency=8))
        for sent in range(2, 7):
            await until(lambda sent=sent: len(receiver.calls) >= sent)
            info = await node.client.get(QUEUE)
            assert (info["in_flight"], info["ready"]) == (2, 6 - sent)
            finish.release()
        finish.release()
        await until(lambda: node.outbound()["pending"] == 0)


@pytest.mark.sampled
@pytest.mark.parametrize("status", [200, 503])
async def test_each_request_takes_one_token_even_as_a_probe(tmp_path, monkeypatch, out, status):
    clocks = Clocks().use(monkeypatch)
    monkeypatch.setattr(receiver_health, "_FIRST_PAUSE_S", 0.001)
    monkeypatch.setattr(receiver_health, "_MAX_PAUSE_S", 0.001)
    monkeypatch.setattr(receiver_health, "_OUTAGE_FAILURES", 1)
    async with receiving(lambda _call: status) as receiver, configured(tmp_path, "") as node:
        await node.client.produce("t", *[b"job"] * 50)
        await node.client.call("PUT", f"{QUEUE}/limits", {"rate": 100, "burst": 5}, ok=200)
        # With more slots, a receive that began before the first failure would take a token for a record that is never sent.
        await node.reconfigure(out(receiver.url, concurrency=8 if status == 200 else 1))
        expected = 1
        for tokens in (1, 5, 3, 0):
            await until(lambda expected=expected: node.outbound()["delivered"] + node.outbound()["failed"] >= expected)
            assert (await node.client.get(QUEUE))["limited"] == "rate"
            assert len(receiver.calls) == expected
            clocks.pass_ms(10 * tokens)
            expected += tokens
        assert node.outbound()["state"] == ("active" if status == 200 else "down")


@pytest.mark.slow
async def test_a_filter_is_stored_again_for_a_recreated_topic_or_queue(tmp_path, out):
    async def send_and_drain(number):
        await keyed(node.client, ("us.bob", "unwanted"), ("eu.ann", str(number)))
        await until(lambda: b"%d" % number in receiver.bodies)
        await until(lambda: node.outbound()["pending"] == 0)

    async with receiving() as receiver, configured(tmp_path, out(receiver.url, filter_key_prefix="eu.")) as node:
        await send_and_drain(1)
        await node.client.call("DELETE", "/broker/topics/t", ok=200)
        await send_and_drain(2)
        await node.client.call("DELETE", f"{QUEUE}?force=1", ok=200)
        await send_and_drain(3)
        assert b"unwanted" not in receiver.bodies
        assert (await node.client.get(QUEUE))["filter"] == {"key_prefix": "eu."}


@pytest.mark.sampled
@pytest.mark.parametrize("earlier_filter", [None, {}, {"key_prefix": "us."}])
async def test_a_hook_sends_nothing_until_its_filter_is_stored(tmp_path, monkeypatch, out, earlier_filter):
    async def refuse(*_arguments, **_options):
        raise AyderError(ErrorCode.NOT_SUPPORTED, "a member is too old")

    async with receiving() as receiver, configured(tmp_path, "") as node:
        await keyed(node.client, ("us.bob", "unwanted"), ("eu.ann", "wanted"))
        if earlier_filter is not None:
            await node.client.call("PUT", f"{QUEUE}/filter", earlier_filter, ok=200)
        with monkeypatch.context() as patch:
            patch.setattr(type(node.client.node.queues), "set_filter", refuse)
            await node.reconfigure(out(receiver.url, filter_key_prefix="eu."))
            await until(lambda: node.outbound()["state"] == "error")
            assert "filter" in node.outbound()["last_error"]
            assert not receiver.calls
        await until(lambda: node.outbound()["state"] == "active" and receiver.calls)
        assert receiver.bodies == [b"wanted"]


async def test_a_hook_without_a_filter_keeps_that_of_its_queue(tmp_path, out):
    async with receiving() as receiver, configured(tmp_path, "") as node:
        await keyed(node.client, ("us.bob", "unwanted"), ("eu.ann", "wanted"))
        await node.client.call("PUT", f"{QUEUE}/filter", {"key_prefix": "eu."}, ok=200)
        await node.reconfigure(out(receiver.url))
        await until(lambda: node.outbound()["pending"] == 0)
        assert receiver.bodies == [b"wanted"]


async def test_the_filter_in_a_hooks_settings_cannot_be_changed_by_a_request(tmp_path, out):
    async with receiving() as receiver, configured(tmp_path, out(receiver.url, filter_key_prefix="eu.")) as node:
        await keyed(node.client, ("eu.ann", "wanted"))
        for other in ({}, {"key_prefix": "us."}, {"key_prefix": "eu.", "header": "a:b"}):
            error = await node.client.call("PUT", f"{QUEUE}/filter", other, ok=400)
            assert "filter_key_prefix" in error.json()["message"]
        await node.client.call("PUT", f"{QUEUE}/filter", {"key_prefix": "eu."}, ok=200)
        await node.client.call("PUT", "/broker/queue/t/other/filter", {"key_prefix": "us."}, ok=200)
        await node.reconfigure(out(receiver.url))
        await node.client.call("PUT", f"{QUEUE}/filter", {}, ok=200)


@pytest.mark.parametrize("other", [None, QueueFilter("us.", "")])
async def test_a_waiting_hook_reads_nothing_under_another_filter(tmp_path, out, other):
    """A request that was accepted just before a reload can still change the filter."""
    async with receiving() as receiver, configured(tmp_path, out(receiver.url, filter_key_prefix="eu.")) as node:
        await keyed(node.client, ("eu.ann", "first"))
        await until(lambda: receiver.calls and node.outbound()["pending"] == 0)
        topic = node.client.node.broker.state.catalogue.by_name["t"]
        await node.client.node.queues.set_filter(topic, "g", other, is_forced=True)
        await keyed(node.client, ("us.bob", "unwanted"), ("eu.ann", "second"))
        await until(lambda: node.outbound()["pending"] == 0)
        assert receiver.bodies == [b"first", b"second"]


async def test_spaces_in_a_hooks_header_filter_are_ignored(tmp_path, out):
    async with receiving() as receiver, configured(tmp_path, out(receiver.url, filter_header="type: order")) as node:
        for kind in (b"refund", b"order"):
            await node.client.call("POST", "/broker/topics/t/produce", kind, headers={b"ayder-header-type": kind}, ok=200)
        await node.client.call("PUT", f"{QUEUE}/filter", {"header": "type :order"}, ok=200)
        await until(lambda: receiver.calls and node.outbound()["pending"] == 0)
        assert receiver.bodies == [b"order"]
