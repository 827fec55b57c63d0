"""The kinds of Avro fields are found through references, aliases, unions of records and maps."""

import json

from ayder.formats.csv_rows import csv_objects
from ayder.schemas.csv_kinds import avro_kinds

MONEY = {"type": "fixed", "name": "Money", "size": 8, "logicalType": "decimal", "precision": 9, "scale": 2}


def record(name, **types):
    return {"type": "record", "name": name, "fields": [{"name": field, "type": kind} for field, kind in types.items()]}


def test_references_aliases_and_unions():
    first = record("A", net=MONEY, tip=["null", "Money"], either=["string", "Money"], due="int")
    first["fields"][0]["aliases"] = ["amount"]
    second = record("B", due={"type": "int", "logicalType": "date"})
    numbers = dict.fromkeys(("net", "amount", "tip"), "number")
    assert avro_kinds(json.dumps([first, second])) == {**numbers, "either": "text or other", "due": "date"}


def test_every_column_of_a_map_has_the_type_of_its_values():
    kinds = avro_kinds(json.dumps({"type": "map", "values": MONEY}))
    assert list(csv_objects(b"a;b\n1.250;+3\n", 9, "comma", kinds=kinds)) == [b'{"a":1250,"b":3}']
