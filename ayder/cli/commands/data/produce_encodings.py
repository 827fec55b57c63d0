"""Refuses to copy values that the new topic would accept, but read with another meaning. That can happen in two ways:

* Plain JSON and Avro's JSON both accept text such as ``"1250"`` for bytes or a decimal, with different meanings.
* A binary value without framing does not name its schema or version, and may also fit another.

The output of ``ayder consume -o json`` does not name its topic, so a possible *source* is any topic with such a setting that has
the first copied record at its position. The node decodes each batch for such a topic and the new one before it is sent.

Such a topic may be only an earlier copy that was itself misread. So finding no difference proves nothing, and
``produce_copy.py`` still warns about binary values.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from operator import attrgetter
from typing import Any, NamedTuple

from ayder.cli.commands.data.produce_copy import is_unframed_binary
from ayder.cli.exit_codes import REFUSED, CommandExit
from ayder.cli.parsing.record_input import CONSUMED, Batch
from ayder.cli.remote.listing import paginate
from ayder.cli.remote.session import Node
from ayder.cli.requests import path_of
from ayder.client import AyderError, Forbidden, Record, Refused
from ayder.client.value_batches import MAX_VALUE_BYTES, value_batches


class _Source(NamedTuple):
    topic: str
    has_other_schema: bool


class EncodingCheck:
    def __init__(self, node: Node, topic: str) -> None:
        self._node = node
        self._topic = topic
        self._has_searched = False
        self._sources: list[_Source] = []

    def checked(self, batch: Batch) -> Batch:
        """Return the batch, or raise ``CommandExit`` if the topic would read one of its values differently."""
        if not self._has_searched and (first := next(_records(batch), None)) is not None:
            self._has_searched = True
            with suppress(Refused):  # the topic is new, or the token may not describe it
                self._sources = list(self._find_sources(first))
        for source in self._sources.copy():
            try:
                changed = next(self._changed_records(source, batch), None)
            except Forbidden:  # the token may produce to the new topic, but not read it
                self._sources.clear()
                break
            if changed is None:
                continue
            if self._has(source.topic, changed):
                raise CommandExit(
                    REFUSED,
                    f"record {changed.partition}:{changed.offset} of {source.topic} would change its meaning in {self._topic}, "
                    "so its batch was not sent; give that topic the record's schema, version and encoding, or copy with a SQL "
                    "pipeline",
                )
            self._sources.remove(source)  # it is only an earlier copy of the first records
        return batch

    def _find_sources(self, record: Record) -> Iterator[_Source]:
        own = self._node.get("broker", "topics", self._topic).get("schema")
        if own is None or (own["encoding"] == "binary" and (own["framing"] != "none" or self._is_only_version())):
            return
        for topic in paginate(self._node, "/broker/topics", "topics"):
            setting = topic.get("schema")
            if setting and _may_be_misread(setting, own) and self._has(topic["topic"], record):
                yield _Source(topic["topic"], has_other_schema=setting["name"] != own["name"])

    def _is_only_version(self) -> bool:
        """Return whether the registry has nothing else that a source could read a value with."""
        try:
            schemas = self._node.get("schemas")["schemas"]
        except AyderError:  # the token may not list them
            return False
        return [schema["versions"] for schema in schemas] == [1]

    def _has(self, topic: str, record: Record) -> bool:
        identity = attrgetter("offset", "timestamp_ms", "value")
        try:
            stored = list(self._node.client.topic(topic).read(record.offset, partition=record.partition, limit=1))
        except Refused:
            return False
        return list(map(identity, stored)) == [identity(record)]

    def _changed_records(self, source: _Source, batch: Batch) -> Iterator[Record]:
        for records in value_batches(_records(batch), attrgetter("value")):
            originals = self._decode(source.topic, records, positions=[(record.partition, record.offset) for record in records])
            for record, original, copy in zip(records, originals, self._decode(self._topic, records), strict=True):
                if original is None or copy is None or original == copy:  # the write rejects an invalid value
                    continue
                if _differs(_parsed(original), _parsed(copy), compares_names=source.has_other_schema):
                    yield record

    def _decode(self, topic: str, records: list[Record], **fields: object) -> list[str | None]:
        """Return the JSON text of each value, or ``None`` if it cannot be decoded."""
        body = {"values_b64": [b64encode(record.value).decode() for record in records], **fields}
        response = self._node.client.api("POST", path_of("broker", "topics", topic, "decode"), body, repeatable=True).json()
        return [value.get("json") for value in response["values"]]


def _may_be_misread(source: Mapping[str, Any], own: Mapping[str, Any]) -> bool:
    """Return whether a value that fits the setting ``source`` may have another meaning under the setting ``own``."""
    if is_unframed_binary(own):
        return is_unframed_binary(source)
    others = ("json", "avro-json") if own["encoding"] == "plain-json" else ("plain-json",)
    return source["name"] == own["name"] and source["encoding"] in others


def _records(batch: Batch) -> Iterator[Record]:
    """Yield the consumed records whose values can be decoded. The node reports invalid lines."""
    for line in filter(CONSUMED.match, batch.lines):
        try:
            fields = json.loads(line)
            value = fields["value"].encode() if "value" in fields else b64decode(fields["value_b64"])
            record = Record("", fields["partition"], fields["offset"], fields["timestamp_ms"], b"", value)
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
            continue
        if 0 < len(value) <= MAX_VALUE_BYTES:
            yield record


def _parsed(text: str) -> Any:
    return json.loads(text, parse_float=Decimal)


def _differs(first: Any, second: Any, *, compares_names: bool) -> bool:
    """Compare the shared fields of two decoded values. With ``compares_names``, they also differ if each has a field of its own.

    Between versions of one schema that proves nothing, because the source shows an old record with its current version's fields.
    """
    if isinstance(first, dict) and isinstance(second, dict):
        if compares_names and first.keys() - second.keys() and second.keys() - first.keys():
            return True
        return any(_differs(first[name], second[name], compares_names=compares_names) for name in first.keys() & second.keys())
    if isinstance(first, list) and isinstance(second, list) and len(first) == len(second):
        return any(_differs(*pair, compares_names=compares_names) for pair in zip(first, second, strict=True))
    return bool(first != second)
