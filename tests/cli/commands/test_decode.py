"""``ayder consume --decode``."""

from __future__ import annotations

import json

from ayder.client import Client


def test_values_are_decoded_and_failures_are_reported(cli, node, tmp_path):
    schema = {"type": "record", "name": "Fare", "fields": [{"name": "cents", "type": "long"}]}
    with Client(node, token="dev") as client:
        client.topic("fares").create(1)
        client.topic("fares").send(b"\xff" * ((1 << 20) + 1))
        client.api("PUT", "/schemas/fare", {"type": "avro", "schema": json.dumps(schema)})
        client.api("PUT", "/broker/topics/fares/schema", {"name": "fare", "encoding": "binary"})
        client.topic("fares").send_batch([b"0"] * 1001)
    said = cli("consume", "fares", "--decode", "--from", "1")
    assert (said.code, said.documents) == (0, [{"cents": 24}] * 1001)
    assert cli("consume", "fares", "--decode", "--from", "-1", "--format", "%o %v").out == b'1001 {"cents":24}'
    said = cli("consume", "fares", "--decode", "-n", "2")
    assert said.code == 1 and "offset 0 of partition 0" in said.err
    assert [list(document) for document in said.documents] == [["_error", "_value_b64"], ["cents"]]
    (tmp_path / "v2.avsc").write_text(json.dumps({**schema, "fields": [{"name": "tip", "type": "long", "default": 0}]}))
    assert "another meaning" in cli("schema", "put", "fare", str(tmp_path / "v2.avsc")).err
    assert cli("consume", "fares", "--decode", "--from", "-1").documents == [{"tip": 0}], "the fare did not become a tip"
