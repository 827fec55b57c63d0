"""Reads a value of a topic with a schema as an application's type, with the result that its export would have.

A node sends the schema's *value type* with each page of records. Most values are in their usual spelling, which ``usual.py``
recognises, and are read like any JSON. The others are first converted by ``exported.py``.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import lru_cache
from typing import Any

import msgspec

from ayder.client.typed.exported import MISMATCH, Exporter, Unreadable
from ayder.client.typed.instances import convert
from ayder.client.typed.long_numbers import exact_float
from ayder.client.typed.usual import usual_check
from ayder.client.typed.values import decoder_for


class _WithBranches(str):
    """The value type of one decoded record, with the branches of its unions, which its JSON does not show."""

    branches: Any


def reader_for(value_type: str, into: Any) -> Callable[..., Any]:
    """Return a function that reads a stored value as ``into``, or raises ``ValueError``. It may also get the value's branches."""
    described = json.loads(value_type, parse_float=exact_float)
    if described["spelling"] == "unavailable":
        raise ValueError("the node could not read this topic's schema, because its KV store is damaged; read the record again")
    exporter = Exporter(described["named"], described["spelling"])
    decode = decoder_for(into)

    def read_exported(value: bytes, branches: Any = None) -> Any:
        try:
            parsed = json.loads(value, parse_float=exact_float)
            exported = exporter.export(_with_names(parsed, branches), described["root"], into)
        except Unreadable as error:
            raise error.args[0] from None
        except MISMATCH:  # an export does not convert it either, as it is older than the schema or than an incompatible version
            pass
        else:
            return convert(exported, into)
        return decode(value)

    try:
        check = usual_check(exporter, described["root"], into)
    except (Unreadable, RecursionError):  # the class rejects a default, or the schema has a very long chain of messages
        return read_exported

    def read(value: bytes, branches: Any = None) -> Any:
        try:
            if check is not None:
                check(value)
            return decode(value)
        except (ValueError, msgspec.DecodeError):
            pass
        return read_exported(value, branches)

    return read


def _with_names(value: Any, branches: Any) -> Any:
    """Make each union in a decoded value name its branch. ``branches`` has the form that an export gives it."""
    if isinstance(branches, str):
        return {branches: value}
    if isinstance(branches, list):
        return {branches[0]: _with_names(value, branches[1])}
    for step, inner in (branches or {}).items():
        key = int(step) if isinstance(value, list) else step
        value[key] = _with_names(value[key], inner)
    return value


def as_decoded(value_type: str, branches: Any) -> str:
    """Return the value type of a record once a node has decoded it."""
    if branches is None:
        return _in_decoded_spelling(value_type)
    decoded = _WithBranches(_in_decoded_spelling(value_type))
    decoded.branches = branches
    return decoded


@lru_cache(maxsize=256)
def _in_decoded_spelling(value_type: str) -> str:
    described = msgspec.json.decode(value_type, type=dict[str, msgspec.Raw])
    is_avro = msgspec.json.decode(described["spelling"]) in ("plain-json", "avro-json", "decoded")
    return msgspec.json.encode({**described, "spelling": "decoded"}).decode() if is_avro else str(value_type)
