"""The CPU time for one record of the commands that convert values, in the command and its three nodes together."""

from __future__ import annotations

import csv
import io
import json
import random
import resource
import subprocess
import sys
from typing import NamedTuple

from bench.real_clients import Release

_TYPES = {"id": "long", "user": "string", "country": "string", "amount": "double", "quantity": "long"}
_TYPES |= {"at": "string", "status": "string", "note": "string"}
_SCHEMA = {"type": "record", "name": "Order", "fields": [{"name": name, "type": kind} for name, kind in _TYPES.items()]}


class Case(NamedTuple):
    label: str
    words: tuple[str, ...]
    input_format: str
    """``json`` or ``csv``, or empty for a command that reads a topic."""


CASES = (
    Case("`ayder produce --encode`, to Avro", ("produce", "avro", "--encode"), "json"),
    Case("`ayder produce --csv`", ("produce", "output", "--csv"), "csv"),
    Case("`ayder produce --key-field`", ("produce", "output", "--key-field", "user"), "json"),
    Case("`ayder consume --decode`, from Avro", ("consume", "avro", "--decode"), ""),
)


def _input(input_format: str, count: int) -> bytes:
    chance = random.Random(1)
    rows = []
    for number in range(count):
        at = f"2026-01-01T{number // 36_000:02}:{number // 600 % 60:02}:{number // 10 % 60:02}Z"
        customer = f"user{chance.randrange(10_000)}", chance.choice(["DE", "FR", "JP", "US"])
        rows.append((number, *customer, chance.randrange(100, 100_000) / 100, chance.randint(1, 5), at, "paid", "some words"))
    if input_format == "json":
        return "".join(json.dumps(dict(zip(_TYPES, row, strict=True))) + "\n" for row in rows).encode()
    text = io.StringIO()
    csv.writer(text).writerows([_TYPES, *rows])
    return text.getvalue().encode()


def prepare(release: Release, records: int) -> None:
    """Create the topic ``avro`` with this many records, which are copies of a few."""
    leader = release.leader
    leader.call("PUT", "/schemas/order", json.dumps({"type": "avro", "schema": json.dumps(_SCHEMA)}).encode())
    leader.create_topic("avro", 4, schema={"name": "order", "encoding": "binary"})
    encoded = [json.loads(leader.call("POST", "/broker/topics/avro/encode", row)[0]) for row in _input("json", 50).splitlines()]
    batch = [json.dumps({"value_b64": response["value_b64"]}) for response in encoded] * 20
    for _ in range(0, records, len(batch)):
        leader.call("POST", "/broker/topics/avro/produce-ndjson?format=records", "\n".join(batch).encode())


def cost_us(release: Release, case: Case, records: int) -> list[float]:
    """Return the difference between a run with ``records`` and one with two, which leaves out the command's start."""
    return [1e6 * (_cpu_s(release, case, records) - _cpu_s(release, case, 2)) / (records - 2)]


def _cpu_s(release: Release, case: Case, records: int) -> float:
    def used_s() -> float:
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        return commands.ru_utime + commands.ru_stime + sum(node.cpu_s() for node in release.nodes.nodes.values())

    command = [sys.executable, "-m", "ayder", *case.words, "-q", *([] if case.input_format else ["-n", str(records)])]
    data = _input(case.input_format, records) if case.input_format else b""
    environment = release.environment | {"AYDER_URL": release.leader.url, "AYDER_TOKEN": "dev"}
    before_s = used_s()
    output = subprocess.run(command, input=data, stdout=subprocess.PIPE, env=environment, check=True).stdout
    spent_s = used_s() - before_s
    assert case.input_format or output.count(b"\n") == records, "records are missing"
    return spent_s
