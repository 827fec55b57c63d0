"""The changelog's steps take the producers of Avro decimals through the upgrade from 0.14.0, with no refused write."""

import json
import sys
from decimal import Decimal

import pytest

from ayder.client import Client, Invalid
from tests.support.releases import old_code, released_source
from tests.support.server import Server
from tests.system.values.ways import run_cli

pytestmark = pytest.mark.slow

MONEY = {"type": "bytes", "logicalType": "decimal", "precision": 12, "scale": 2}
SCHEMA = {"type": "record", "name": "Charge", "fields": [{"name": "amount", "type": MONEY}]}
PRODUCERS = {"plain-json": "0.49", "avro-json": "1", "prefixed": "\x001"}
"""What the producer of each topic sends for 0.49."""


def amounts(client, topic):
    lines = client.api("GET", f"/broker/topics/{topic}/export").body.splitlines()
    return [json.loads(line, parse_float=Decimal)["amount"] for line in lines]


def produce(client):
    for topic, amount in PRODUCERS.items():
        client.topic(topic).send({"amount": amount})


def test_no_write_is_refused_and_no_amount_changes(tmp_path):
    (tmp_path / "release").mkdir()
    release = released_source("0.14.0", tmp_path / "release")
    old_command = [sys.executable, "-c", old_code(release)]
    with Server(tmp_path, raft__node_id="n1") as server, Client(server.start(command=old_command), token="dev") as client:
        client.api("PUT", "/schemas/charge", {"type": "avro", "schema": SCHEMA})
        for topic in PRODUCERS:
            client.topic(topic).create(1, schema={"name": "charge"})
            client.topic(topic).send({"amount": "1"})
        _, output, _ = run_cli(server, "doctor", "--json")
        findings = map(json.loads, output.splitlines())
        assert [one["text"].split()[1] for one in findings if one["subject"] == "encodings"] == sorted(PRODUCERS)

        for topic in ("plain-json", "avro-json"):
            client.api("DELETE", f"/broker/topics/{topic}/schema")
        produce(client)

    with Server(tmp_path, raft__node_id="n1") as server, Client(server.start(), token="dev") as client:
        produce(client)
        for topic in ("plain-json", "avro-json"):
            client.api("PUT", f"/broker/topics/{topic}/schema", {"name": "charge", "encoding": topic})
        produce(client)

        for topic in PRODUCERS:
            assert amounts(client, topic) == [Decimal("0.49")] * 4, topic
        with pytest.raises(Invalid, match="avro-json"):
            client.topic("prefixed").send({"amount": "1"})


def test_a_node_can_be_rolled_back_after_choosing_avro_json(tmp_path):
    (tmp_path / "release").mkdir()
    old_command = [sys.executable, "-c", old_code(released_source("0.14.0", tmp_path / "release"))]
    settings = {"raft__node_id": "n1", "cluster__raise_feature_level": "manual"}
    with Server(tmp_path, **settings) as server, Client(server.start(), token="dev") as client:
        client.api("PUT", "/schemas/charge", {"type": "avro", "schema": SCHEMA})
        client.topic("charges").create(1, schema={"name": "charge", "encoding": "avro-json"})
        client.topic("charges").send({"amount": "1"})

    with Server(tmp_path, **settings) as server, Client(server.start(command=old_command), token="dev") as client:
        client.topic("charges").send({"amount": "1"})
        assert amounts(client, "charges") == [Decimal("0.49")] * 2
