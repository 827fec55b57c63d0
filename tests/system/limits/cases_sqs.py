"""Cases for the SQS endpoint."""

from __future__ import annotations

from tests.support.sqs import signed_headers
from tests.system.limits.generator import MIB, PRODUCE_BODY, Range, Request, case, compact


def signed(operation, **fields):
    body = compact(fields)
    return body, signed_headers(operation, body, host="localhost")


@case("POST /", body_limit=PRODUCE_BODY, size=Range(MIB, minimum=1), delay_s=Range(900, minimum=0), attributes=Range(10, 0))
def sqs_send(api, size, delay_s, attributes):
    queue = api.ok("POST", "/", *signed("CreateQueue", QueueName=api.name()))["QueueUrl"]
    named = {f"a{number}": {"DataType": "String", "StringValue": "v"} for number in range(attributes)}
    message = {"MessageBody": "\n" * size, "DelaySeconds": delay_s, "MessageAttributes": named}
    attribute_bytes = sum(len(f"{name}Stringv") for name in named)
    return Request("/", *signed("SendMessage", QueueUrl=queue, **message), beyond=size + attribute_bytes > MIB)


@case("POST /123456789012/{queue}", body_limit=PRODUCE_BODY, size=Range(MIB, minimum=1))
def sqs_send_at_queue_url(api, size):
    name = api.name()
    api.ok("POST", "/", *signed("CreateQueue", QueueName=name))
    path, body = f"/123456789012/{name}", compact({"MessageBody": "x" * size})
    return Request(path, body, signed_headers("SendMessage", body, host="localhost", target=path))
