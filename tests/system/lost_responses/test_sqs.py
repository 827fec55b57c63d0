"""The rows of boto3, with its own retries."""

import contextlib
import threading

import pytest

from tests.support.soak import in_soak
from tests.system.lost_responses.table import row

boto3 = pytest.importorskip("boto3")
botocore_config = pytest.importorskip("botocore.config")

_creating = threading.Lock()  # boto3's default session is not thread-safe


def sdk_for(cell):
    config = botocore_config.Config(read_timeout=7)
    with _creating:
        return boto3.client(
            "sqs", "us-east-1", endpoint_url=cell.proxy.url, aws_access_key_id="dev", aws_secret_access_key="dev", config=config
        )


@pytest.mark.parametrize("suffix", [".fifo", in_soak("")])
@row()
def test_messages_are_stored_once_and_received(cell, suffix):
    attributes = {"FifoQueue": "true", "ContentBasedDeduplication": "true"} if suffix else {}
    with contextlib.closing(sdk_for(cell)) as sdk:
        url = sdk.create_queue(QueueName=cell.name + suffix, Attributes={"VisibilityTimeout": "3", **attributes})["QueueUrl"]
        sdk.send_message(QueueUrl=url, MessageBody="0", MessageGroupId="g")
        entries = [{"Id": value, "MessageBody": value, "MessageGroupId": "g"} for value in "12"]
        sdk.send_message_batch(QueueUrl=url, Entries=entries)
        while len(cell.started) < 3:
            for message in sdk.receive_message(QueueUrl=url, WaitTimeSeconds=1).get("Messages", []):
                if message["Body"] not in cell.started:  # a stall can outlast the visibility timeout
                    cell.started.append(message["Body"])
                sdk.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])

    assert sorted(cell.stored(suffix)) == list("012")
    assert (cell.started if suffix else sorted(cell.started)) == list("012")
