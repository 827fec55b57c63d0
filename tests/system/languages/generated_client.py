"""Exercises a client from openapi-python-client against the follower in ``AYDER_URL``. Runs in the generator's environment."""

import base64
import importlib
import os
import pkgutil
import tarfile
import uuid
from io import BytesIO

from ayder_client import AuthenticatedClient, api, models
from ayder_client.api.admin import backup, metrics, ready
from ayder_client.api.consume import commit, export, topic_records
from ayder_client.api.kv import get, put
from ayder_client.api.produce import produce, produce_ndjson
from ayder_client.api.queues import ack, receive
from ayder_client.api.schemas import encode, register_schema
from ayder_client.api.streams import query
from ayder_client.api.topics import create_topic, set_schema
from ayder_client.api.transactions import transaction
from ayder_client.types import File

url, topic, value = os.environ["AYDER_URL"], uuid.uuid4().hex, bytes(range(256))
redirect = produce.sync(
    topic, client=AuthenticatedClient(url, "dev"), body=File(BytesIO(value)), forward=models.ProduceForward("0")
)
assert redirect.error == "redirect_to_leader" and redirect.redirect.location.startswith(redirect.leader_url)

client = AuthenticatedClient(url, "dev", raise_on_unexpected_status=True)
assert create_topic.sync(client=client, body=models.CreateTopicBody(topic, partitions=1)).created
assert produce.sync(topic, client=client, body=File(BytesIO(value))).offset == 0
batch = File(BytesIO(b'{"json":{"n":1},"headers":{"a":"b"}}\n{"json":{"n":2}}'))
assert produce_ndjson.sync(topic, client=client, body=batch, format_="records").count == 2
page = topic_records.sync(topic, client=client)
assert base64.b64decode(page.messages[0].value_b64) == value and page.messages[1].headers["a"] == "b"
assert commit.sync(client=client, body=models.CommitBody(topic, "readers", cursor=page.next_cursor)).ok
assert export.sync(topic, client=client, partition=0, offset=1).payload.read() == b'{"n":1}\n{"n":2}\n'
request = models.QueryRequest(models.Source(topic, partition=0), transform=models.Transform(emit_rows=5))
assert [row["n"] for row in query.sync(client=client, body=request).rows] == [1, 2]

receipts = [job.receipt for job in receive.sync(topic, "workers", client=client).messages]
body = models.TransactionBody([models.OperationBody(ack=models.AckOperation(receipts, topic, "workers"))])
assert transaction.sync(client=client, body=body).results[0].acked == 3
assert transaction.sync(client=client, body=body).refused == 3
assert ack.sync(topic, "workers", client=client, body=models.AckBody(receipts)).refused[0].reason == "finished"

version = put.sync(topic, "a/b c", client=client, body=File(BytesIO(value))).cas
assert put.sync(topic, "a/b c", client=client, cas=0).current == version
assert base64.b64decode(get.sync(topic, "a/b c", client=client).value) == value

assert register_schema.sync(topic, client=client, body=models.SchemaBody(models.SchemaBodyType.AVRO, '"string"')).created
assert set_schema.sync(topic, client=client, body=models.TopicSchemaBody(topic)).changed
assert base64.b64decode(encode.sync(topic, client=client, body="tea").value_b64) == b'"tea"'

assert ready.sync(client=client).role == "follower"
assert "# TYPE" in metrics.sync(client=client)
with tarfile.open(fileobj=backup.sync(client=client).payload) as archive:
    assert archive.getnames()

for module in pkgutil.walk_packages(api.__path__, "ayder_client.api."):
    if not module.ispkg:
        print(importlib.import_module(module.name).__name__.rpartition(".")[2])
