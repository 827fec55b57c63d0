"""Creating a table of each key's latest record, and keeping a copy of a namespace."""

import pytest

from ayder.client import Client, Conflict, Incomplete
from ayder.client import kv_entries as entries
from ayder.client.erasures import Erasure
from tests.support.waiting import HANG_S, wait_for


@pytest.mark.slow
def test_a_copy_follows_the_table_and_starts_again_after_an_erasure(ayder: Client, monkeypatch, caplog):
    monkeypatch.setattr(entries, "PAGE", 1)
    topic, table = ayder.topic("followed"), ayder.kv("followed")
    topic.create(1, retention={"ttl_ms": 3_600_000})
    assert table.keep_latest("followed")
    assert "keep_unfinished" in caplog.text
    assert not table.keep_latest("followed")
    with pytest.raises(Conflict):
        ayder.kv("other").keep_latest("followed", name="followed")

    def wait_for_change(value, key, **options):
        since = ayder.api("GET", "/kv/followed").json()["revision"]
        topic.send(value, key=key, **options)
        next(iter(table.watch(since=since, idle_timeout=20)))

    def take(count):
        return [(change.type, change.key) for change in (next(changes) for _ in range(count))]

    wait_for_change("1", "ann")
    wait_for_change("1", "bob")
    changes = iter(table.follow(idle_timeout=20))
    assert take(2) == [("reset", ""), ("put", "ann")]
    wait_for_change(b"", "ann", tombstone=True)  # between two pages
    assert take(3) == [("put", "bob"), ("listed", ""), ("delete", "ann")]

    wait_for_change("1", "cyd")
    assert ayder.erase("bob", "followed").wait(HANG_S)
    assert take(3) == [("reset", ""), ("put", "cyd"), ("listed", "")]


@pytest.mark.slow
def test_waiting_for_an_incomplete_erasure_raises(ayder: Client):
    status = {"id": 7, "done": False, "members": {"n": True}, "incomplete": "rows could not be checked"}
    with pytest.raises(Incomplete, match="could not be checked"):
        Erasure(ayder._session, status).wait()


@pytest.mark.slow
def test_a_table_whose_topic_was_recreated_warns_and_can_be_created_again(ayder: Client, caplog):
    topic, table = ayder.topic("replaced"), ayder.kv("replaced")
    topic.send("old", key="ann")
    table.keep_latest("replaced")
    wait_for(lambda: table.get("ann"), "the table has no row")
    ayder.api("DELETE", "/broker/topics/replaced")
    topic.send("new", key="ann")
    wait_for(lambda: ayder.api("GET", "/streams/replaced").json()["state"] == "failed", "the query is still running")
    assert not table.keep_latest("replaced")
    assert "has failed" in caplog.text and "create it again" in caplog.text

    ayder.api("DELETE", "/streams/replaced")
    assert table.keep_latest("replaced")
    wait_for(lambda: table.get("ann").text == "new", "the row is outdated")


def test_a_table_can_store_decoded_values(ayder: Client):
    ayder.topic("decoded").send('{"n":1}'.encode("utf-16"), key="a")
    table = ayder.kv("decoded")
    table.keep_latest("decoded", decode=True)
    assert wait_for(lambda: table.get("a"), "the table has no row").text == '{"n":1}'
