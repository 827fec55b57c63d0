"""The commands with which an operator inspects and changes a running group, and handles its dead letters."""

import json

import pytest

from ayder.cli.commands.admin.diagnosis import WARNING, findings
from ayder.cli.exit_codes import DONE, REFUSED
from ayder.client import Client, Conflict, NotFound


@pytest.fixture
def client(node):
    with Client(node, token="dev") as client:
        yield client


def send(client, method, path, **fields):
    return client.api(method, path, body=json.dumps(fields).encode()).json()


def topics_of(client, group):
    return [each["topic"] for each in client.group(group).info()["topics"]]


def test_a_misspelt_topic_is_not_taken_for_a_node_that_lacks_the_route(client, caplog):
    caplog.set_level("DEBUG", "ayder.client")
    with pytest.raises(NotFound, match="misspelt"):
        client.group("narrowing").delete_topic("misspelt")
    assert [message for message in caplog.messages if "will be retried" in message and "no topic" in message] == []


def test_rm_with_a_topic_keeps_the_groups_other_topics(cli, client):
    for topic in ("dropped", "kept"):
        client.topic(topic).send("x")
        client.group("narrowing").seek(topic, "latest")

    assert cli("group", "rm", "narrowing", "--topic", "dropped").code == DONE
    assert topics_of(client, "narrowing") == ["kept"]
    assert cli("group", "rm", "narrowing", "--topic", "dropped").code == REFUSED
    assert cli("group", "rm", "narrowing", "--topic", "misspelt").code == REFUSED

    assert client.group("narrowing").delete_topic("kept")
    assert not client.group("narrowing").delete_topic("kept")


def test_rm_is_refused_while_members_run_unless_it_is_forced(cli, client):
    client.topic("busy").send("x")
    client.group("running").seek("busy", "latest")
    send(client, "PUT", "/broker/groups/running/members/ann", topics="busy")

    refused = cli("group", "rm", "running", "--topic", "busy")
    assert (refused.code, "nothing was deleted" in refused.err) == (REFUSED, True)
    with pytest.raises(Conflict):
        client.group("running").delete_topic("busy")

    assert cli("group", "rm", "running").code == REFUSED
    with pytest.raises(Conflict):
        client.group("running").delete()

    removed = cli("group", "rm", "running", "--force")
    assert (removed.code, "running members" in removed.err) == (DONE, True)
    assert cli("group", "rm", "running", "--topic", "busy", "--force").err.count("nothing was deleted") == 0
    client.group("running").delete(force=True)


def test_the_queue_commands_handle_a_groups_dead_letters(cli, client):
    client.topic("priced").create(1)
    client.topic("priced").send_batch(["first", "second"])
    send(client, "PUT", "/broker/groups/pricing/topics/priced", dead_letter="priced.dead")
    for offset in (0, 1):
        commit = {"topic": "priced", "group": "pricing", "partition": 0, "offset": offset}
        failure = {"attempts": 3, "reason": "KeyError"}
        send(client, "POST", "/broker/transaction", operations=[{"commit": commit | {"dead_letter": failure}}])

    jobs = cli("queue", "jobs", "priced", "pricing", "--state", "dead").lines[1:]
    assert [line.split()[:3] for line in jobs] == [["0:0", "dead", "3"], ["0:1", "dead", "3"]]
    shown = cli("queue", "show", "priced", "pricing").lines
    assert "consumers count attempts" in shown[1]
    assert not any("workers that polled" in line for line in shown)

    assert cli("queue", "discard", "priced", "pricing", "0:0").code == DONE
    assert cli("queue", "redrive", "priced", "pricing").code == DONE
    assert cli("consume", "priced", "-g", "pricing").lines == ["second"]
    assert "pricing" not in cli("doctor").out.decode()


def test_doctor_and_show_report_members_that_left_on_hung_handlers(cli, client):
    client.topic("hanging").send("x")
    code = cli("doctor").code
    send(client, "PUT", "/broker/groups/hung/members/ann", topics="hanging")
    client.api("DELETE", "/broker/groups/hung/members/ann?reason=handler_timeout")

    doctor = cli("doctor")
    assert doctor.code == code
    assert any(line.startswith("warning  groups") and "hung: " in line for line in doctor.lines)
    assert "handler_timeout" in cli("group", "show", "hung").err
    client.group("hung").delete()


def test_doctor_warns_of_a_stuck_partition_and_of_no_other_group():
    problem = {"kind": "stuck", "message": "partition 3 of orders has been stuck at offset 17"}
    (finding,) = findings({"groups": [{"group": "billing", "problems": [problem]}, {"group": "listed", "partitions": 1}]})
    assert (finding.state, finding.text) == (WARNING, f"billing: {problem['message']}")
