"""``ayder group rm`` for a group that has queues in several topics."""

import itertools

import pytest

from ayder.cli.commands.data import group as group_command
from ayder.cli.remote import listing
from ayder.client import Client

pytestmark = pytest.mark.slow
_numbers = itertools.count()


@pytest.fixture
def client(node):
    with Client(node) as client:
        yield client


@pytest.fixture
def terminal(monkeypatch):
    monkeypatch.setattr(group_command, "can_ask", lambda: True)
    monkeypatch.setattr(listing, "_PAGE", 1)


def new_group(client, *uses):
    """Create a group that has a queue for each of ``uses``, in the topics ``GROUP-0``, ``GROUP-1`` and so on."""
    group = f"g{next(_numbers)}"
    for number, use in enumerate(uses):
        topic = f"{group}-{number}"
        client.topic(topic).send("job")
        client.api("PUT", f"/broker/queue/{topic}/{group}", {})
        if use != "unused":
            [job] = client.api("POST", f"/broker/queue/{topic}/{group}/receive?lease_ms=600000").json()["messages"]
        if use == "polled":
            client.api("POST", f"/broker/queue/{topic}/{group}/ack", {"receipts": [job["receipt"]]})
    return group


def queues_of(cli, group):
    return [queue["topic"] for queue in cli("queue", "ls", "-o", "json").documents if queue["group"] == group]


@pytest.mark.parametrize(("use", "answer"), [("polled", b"n\n"), ("leased", b"\n"), ("polled", b"")])
def test_nothing_is_deleted_without_a_yes(use, answer, cli, client, terminal):
    single = new_group(client, "unused")
    shared = new_group(client, "unused", use)
    result = cli("group", "rm", single, shared, stdin=answer)
    assert result.code == 1
    assert f"  {shared}-0\nayder:   {shared}-1 (in use)\n" in result.err
    assert queues_of(cli, single) == [f"{single}-0"]
    assert queues_of(cli, shared) == [f"{shared}-0", f"{shared}-1"]


def test_a_yes_deletes_every_queue(cli, client, terminal):
    group = new_group(client, "unused", "polled")
    assert cli("group", "rm", group, stdin=b"y\n").code == 0
    assert queues_of(cli, group) == []


@pytest.mark.parametrize(
    ("uses", "options", "warns"),
    [(["unused", "polled"], ["--yes"], True), (["unused", "unused"], [], True), (["leased"], ["--force"], False)],
)
def test_other_deletions_do_not_ask(uses, options, warns, cli, client, terminal):
    group = new_group(client, *uses)
    result = cli("group", "rm", group, *options)
    assert result.code == 0
    assert "[y/N]" not in result.err
    assert ("ayder queue rm TOPIC GROUP" in result.err) == warns
    assert queues_of(cli, group) == []


def test_a_script_is_only_warned(cli, client):
    group = new_group(client, "polled", "leased")
    result = cli("group", "rm", group, "--force", "-o", "json", stdin=b"n\n")
    assert result.documents[0]["queues"] == 2
    assert "had queues in 2 topics" in result.err


def test_curl_prints_the_deletion_at_a_terminal_too(cli, node, terminal):
    assert "-X DELETE" in cli("group", "rm", "any", "--curl").lines[0]
