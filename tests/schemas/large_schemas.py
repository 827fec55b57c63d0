"""Schemas and values of a given depth or size."""

from __future__ import annotations

import json


def compact(schema):
    return json.dumps(schema, separators=(",", ":"))


def record(name, *types):
    return {"type": "record", "name": name, "fields": [{"name": f"f{at}", "type": one} for at, one in enumerate(types)]}


def avro_nested(levels):
    """Records defined one within another."""
    schema = "int"
    for at in range(levels):
        schema = record(f"R{at}", schema)
    return compact(schema)


def avro_chain(levels):
    """A record whose fields each refer to the type of the field before."""
    return compact(record("Top", *[record(f"R{at}", f"R{at - 1}" if at else "int") for at in range(levels - 1)]))


def avro_wide(parts):
    """An enum, which is one part, and its symbols."""
    return compact({"type": "enum", "name": "E", "symbols": [f"s{at}" for at in range(parts - 1)]})


def proto_nested(levels):
    return 'syntax="proto3";' + "".join(f"message M{at}{{" for at in range(levels)) + "}" * levels


def proto_chain(levels):
    """Messages ``M0``, ``M1``, …, each with a field ``n`` of the next one's type."""
    messages = [f"message M{at}{{{f'M{at + 1}' if at + 1 < levels else 'int32'} n=1;}}" for at in range(levels)]
    return 'syntax="proto3";' + "".join(messages)


def proto_wide(parts):
    """A message, which is one part, and its fields."""
    return 'syntax="proto3";message M{' + "".join(f"int32 f_{at}={at};" for at in range(1, parts)) + "}"


def varint(number):
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)


def nested_message(levels):
    """A binary value of ``proto_chain`` with so many messages within the outermost one."""
    value = b""
    for _ in range(levels):
        value = b"\n" + varint(len(value)) + value
    return value
