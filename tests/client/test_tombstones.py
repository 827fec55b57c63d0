"""Every way of sending a record can mark it as a tombstone."""

from collections.abc import Callable
from typing import Any

import pytest

from ayder.client import Client, Message


def send(ayder: Client, topic: str, value: Any = b"", **record: Any) -> None:
    ayder.topic(topic).send(value, **record)


def send_batch(ayder: Client, topic: str, value: Any = b"", **record: Any) -> None:
    ayder.topic(topic).send_batch([Message(value, **record)])


def producer(ayder: Client, topic: str, value: Any = b"", **record: Any) -> None:
    with ayder.topic(topic).producer() as sender:
        sender.send(value, **record)


def transaction(ayder: Client, topic: str, value: Any = b"", **record: Any) -> None:
    with ayder.transaction() as changes:
        changes.send(topic, value, **record)


@pytest.mark.parametrize("write", [send, send_batch, producer, transaction])
def test_a_tombstone_has_its_header_and_needs_a_key(ayder: Client, write: Callable[..., None]) -> None:
    topic = ayder.topic(write.__name__)
    topic.create(partitions=1)
    headers = {"source": "desk"}

    write(ayder, topic.name, key="ann", tombstone=True)
    write(ayder, topic.name, key="bob", tombstone=True, headers=headers)
    write(ayder, topic.name, key="eve", tombstone=False, headers=headers)
    for no_key in (None, "", b""):
        with pytest.raises(ValueError, match="needs the key"):
            write(ayder, topic.name, key=no_key, tombstone=True)

    assert [(record.key, record.value, record.headers) for record in topic.read()] == [
        (b"ann", b"", {"ayder-tombstone": "1"}),
        (b"bob", b"", {"source": "desk", "ayder-tombstone": "1"}),
        (b"eve", b"", {"source": "desk"}),
    ]


@pytest.mark.parametrize("write", [send, send_batch, producer, transaction])
def test_none_with_a_key_is_a_tombstone(ayder: Client, write: Callable[..., None]) -> None:
    topic = ayder.topic(f"none-{write.__name__}")
    topic.create(partitions=1)
    for value, key in [(None, "ann"), (None, b"\xff"), (None, None), (None, ""), ("null", "ann")]:
        write(ayder, topic.name, value, key=key)

    assert [record.is_tombstone for record in topic.read()] == [True, True, False, False, False]
    assert {record.value for record in topic.read()} == {b"null"}
