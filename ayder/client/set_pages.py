"""Decodes the page of a read of several topics.

That is a line of JSON followed by binary frames or, from a node of release 0.14.0, a line that has the records too. msgspec also
decodes their base64, and is several times as fast as ``json`` and ``base64``. Importing it slows the start of a program, so only
such a read imports this module.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import islice
from typing import Any

import msgspec

from ayder.client.records import R, frame_positions, frame_records


class _Message(msgspec.Struct, gc=False):
    topic: str
    partition: int
    offset: int
    timestamp_ms: int
    value: bytes = msgspec.field(name="value_b64")
    key: bytes = msgspec.field(name="key_b64", default=b"")
    headers: dict[str, str] = {}


class SetPage(msgspec.Struct):
    next_cursor: str
    truncated: bool
    topic_ids: dict[str, str]
    bounded: bool = False
    unmatched: list[str] = []
    skipped: list[dict[str, Any]] = []
    deleted: list[dict[str, Any]] = []
    messages: list[_Message] = []
    frames: list[tuple[str, int]] = []
    """Each run of frames, as its topic and their number."""
    body: bytes = b""
    """The whole response, if it has frames."""

    def records(self, factories: Mapping[str, Callable[..., R]]) -> list[R]:
        """Create each record with the factory of its topic, which takes the same arguments as ``Record``."""
        records = [
            factories[each.topic](each.topic, each.partition, each.offset, each.timestamp_ms, each.key, each.value, each.headers)
            for each in self.messages
        ]
        positions = frame_positions(self.body, self.body.find(b"\n") + 1)
        for topic, count in self.frames:
            for at in islice(positions, count):
                records += frame_records(topic, self.body, at, factories[topic])
        return records


_decoder = msgspec.json.Decoder(SetPage)


def decode_page(body: bytes) -> SetPage:
    """Raises ``ValueError`` if the body is no such page."""
    line_end = body.find(b"\n")
    try:
        page = _decoder.decode(body if line_end < 0 else body[:line_end])
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None
    if page.frames:
        page.body = body
    return page
