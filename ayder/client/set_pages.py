"""Decodes the JSON page of a read of several topics.

msgspec also decodes the base64, and is several times as fast as ``json`` and ``base64``. Importing it slows the start
of a program, so only such a read imports this module.
"""

from __future__ import annotations

from typing import Any

import msgspec


class PageMessage(msgspec.Struct, gc=False):
    topic: str
    partition: int
    offset: int
    timestamp_ms: int
    value: bytes = msgspec.field(name="value_b64")
    key: bytes = msgspec.field(name="key_b64", default=b"")
    headers: dict[str, str] = {}


class SetPage(msgspec.Struct):
    messages: list[PageMessage]
    next_cursor: str
    truncated: bool
    topic_ids: dict[str, str]
    bounded: bool = False
    unmatched: list[str] = []
    skipped: list[dict[str, Any]] = []
    deleted: list[dict[str, Any]] = []


_decoder = msgspec.json.Decoder(SetPage)


def decode_page(body: bytes) -> SetPage:
    """Raises ``ValueError`` if the body is no such page."""
    try:
        return _decoder.decode(body)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None
