"""Identifies the CloudEvents that a hook with the scheme ``url`` receives.

In *structured* mode, an event's attributes and data are fields of the body. In *binary* mode, its attributes are ``ce-*`` headers
and the body is its data. See https://github.com/cloudevents/spec/blob/v1.0.2/cloudevents/bindings/http-protocol-binding.md.

The standard identifies an event by its ``source`` and ``id``, but some senders reuse an id. Dropping such an event would lose it
with a 200, so a duplicate must also have the same ``type``, ``subject`` and data. Other attributes may change on a retry.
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
    subject: msgspec.Raw = msgspec.Raw()
    data: msgspec.Raw = msgspec.Raw()
    data_base64: msgspec.Raw = msgspec.Raw()


def delivery_id_of(headers: Mapping[bytes, bytes], body: bytes) -> bytes:
    """Return the delivery id of a request's event, or ``b""`` if it is no CloudEvent. Header names are in lower case."""
    if headers.get(b"content-type", b"").lower().startswith(b"application/cloudevents+json"):
        try:
            event = msgspec.json.decode(body, type=_Structured)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            return b""
        source = event.source.encode()
        event_id = event.id.encode()
        event_type = bytes(event.type).strip(b'"')
        subject = bytes(event.subject).strip(b'"')
        data = bytes(event.data) + bytes(event.data_base64)
    else:
        source = headers.get(b"ce-source", b"")
        event_id = headers.get(b"ce-id", b"")
        event_type = headers.get(b"ce-type", b"")
        subject = headers.get(b"ce-subject", b"")
        data = body
    if not (source and event_id):
        return b""

    # The length keeps different pairs from giving the same bytes.
    source_and_id = b"%d:%b%b" % (len(source), source, event_id)
    # Debezium's id is a position in the database's log, which all the rows of a snapshot or a COPY share. Its whole body is
    # compared, because an extension attribute may be all that differs, such as the table's name.
    if event_type.startswith(b"io.debezium.") or source.startswith(b"/debezium/"):
        return source_and_id + _digest(body)
    return source_and_id + _digest(event_type) + _digest(subject) + _digest(data)


def _digest(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=_DIGEST_BYTES).digest()
