"""``Message`` lists a record's options, and every method that sends a record passes each of them on."""

import dataclasses
import enum
import json

import pytest

from ayder.client import Message

EXAMPLES = {
    "key": "other",
    "headers": {"a": "b"},
    "partition": 1,
    "timestamp_ms": 5,
    "delay": 0,
    "priority": 1,
    "tombstone": True,
}
OPTIONS = [field.name for field in dataclasses.fields(Message) if field.name != "value"]


@pytest.mark.parametrize("option", OPTIONS)
def test_every_method_stores_the_same_record(ayder, option):
    options = {"key": "k", option: EXAMPLES[option]}
    topic = ayder.topic(f"option-{option}")
    topic.create(priorities=2)

    topic.send_batch([Message("plain", key="k"), Message("batch", **options)])
    topic.send("single", **options)
    with topic.producer() as producer:
        producer.send("producer", **options)
    with ayder.transaction() as changes:
        changes.send(topic.name, "transaction", **options)

    stored = {
        record.value.decode(): (record.key, record.headers, record.partition, record.timestamp_ms == EXAMPLES["timestamp_ms"])
        for record in topic.read()
    }
    assert stored.pop("plain") != stored["batch"]
    assert stored == dict.fromkeys(("batch", "single", "producer", "transaction"), stored["batch"])


class Text(str):
    __slots__ = ()

    def __str__(self):
        return "not the content"


class Number(int):
    pass


Kind = enum.Enum("Kind", {"NEW": "new"}, type=str)
Level = enum.IntEnum("Level", {"HIGH": 2})


@pytest.mark.parametrize(
    "message",
    [
        Message("".join(map(chr, range(300))) + "\u2028\ufeff\U0001f600", key=b"\xff", headers={'"\n': "\\\x7f"}),
        Message(b"\xff", headers={Text("a"): Text("b"), Kind.NEW: Kind.NEW}, partition=Number(1), priority=Level.HIGH),
        Message(None, key="k", timestamp_ms=1 << 70, delay=1),
    ],
)
def test_a_line_has_the_bytes_of_compact_json(message):
    """A node recognises a retry by them, and a retry may come from another release of the client."""
    assert message.line() == json.dumps(message.fields(), ensure_ascii=False, separators=(",", ":")).encode()
