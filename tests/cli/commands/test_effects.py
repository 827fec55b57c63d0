"""The commands that show the node's figures, refuse to hide dead letters, and follow a job that has died again."""

import sys

import pytest

from ayder.cli.exit_codes import DONE, REFUSED
from ayder.client import Client, Conflict
from tests.support.releases import NEWEST, old_code, released_source
from tests.support.server import Server


@pytest.fixture
def client(node):
    with Client(node, token="dev") as client:
        yield client


def fill(client, topic, *values):
    client.topic(topic).create(partitions=1)
    for value in values:
        client.topic(topic).send(value)


def fail_next(client, topic, group="g"):
    path = f"/broker/queue/{topic}/{group}"
    (job,) = client.api("POST", f"{path}/receive").json()["messages"]
    client.api("POST", f"{path}/dead-letter", body=b'{"receipts":["%b"]}' % job["receipt"].encode())


def test_topic_set_says_how_many_records_it_deletes(cli, client):
    fill(client, "uneven", *"abcdef", "x" * 99)
    command = ("topic", "set", "uneven", "--max-size", "100")
    assert cli(*command, "--dry-run").lines == ["this deletes 5 of 7 records; nothing was changed"]
    assert "this deletes 5 of 7 records" in cli(*command).err


def test_an_upper_bound_of_zero_is_exact(cli, client):
    fill(client, "filtered", *"abc")
    client.queue("filtered", "g").configure()
    cli("queue", "filter", "filtered", "g", "--key-prefix", "k")
    assert "this skips up to 3 records, and repeats 0 records" in cli("group", "seek", "g", "filtered", "latest").err


def test_group_seek_says_how_many_records_it_skips_and_repeats(cli, client):
    fill(client, "sought", *"abc")
    assert "this skips 2 records, and repeats 0 records" in cli("group", "seek", "g", "sought", "2", "-p", "0").err
    (effect,) = cli("group", "seek", "g", "sought", "earliest", "--dry-run", "-o", "json").documents
    assert (effect["skipped"], effect["repeated"]) == (0, 2)
    assert client.group("g").info()["lag"] == 1


def test_dead_letters_are_hidden_only_by_force_and_a_second_death_is_shown(cli, client):
    fill(client, "failing", "job")
    cli("queue", "set", "failing", "g", "--dead-letter", "failed")
    fail_next(client, "failing")
    cli("queue", "redrive", "failing", "g")
    fail_next(client, "failing")
    assert "redriven, and dead again as 0:1" in cli("queue", "job", "failing", "g", "0:0").lines

    assert cli("queue", "update", "failing", "g", "--no-dead-letter").code == REFUSED
    assert cli("queue", "update", "failing", "g", "--no-dead-letter", "--force").code == DONE
    queue = client.queue("failing", "g")
    queue.update(dead_letter="failed")
    with pytest.raises(Conflict):
        queue.configure()
    queue.configure(force=True)


def test_a_task_that_has_died_again_does_not_read_as_finished(cli, client):
    fill(client, "shop.default", '{"task":"charge","args":[],"kwargs":{},"id":"a"}')
    client.queue("shop.default", "workers").configure(dead_letter="shop.default.dead", max_attempts=10_000)
    fail_next(client, "shop.default", "workers")
    cli("queue", "redrive", "shop.default", "workers")
    fail_next(client, "shop.default", "workers")
    assert "state        redriven, and dead again as default:0:1" in cli("tasks", "show", "shop", "default:0:0").lines


@pytest.mark.slow
def test_the_previous_release_does_not_take_a_dry_run_for_the_action(cli, tmp_path, tmp_path_factory, monkeypatch):
    source = released_source(NEWEST, tmp_path_factory.mktemp("release"))
    with Server(tmp_path) as server:
        monkeypatch.setenv("AYDER_URL", server.start(command=[sys.executable, "-c", old_code(source)]))
        with Client(server.url, token="dev") as client:
            fill(client, "t", *"abc")
            assert cli("group", "seek", "g", "t", "1", "-p", "0").code == DONE
            assert cli("group", "seek", "g", "t", "latest", "--dry-run").code != DONE
            assert client.group("g").info()["lag"] == 2

            assert cli("topic", "set", "t", "--max-size", "1", "--dry-run").code != DONE
            assert not client.topic("t").info()["retention"]["max_bytes"]
            assert cli("topic", "set", "t", "--max-size", "1").code == DONE
