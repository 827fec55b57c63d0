"""The rows of boto3, with its own retries."""

import contextlib
import json
import threading

import pytest

from tests.support.soak import in_soak
from tests.support.waiting import LONG_LEASE_S
from tests.system.lost_responses.table import row

boto3 = pytest.importorskip("boto3")
botocore_config = pytest.importorskip("botocore.config")

_creating = threading.Lock()  # boto3's default session is not thread-safe


def sdk_for(endpoint):
    config = botocore_config.Config(read_timeout=7)
    with _creating:
        return boto3.client(
            "sqs", "us-east-1", endpoint_url=endpoint, aws_access_key_id="dev", aws_secret_access_key="dev", config=config
        )


@pytest.mark.parametrize("suffix", [".fifo", in_soak("")])
@row()
def test_messages_are_stored_once_and_received(cell, suffix):
    """Only a lost message gets a short visibility timeout, because a FIFO queue rejects a deletion that comes after it."""

    def shorten_lost_visibility(body):
        if cell.proxy.victim != "ReceiveMessage" or not body:
            return
        for message in json.loads(body).get("Messages", []):
            with contextlib.closing(sdk_for(cell.node.url)) as direct:
                direct.change_message_visibility(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=3)

    cell.proxy.on_lost = shorten_lost_visibility
    attributes = {"VisibilityTimeout": str(LONG_LEASE_S)}
    if suffix:
        attributes |= {"FifoQueue": "true", "ContentBasedDeduplication": "true"}
    with contextlib.closing(sdk_for(cell.proxy.url)) as sdk:
        url = sdk.create_queue(QueueName=cell.name + suffix, Attributes=attributes)["QueueUrl"]
        sdk.send_message(QueueUrl=url, MessageBody="0", MessageGroupId="g")
        entries = [{"Id": value, "MessageBody": value, "MessageGroupId": "g"} for value in "12"]
        sdk.send_message_batch(QueueUrl=url, Entries=entries)
        while len(cell.started) < 3:
            for message in sdk.receive_message(QueueUrl=url, WaitTimeSeconds=1).get("Messages", []):
                cell.started.append(message["Body"])
                sdk.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])

    assert sorted(cell.stored(suffix)) == list("012")
    assert (cell.started if suffix else sorted(cell.started)) == list("012")
