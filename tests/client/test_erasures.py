"""Erasure from blocking and async code, against a real node."""

from __future__ import annotations

import pytest
import trio

from ayder.client import AsyncClient, Client, Conflict, Invalid, NotFound
from ayder.client.erasures import Erasure, erase_call
from ayder.client.testing import Node
from tests.client.fake_cluster import FakeCluster, answer
from tests.support.waiting import HANG_S


@pytest.mark.slow
def test_erased_records_and_keys_are_gone(ayder: Client) -> None:
    visits, customers = ayder.topic("erased.visits"), ayder.kv("erased.customers")
    visits.create(1)
    for key in ("ann", b"\xff\x00", "bob"):
        visits.send("home", key=key)
    customers["ann"], customers["bob"] = "ann@example.com", "bob@example.com"
    erasure = ayder.erase(["ann", b"\xff\x00"], "erased.visits", stored={"erased.customers": "ann"})
    assert [(record.key, record.value) for record in visits.read()] == [(b"", b""), (b"", b""), (b"bob", b"home")]
    assert [entry.key for entry in customers.items()] == ["bob"]
    assert erasure.info["topics"] == ["erased.visits"]
    found = ayder.erasure(erasure.id)
    assert found.wait(HANG_S) and found.done and all(found.members.values())
    assert erasure.refresh()
    assert ayder.erase("ann", "*").id > erasure.id


@pytest.mark.slow
def test_invalid_erasure_requests_raise(ayder: Client) -> None:
    with pytest.raises(Invalid):
        ayder.erase("ann")
    with pytest.raises(NotFound):
        ayder.erase("ann", ["no.such.topic"])
    with pytest.raises(NotFound):
        ayder.erasure(1 << 40)


def test_wait_respects_its_timeout(ayder: Client) -> None:
    answer = {"id": ayder.erase("ann", "*").id, "done": False, "members": {"n": False}}
    assert Erasure(ayder._session, answer).wait(0) is False


@pytest.mark.slow
def test_the_async_client_can_erase(ayder_node: Node) -> None:
    async def main() -> None:
        async with AsyncClient(ayder_node.url, token=ayder_node.token) as ayder:
            await ayder.topic("erased.async").send("home", key="ann", partition=0)
            erasure = await ayder.erase("ann", ["erased.async"])
            assert await erasure.wait(HANG_S) and (await ayder.erasure(erasure.id)).done

    trio.run(main)


def test_an_erasure_may_wait_for_readers_for_most_of_an_explicit_timeout():
    cluster = FakeCluster(a=[answer(200, {"id": 7})])
    cluster.run(cluster.policy().execute(erase_call("k", "t", {}, 60)))
    assert "timeout_ms=60000" in cluster.asked[-1].url
    assert cluster.asked[-1].silence_s == pytest.approx(60, abs=0.01)


@pytest.mark.slow
def test_force_overrides_the_wait_for_a_reader(ayder):
    topic = ayder.topic("erased.mirrored")
    topic.create(1)
    topic.send("home", key="ann")
    topic.send(b"", key="ann", tombstone=True)
    ayder.api("POST", "/broker/commit", {"topic": topic.name, "group": "mirror", "partition": 0, "offset": 0})
    with pytest.raises(Conflict, match="group 'mirror'"):
        ayder.erase("ann", topic.name)
    assert "group 'mirror'" in ayder.erase("ann", topic.name, force=True).warnings[0]
