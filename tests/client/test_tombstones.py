"""Every way of sending a record can mark it as a tombstone."""

from collections.abc import Callable
from typing import Any

import pytest

from ayder.client import Client, Message


def send(ayder: Client, topic: str, **record: Any) -> None:
    ayder.topic(topic).send(b"", **record)


def send_batch(ayder: Client, topic: str, **record: Any) -> None:
    ayder.topic(topic).send_batch([Message(b"", **record)])


def producer(ayder: Client, topic: str, **record: Any) -> None:
    with ayder.topic(topic).producer() as sender:
        sender.send(b"", **record)


def transaction(ayder: Client, topic: str, **record: Any) -> None:
    with ayder.transaction() as changes:
        changes.send(topic, b"", **record)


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
