"""Identifies the CloudEvents that a hook with the scheme ``url`` receives.

In *structured* mode, an event's attributes and data are fields of the body. In *binary* mode, its attributes are ``ce-*`` headers
and the body is its data. See https://github.com/cloudevents/spec/blob/v1.0.2/cloudevents/bindings/http-protocol-binding.md.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Final

import msgspec

_DIGEST_BYTES: Final = 16


class _Structured(msgspec.Struct):
    source: str = ""
    id: str = ""
    type: msgspec.Raw = msgspec.Raw()
    data: msgspec.Raw = msgspec.Raw()
    data_base64: msgspec.Raw = msgspec.Raw()


def identity_of(headers: Mapping[bytes, bytes], body: bytes) -> bytes:
    """Return the delivery id of a request's event, if it is a CloudEvent. The names of the ``headers`` are in lower case."""
    if headers.get(b"content-type", b"").lower().startswith(b"application/cloudevents+json"):
        try:
            event = msgspec.json.decode(body, type=_Structured)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            return b""
        source = event.source.encode()
        event_id = event.id.encode()
        event_type = bytes(event.type).strip(b'"')
        data = bytes(event.data) + bytes(event.data_base64)
    else:
        source = headers.get(b"ce-source", b"")
        event_id = headers.get(b"ce-id", b"")
        event_type = headers.get(b"ce-type", b"")
        data = body
    if not (source and event_id):
        return b""

    # A CloudEvent is identified by its source and id together. The length keeps different pairs from giving the same bytes.
    delivery_id = b"%d:%b%b" % (len(source), source, event_id)
    # Debezium's id is a position in the database's log, which all the rows of a snapshot or a COPY share. The whole body is
    # compared, because an attribute may be all that differs, such as the table's name.
    is_from_debezium = event_type.startswith(b"io.debezium.") or source.startswith(b"/debezium/")
    return delivery_id + _digest(
        body if is_from_debezium else data
    )  # other senders reuse ids too, but may add attributes on a retry


def _digest(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=_DIGEST_BYTES).digest()
