"""SQS clients for tests. Requests are signed by botocore, as an independent implementation."""

from __future__ import annotations

import json
from typing import Any

import attrs
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from tests.support.in_process import Client, Reply

HOST = "127.0.0.1:1109"
SDK_ENVIRONMENT = {
    "AWS_ACCESS_KEY_ID": "dev",
    "AWS_SECRET_ACCESS_KEY": "dev",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": "/dev/null",
    "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
    "NO_PROXY": "*",
}
"""Static credentials and no lookups, so that an SDK contacts only the endpoint that it is given."""


def signed_headers(
    operation: str, body: bytes, *, host: str = HOST, key: tuple[str, str] = ("dev", "dev"), region: str = "us-east-1",
    service: str = "sqs", target: str = "/", headers: dict[str, str] | None = None,
) -> dict[str, str]:  # fmt: skip
    own = {"Host": host, "Content-Type": "application/x-amz-json-1.0", "X-Amz-Target": f"AmazonSQS.{operation}"}
    request = AWSRequest("POST", f"http://{host}{target}", own | (headers or {}), body)
    SigV4Auth(Credentials(*key), service, region).add_auth(request)
    return dict(request.headers.items())


def signed_query(
    action: str, fields: dict[str, Any], method: str, path: str, *, host: str = HOST
) -> tuple[str, bytes, dict[str, str]]:
    """Return the target, body and headers of a request in the Query protocol."""
    parameters = {"params" if method == "GET" else "data": {"Action": action, "Version": "2012-11-05", **fields}}
    headers = {"Host": host} | ({} if method == "GET" else {"Content-Type": "application/x-www-form-urlencoded"})
    request = AWSRequest(method, f"http://{host}{path}", headers, **parameters)
    SigV4Auth(Credentials("dev", "dev"), "sqs", "us-east-1").add_auth(request)
    prepared = request.prepare()
    return prepared.url.removeprefix(f"http://{host}"), (prepared.body or "").encode(), dict(request.headers.items())


@attrs.frozen
class Sqs:
    """Calls an in-process node with one access key."""

    client: Client
    key: tuple[str, str] = ("dev", "dev")

    async def post(self, body: bytes, headers: dict[str, str], target: str = "/", method: str = "POST") -> Reply:
        encoded = {name.lower().encode(): value.encode() for name, value in headers.items()}
        return await self.client.holding("").call(method, target, body, headers=encoded)

    async def query(self, action: str, fields: dict[str, Any], method: str = "POST", path: str = "/") -> Reply:
        target, body, headers = signed_query(action, fields, method, path)
        return await self.post(body, headers, target, method)

    async def request(self, operation: str, fields: dict[str, Any], **signing: Any) -> Reply:
        body = json.dumps(fields).encode()
        return await self.post(body, signed_headers(operation, body, key=self.key, **signing))

    async def ok(self, operation: str, queue: str | None = None, **fields: Any) -> Any:
        reply = await self.request(operation, fields if queue is None else {"QueueUrl": queue, **fields})
        assert reply.status == 200, reply
        return reply.json()

    async def error(self, operation: str, queue: str | None = None, **fields: Any) -> str:
        """Make a call that must be rejected, and return the error's name."""
        return error_name(await self.request(operation, fields if queue is None else {"QueueUrl": queue, **fields}))

    async def create(self, name: str, **attributes: object) -> str:
        attributes |= {"FifoQueue": "true"} if name.endswith(".fifo") else {}
        created = await self.ok("CreateQueue", QueueName=name, Attributes={key: str(one) for key, one in attributes.items()})
        return created["QueueUrl"]

    async def send(self, queue: str, body: str, **fields: Any) -> str:
        return (await self.ok("SendMessage", queue, MessageBody=body, **fields))["MessageId"]

    async def receive(self, queue: str, **fields: Any) -> list[dict[str, Any]]:
        return (await self.ok("ReceiveMessage", queue, **{"MaxNumberOfMessages": 10} | fields)).get("Messages", [])

    async def bodies(self, queue: str, **fields: Any) -> list[str]:
        return [message["Body"] for message in await self.receive(queue, **fields)]

    async def attributes(self, queue: str) -> dict[str, str]:
        return (await self.ok("GetQueueAttributes", queue, AttributeNames=["All"]))["Attributes"]

    async def counts(self, queue: str) -> tuple[int, ...]:
        """Return the numbers of visible, in-flight and delayed messages."""
        found = await self.attributes(queue)
        return tuple(int(found[f"ApproximateNumberOfMessages{kind}"]) for kind in ("", "NotVisible", "Delayed"))


def error_name(reply: Reply) -> str:
    assert reply.status >= 400, reply
    return reply.json()["__type"].removeprefix("com.amazonaws.sqs#")


def arn(name: str) -> str:
    return f"arn:aws:sqs:us-east-1:123456789012:{name}"


def redrive_policy(target: str, count: object) -> str:
    return json.dumps({"deadLetterTargetArn": arn(target), "maxReceiveCount": count})
