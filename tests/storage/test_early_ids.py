"""Identifiers that release 0.3.0 derived in another way, and that clients may still hold.

That release wrote ``early_ids/data`` at feature level 2, with one SQS message and one batch that has an idempotency key and a
trace header. It must never be written again.
"""

import json
import shutil
from pathlib import Path

import pytest

from tests.support.lives import node_on_disk
from tests.support.sqs import Sqs

FIXTURE = Path(__file__).parent / "early_ids"
EXPECTED = json.loads((FIXTURE / "expected.json").read_text())
RECORDS = {b"content-type": b"application/vnd.ayder.records+ndjson"}


@pytest.fixture
def data(tmp_path):
    return shutil.copytree(FIXTURE / "data", tmp_path / "data")


async def test_an_sqs_message_keeps_its_id_and_new_ones_depend_on_the_time(data):
    async with node_on_disk(data, storage__pause_expiry=True) as client:
        sqs = Sqs(client)
        new = await sqs.send("q", "new")
        assert [message["MessageId"] for message in await sqs.receive("q")] == [EXPECTED["message id"], new]
        assert new[:18] != EXPECTED["message id"][:18]


async def test_a_key_with_the_digest_of_the_whole_body_still_prevents_a_duplicate(data):
    target = "/broker/topics/t/produce-ndjson?idempotency_key=traced"
    body = EXPECTED["traced batch"].encode()
    async with node_on_disk(data, storage__pause_expiry=True) as client:
        retry = await client.call("POST", target, body, headers=RECORDS, ok=422)
        assert retry.json()["error"] == "idempotency_key_reused"
