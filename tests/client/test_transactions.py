"""Transactions against a real node: either all operations are applied or none is."""

import contextlib

import anyio
import pytest

from ayder.client import AsyncClient, Client, Conflict, Refused
from ayder.client.queues import worker_job
from ayder.client.testing import Node


@pytest.mark.slow
def test_all_operations_are_applied(ayder: Client) -> None:
    ayder.topic("invoices").create()
    ayder.topic("carts").send({"n": 1}, partition=0)
    keys = ayder.kv("transacted")
    keys["old"] = "x"
    (cart,) = ayder.group("checkout").read("carts")
    with ayder.transaction() as changes:
        changes.send("invoices", b"\xff", key="alice", partition=1, headers={"a": "b"}, expected_offset=0)
        changes.put("transacted", "last", {"number": 17}, cas=0, ttl=60)
        changes.delete("transacted", "old")
        changes.commit("checkout", cart, expected_offset=-1)
        assert list(ayder.group("checkout").read("carts")) == [cart]
    (invoice,) = ayder.topic("invoices").read()
    assert (invoice.value, invoice.key, invoice.partition, invoice.headers) == (b"\xff", b"alice", 1, {"a": "b"})
    last = keys.get("last")
    assert last is not None
    assert last.json() == {"number": 17}
    assert last.expires_at is not None
    assert "old" not in keys
    assert list(ayder.group("checkout").read("carts")) == []
    assert changes.results[0] == {"partition": 1, "offset": 0}


def test_nothing_is_applied_if_a_condition_fails_or_the_block_raises(ayder: Client) -> None:
    keys = ayder.kv("refused")
    keys["there"] = "x"
    ayder.topic("refused").create()
    with pytest.raises(Conflict), ayder.transaction() as changes:  # noqa: PT012
        changes.send("refused", "v")
        changes.put("refused", "there", "y", cas=0)
    with pytest.raises(KeyError), ayder.transaction() as changes:  # noqa: PT012
        changes.send("refused", "v")
        raise KeyError
    assert list(ayder.topic("refused").read()) == []
    assert keys["there"] == b"x"


def test_a_later_block_does_not_apply_the_operations_of_one_that_raised(ayder):
    changes = ayder.transaction()
    with pytest.raises(KeyError), changes:  # noqa: PT012
        changes.put("reused", "first", "x")
        raise KeyError
    with changes:
        changes.put("reused", "second", "x")
    assert [entry.key for entry in ayder.kv("reused").items()] == ["second"]


def test_an_operation_outside_the_block_raises(ayder):
    changes = ayder.transaction()
    with pytest.raises(RuntimeError, match="nothing would be stored"):
        changes.put("forgotten", "k", "x")
    with changes:
        pass
    with pytest.raises(RuntimeError, match="nothing would be stored"):
        changes.put("forgotten", "k", "x")


def test_a_record_cannot_be_committed_for_another_group_than_its_own(ayder):
    ayder.topic("mistyped").send("tea")
    (record,) = ayder.group("billing").read("mistyped")
    with pytest.raises(ValueError, match="'biling' cannot commit"), ayder.transaction() as changes:
        changes.commit("biling", record)


def test_the_async_client_supports_transactions(ayder_node: Node) -> None:
    async def main() -> None:
        async with AsyncClient(ayder_node.url) as client, client.transaction() as changes:
            changes.put("tasks", "k", "v")
        async with AsyncClient(ayder_node.url) as client:
            found = await client.kv("tasks").get("k")
            assert found is not None
            assert found.text == "v"

    anyio.run(main, backend="trio")


def test_a_job_is_acknowledged_atomically_with_its_results(ayder: Client) -> None:
    ayder.topic("tasks").send("2", partition=0)
    ayder.topic("answers").create()
    queue = ayder.queue("tasks", "doublers")
    for job in queue.jobs(follow=False):
        with job, ayder.transaction() as changes:
            changes.send("answers", 2 * job.json())
            changes.ack(job)
    assert [one.text for one in ayder.topic("answers").read()] == ["4"]
    assert queue.info()["in_flight"] == queue.info()["ready"] == 0


def test_a_lost_lease_aborts_the_transaction(ayder: Client) -> None:
    ayder.topic("contested").send("v", partition=0)
    ayder.topic("results").create()
    queue = ayder.queue("contested", "g")
    with next(queue.jobs()) as job:
        ayder.group("g").seek("contested", "earliest")
        with pytest.raises(Conflict), ayder.transaction() as changes:  # noqa: PT012
            changes.send("results", "late")
            changes.ack(job)
    assert list(ayder.topic("results").read()) == []


def test_the_lease_of_a_job_is_not_renewed_after_a_transaction_acknowledged_it(ayder):
    ayder.topic("settled").send("v", partition=0)
    with next(ayder.queue("settled", "g").jobs()) as job:
        with ayder.transaction() as changes:
            changes.ack(job)
        assert list(worker_job(job).new_keeper().renew()) == []
    assert not job.lost


def test_a_job_inside_its_transaction_leaves_the_acknowledgement_to_it(ayder):
    ayder.topic("nested").send("v", partition=0)
    ayder.topic("nested.results").create()
    queue = ayder.queue("nested", "g")
    with ayder.transaction() as changes, next(queue.jobs()) as job:
        changes.send("nested.results", "done")
        changes.ack(job)
    assert [record.text for record in ayder.topic("nested.results").read()] == ["done"]
    assert queue.info()["in_flight"] == 0


def test_a_job_acknowledges_itself_after_its_transaction_was_abandoned(ayder):
    ayder.topic("abandoned").send("v", partition=0)
    queue = ayder.queue("abandoned", "g")
    with next(queue.jobs()) as job, contextlib.suppress(KeyError), ayder.transaction() as changes:
        changes.ack(job)
        raise KeyError
    assert queue.info()["in_flight"] == 0


def test_the_ack_level_reaches_the_node(ayder: Client) -> None:
    with pytest.raises(Refused, match="ack"), ayder.transaction(ack="some") as changes:
        changes.put("acked", "k", "v")
    with ayder.transaction(ack="majority") as changes:
        changes.put("acked", "k", "v", cas=0)
    assert ayder.kv("acked")["k"] == b"v"
