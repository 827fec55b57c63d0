"""``rm`` with several names, and the way out of a full KV store."""

import pytest

from ayder.cli.commands.data import kv_remove
from ayder.cli.remote import deletions, listing
from ayder.client import Client, Unavailable
from tests.support.server import Server
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow
POSITION = {"topic": "t", "partition": 0, "offset": 0}
CREATE = {
    "kv": lambda client, name: client.api("PUT", f"/kv/{name}", b"v"),
    "group": lambda client, name: client.api(
        "POST", "/broker/commit", {"topic": "t", "group": name, "partition": 0, "offset": 0}
    ),
    "schedule": lambda client, name: client.schedule(name).put("t", "x", every=3600),
}


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(deletions, "_AT_ONCE", 2)
    monkeypatch.setattr(listing, "_PAGE", 2)
    monkeypatch.setattr(kv_remove, "_KEYS_PER_TRANSACTION", 3)


@pytest.mark.parametrize("kind", CREATE)
def test_a_missing_name_is_reported_and_does_not_stop_the_others(kind, cli, node):
    missing, kept, *names = [f"app/n{number}" if kind == "kv" else f"n{number}" for number in range(9)]
    with Client(node) as client:
        client.topic("t").send("x", partition=0)
        for name in (kept, *names):
            CREATE[kind](client, name)
    assert cli(kind, "rm", names[0], names[1], names[0]).code == 0
    result = cli(kind, "rm", missing, *names[2:])
    assert result.code == 1
    assert missing in result.err
    assert [cli(kind, "rm", name).code for name in (kept, *names)] == [0] + [1] * len(names)


def test_another_error_stops_the_command_and_says_where(cli, node, monkeypatch):
    monkeypatch.setenv("AYDER_TOKEN", "wrong")
    result = cli("group", "rm", *"abcde")
    assert result.code == 1
    assert "stopped before c, with 3 names left" in result.err


@pytest.mark.parametrize("words", [["usage/b", "--cas=1"], ["usage/b", "--curl"], ["usage/b", "usage/c", "usage"]])
def test_invalid_arguments_delete_nothing(words, cli, node):
    cli("kv", "put", "usage/a", "v")
    assert cli("kv", "rm", "usage/a", *words).code == 2
    assert cli("kv", "get", "usage/a").code == 0


def test_a_prefix_covers_keys_with_any_bytes(cli, node):
    for key in ("a b", "a'", "a/", "a/meta", "a\n", "a\udcfd", "a\udcfe", "a\udcff", "b"):
        assert cli("kv", "put", f"odd/{key}", "v").code == 0
    assert "8 keys deleted" in cli("kv", "rm", "--prefix", "odd/a").err
    assert cli("kv", "ls", "odd").lines == ["odd/b"]


def test_a_store_without_space_for_an_idempotency_key_can_be_emptied(cli, tmp_path, monkeypatch):
    with Server(tmp_path, kv__map_bytes=16 << 20, kv__max_value_bytes=8 << 20) as server, Client(url := server.start()) as client:
        monkeypatch.setenv("AYDER_URL", url)
        keys = client.kv("app")
        for key in "abcde":
            keys[key] = "v"
        with keys.lock("lock", ttl=3600):
            client.kv("large").put("k", bytes(6 << 20))
            wait_for(lambda: cli("kv", "usage", "-o", "json").documents[0]["parts"]["history"] > 6 << 20, "no flush")
            wait_for(lambda: cli("kv", "put", "large/l", stdin=bytes(2 << 20)).code == 0, "no space")
            wait_for(lambda: cli("kv", "put", "large/m", stdin=bytes(8 << 20)).code == 0, "no space")
        assert keys.delete("a")
        assert not keys.delete("a")
        assert cli("kv", "rm", "app/b").code == 0
        assert cli("kv", "rm", "app/c", "app/d").code == 0
        assert cli("kv", "rm", "app/e", "--cas=1").code == 1
        with pytest.raises(Unavailable, match="ayder kv rm --prefix"):
            keys.delete("e", idempotency_key="mine")
        assert cli("kv", "ls", "app").lines == ["app/e"]

        assert [line.split()[:2] for line in cli("kv", "usage").lines[-2:]] == [["large", "3"], ["app", "1"]]
        assert cli("kv", "rm", "--prefix", "large").code == 0
        wait_for(lambda: cli("kv", "put", "app/new", "v").code == 0, "the store stays full")


def test_both_budgets_are_reloaded(cli, tmp_path, monkeypatch):
    settings = tmp_path / "ayder.toml"
    settings.write_text("")
    monkeypatch.setenv("AYDER_CONFIG", str(settings))
    with Server(tmp_path) as server:
        monkeypatch.setenv("AYDER_URL", server.start())
        settings.write_text("kv.idempotency_budget_bytes = 4096\ntopics.idempotency_budget_bytes = 1\n")
        wait_for(lambda: cli("kv", "usage", "-o", "json").documents[0]["idempotency_budget_bytes"] == 4096, "no KV budget")
        wait_for(lambda: "idempotency_budget_bytes" in cli("produce", "t", "x", "--timeout=500ms").err, "no budget for topics")
