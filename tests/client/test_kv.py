"""Keys, watches and locks against a real node."""

import math
import threading
import time
from datetime import timedelta

import pytest

from ayder.client import Client, Conflict, LockLost
from tests.client.renewals import LONG_LEASE_S, renew_every


@pytest.mark.slow
def test_a_namespace_is_like_a_dictionary(ayder: Client) -> None:
    keys = ayder.kv("dictionary")
    keys["theme"] = "dark"
    keys["a/b c%"] = {"n": 1}
    assert keys["theme"] == b"dark"
    assert "theme" in keys
    assert "the" not in keys
    assert [(one.key, one.value) for one in keys.items()] == [("a/b c%", b'{"n":1}'), ("theme", b"dark")]
    del keys["theme"]
    for missing in (keys.__getitem__, keys.__delitem__):
        with pytest.raises(KeyError):
            missing("theme")


def test_compare_and_swap_requires_the_current_version(ayder: Client) -> None:
    keys = ayder.kv("versions")
    first = keys.put("n", 1, cas=0)
    assert keys.put("n", 2, cas=first) > first
    with pytest.raises(Conflict) as caught:
        keys.put("n", 3, cas=first)
    found = keys.get("n")
    assert found is not None
    assert (found.json(), found.cas, found.expires_at) == (2, caught.value.details["current"], None)
    with pytest.raises(Conflict):
        keys.delete("n", cas=first)
    assert keys.delete("n", cas=found.cas)
    assert not keys.delete("n")
    assert keys.get("n") is None


@pytest.mark.slow
def test_a_key_expires(ayder: Client) -> None:
    keys = ayder.kv("short")
    keys.put("k", "v", ttl=600)
    found = keys.get("k")
    assert found is not None
    assert found.expires_at is not None
    version = keys.put("k", "v", ttl=0.05)
    changes = keys.watch(since=version - 1)
    assert [next(changes).type for _ in range(2)] == ["put", "expire"]


@pytest.mark.parametrize("ttl", [0, -1, timedelta(0), math.nan, math.inf])
def test_a_ttl_must_be_positive(ayder: Client, ttl: float) -> None:
    with pytest.raises(ValueError, match="positive"):
        ayder.kv("ttls").put("k", "v", ttl=ttl)
    with pytest.raises(ValueError, match="positive"), ayder.transaction() as changes:
        changes.put("ttls", "k", "v", ttl=ttl)
    assert ayder.kv("ttls").get("k") is None


@pytest.mark.slow
def test_many_keys_come_in_pages(ayder: Client) -> None:
    keys = ayder.kv("many")
    names = [f"key-{number:04}" for number in range(600)]
    threads = [threading.Thread(target=lambda part: [keys.put(one, one) for one in part], args=[names[n::6]]) for n in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [one.key for one in keys.items("key-")] == names


@pytest.mark.slow
def test_changes_are_watched_as_they_happen(ayder: Client) -> None:
    keys = ayder.kv("watched")
    since = keys.put("seen", "1")
    changes = keys.watch("x", since=since)
    keys["xa"] = "new"
    keys["other"] = "not asked for"
    keys.delete("xa")
    put, deleted = next(changes), next(changes)
    assert put.entry is not None
    assert (put.type, put.key, put.entry.value, deleted.type, deleted.entry) == ("put", "xa", b"new", "delete", None)
    later = threading.Timer(0.2, keys.put, ["xb", "later"])
    later.start()
    assert next(changes).key == "xb"
    later.join()


@pytest.mark.slow
def test_one_block_at_a_time_holds_a_lock(ayder: Client) -> None:
    keys, inside, seen = ayder.kv("locks"), [], []

    def work(name: int) -> None:
        for _ in range(5):
            with keys.lock("one"):
                inside.append(name)
                seen.append(list(inside))
                time.sleep(0.002)
                inside.remove(name)

    threads = [threading.Thread(target=work, args=[name]) for name in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [len(one) for one in seen] == [1] * 20


@pytest.mark.slow
def test_a_lock_is_renewed_while_it_is_held(ayder: Client) -> None:
    keys = ayder.kv("renewed")
    with keys.lock("long", ttl=8) as lock:  # a renewal has half of the TTL, which must be enough on a busy machine
        time.sleep(9)
        with pytest.raises(Conflict, match="holds the lock 'long'"), keys.lock("long", wait=0):
            pass
        assert not lock.lost
    with keys.lock("long", wait=0) as next_lock:
        assert next_lock.token > lock.token


@pytest.mark.slow
def test_a_lost_lock_is_reported(ayder: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    renew_every(monkeypatch, 0.05)
    keys = ayder.kv("lost")
    with pytest.raises(LockLost), keys.lock("stolen", ttl=LONG_LEASE_S) as lock:  # noqa: PT012
        keys["stolen"] = "by force"
        while not lock.lost:
            time.sleep(0.01)
    assert keys["stolen"] == b"by force"
