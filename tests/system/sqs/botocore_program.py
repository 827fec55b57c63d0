"""Uses most SQS operations through whichever botocore is installed, and prints the protocol that it speaks."""

import json
import os
import time

import botocore.session

sqs = botocore.session.get_session().create_client("sqs", endpoint_url=os.environ["AWS_ENDPOINT_URL"])
BODY = '<a b="c">&amp; é😀\r\n'
ATTRIBUTES = {"Raw": {"DataType": "Binary", "BinaryValue": b"\xff"}, "Text": {"DataType": "String", "StringValue": BODY}}

dead = sqs.create_queue(QueueName="dead", tags={"team": "<a>"})["QueueUrl"]
assert sqs.list_queue_tags(QueueUrl=dead)["Tags"] == {"team": "<a>"}
sqs.untag_queue(QueueUrl=dead, TagKeys=["team"])
arn = sqs.get_queue_attributes(QueueUrl=dead, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
policy = json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 1})
url = sqs.create_queue(QueueName="jobs", Attributes={"RedrivePolicy": policy})["QueueUrl"]
assert sqs.list_queues()["QueueUrls"] == [dead, url]
assert sqs.list_dead_letter_source_queues(QueueUrl=dead)["queueUrls"] == [url]

entries = [{"Id": "good", "MessageBody": BODY, "MessageAttributes": ATTRIBUTES}, {"Id": "bad", "MessageBody": "\0"}]
sent = sqs.send_message_batch(QueueUrl=url, Entries=entries)
assert [(entry["Id"], entry["SenderFault"]) for entry in sent["Failed"]] == [("bad", True)]
(message,) = sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20, MessageAttributeNames=["All"])["Messages"]
assert (message["Body"], message["MessageAttributes"]) == (BODY, ATTRIBUTES)
sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=0)
time.sleep(0.01)
assert "Messages" not in sqs.receive_message(QueueUrl=url)

sqs.start_message_move_task(SourceArn=arn)
(message,) = sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"]
assert sqs.list_message_move_tasks(SourceArn=arn)["Results"][0]["ApproximateNumberOfMessagesToMove"] == 1
deleted = sqs.delete_message_batch(QueueUrl=url, Entries=[{"Id": "a", "ReceiptHandle": message["ReceiptHandle"]}])
assert deleted["Successful"] == [{"Id": "a"}]

sqs.delete_queue(QueueUrl=url)
try:
    sqs.get_queue_url(QueueName="jobs")
except sqs.exceptions.QueueDoesNotExist:
    print("protocol:", sqs.meta.service_model.protocol)
