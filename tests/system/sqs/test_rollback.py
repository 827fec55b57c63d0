"""Below feature level 3, message ids and receipt handles stay valid through an upgrade from 0.3.0 and a rollback."""

import sys
from contextlib import contextmanager

import pytest

from ayder.client import Client
from ayder.kv.commands import namespace_prefix
from tests.support.releases import old_code, released_source
from tests.support.server import Server
from tests.support.sqs import redrive_policy
from tests.system.sqs.deployments import Deployment


def receive(sqs, queue, visibility_s=600):
    (message,) = sqs.receive_message(QueueUrl=queue, VisibilityTimeout=visibility_s, WaitTimeSeconds=10)["Messages"]
    return message


def dead_letter(sqs, body):
    """Send a message, let it fail, and return its id."""
    message_id = sqs.send_message(QueueUrl="q", MessageBody=body)["MessageId"]
    receive(sqs, "q", visibility_s=0)
    assert not sqs.receive_message(QueueUrl="q", WaitTimeSeconds=1).get("Messages")
    return message_id


def extend_and_delete(sqs, queue, message):
    """Delete a message. The extension shows that the handle is valid, because a delete also succeeds with an outdated one."""
    sqs.change_message_visibility(QueueUrl=queue, ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=600)
    sqs.delete_message(QueueUrl=queue, ReceiptHandle=message["ReceiptHandle"])


@pytest.mark.soak
def test_ids_and_receipt_handles_survive_an_upgrade_and_a_rollback(tmp_path):
    (tmp_path / "old").mkdir()
    old = [sys.executable, "-c", old_code(released_source("0.3.0", tmp_path / "old"))]

    @contextmanager
    def serving(**start):
        with Client(server.start(**start), token="dev") as native, Deployment(tmp_path, server.port).client() as sqs:
            yield sqs, native
        server.terminate()

    with Server(tmp_path / "node") as server:
        with serving(command=old) as (sqs, native):
            assert native.api("GET", "/admin/checkup").json()["release"] == "0.3.0"
            sqs.create_queue(QueueName="dead")
            sqs.create_queue(QueueName="q", Attributes={"RedrivePolicy": redrive_policy("dead", 1)})
            dead_id = dead_letter(sqs, "old dead letter")
            ids = [sqs.send_message(QueueUrl="q", MessageBody=body)["MessageId"] for body in ("held", "waiting")]
            held = receive(sqs, "q")

        with serving() as (sqs, native):
            extend_and_delete(sqs, "q", held)
            held, letter = receive(sqs, "q"), receive(sqs, "dead")
            assert (held["MessageId"], letter["MessageId"]) == (ids[1], dead_id)
            extend_and_delete(sqs, "dead", letter)
            dead_id = dead_letter(sqs, "new dead letter")
            waiting_id = sqs.send_message(QueueUrl="q", MessageBody="waiting")["MessageId"]
            assert b"ayder-dead-first-position" not in native.api("GET", "/broker/topics/dead/0/records").body
            stored = b"".join(segment.read_bytes() for segment in server.segments)
            assert [name for name in ("_sqs", "_sqs_ids", "_sqs_moves") if namespace_prefix(name) in stored] == ["_sqs"]

        with serving(command=old) as (sqs, _):
            extend_and_delete(sqs, "q", held)
            assert [receive(sqs, queue)["MessageId"] for queue in ("q", "dead")] == [waiting_id, dead_id]
