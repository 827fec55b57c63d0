"""Applies the defaults of a batch request to each of its records.

The *defaults* are the request's ``key`` parameter, and the record headers that it gives as HTTP headers. A batch has one of two
forms:

* In a batch of lines, each line is only a value, so every record gets the defaults (``encode_lines``).
* In a typed batch, each line is a JSON object that may have its own key and headers, which take precedence (``with_defaults``).

For example, with ``?key=a``, the typed lines ``{"value": "x"}`` and ``{"value": "y", "key": "b"}`` get the keys ``a`` and ``b``.

``metadata`` is the parsed query and headers of the request. ``metadata.options.key`` is the default key, and ``metadata.headers``
the default headers, already encoded. Each is ``b""`` if the request has none.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence

from msgspec.structs import replace

from ayder.config.settings import Config
from ayder.http.handlers.produce.ndjson import Lines
from ayder.http.handlers.produce.options import ProduceMetadata
from ayder.http.parsing.records import TypedRecord, checked_headers
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.runs import HEADERS, KEYS, decode_headers, encode_headers, encode_run

_Headers = bytes | tuple[tuple[str, bytes], ...]
"""A record's headers, either already encoded or as (name, value) pairs."""


def require_defaults_fit(config: Config, metadata: ProduceMetadata, count: int) -> None:
    """Raise ``AyderError`` (payload_too_large) if ``count`` copies of the key and headers exceed the limit on a body."""
    # Each record stores its own copy. Without this check, a small body of many short lines could fill the node's memory.
    size = count * (len(metadata.options.key) + len(metadata.headers))
    limit = config.http.max_produce_body_bytes
    if size > limit:
        raise AyderError(
            ErrorCode.PAYLOAD_TOO_LARGE,
            f"the key and headers of {count} records take {size} bytes, but the maximum is {limit}; send fewer records",
            max_bytes=limit,
        )


def encode_lines(topic_id: int, partition: int, lines: Lines, metadata: ProduceMetadata, retry_identity: bytes = b"") -> bytes:
    """Encode ``lines`` as a run, the log's format for consecutive records of one partition (``model/runs.py``).

    Each record gets the request's key and headers. ``retry_identity`` is the digest of the request's body followed by its
    idempotency key, or empty if it has no such key.
    """
    key = metadata.options.key
    headers = metadata.headers
    count = lines.count

    # A run stores its values, its keys and its headers as three byte strings. For each, it has a *column*: an array of 32-bit
    # positions at which the items end. For example, three records with the key b"ab" have the keys b"ababab" and the column
    # [2, 4, 6]. The column of the values, ``lines.ends``, is always present, and ``flags`` says which of the others follow it.
    flags = 0
    columns = lines.ends
    if key:
        flags |= KEYS
        key_ends = range(len(key), len(key) * count + 1, len(key))
        columns += array("I", key_ends).tobytes()
    if headers:
        flags |= HEADERS
        header_ends = range(len(headers), len(headers) * count + 1, len(headers))
        columns += array("I", header_ends).tobytes()

    return encode_run(
        topic_id,
        partition,
        count,
        columns,
        lines.values,
        flags=flags,
        gap=lines.gap,  # the bytes between two values: 1 if they are still separated by newlines, otherwise 0
        keys=key * count,
        headers=headers * count,
        retry_identity=retry_identity,
    )


def with_defaults(config: Config, metadata: ProduceMetadata, records: Sequence[TypedRecord]) -> Sequence[TypedRecord]:
    """Give each record the request's key if it has none, and the request's headers that it lacks. Raises ``AyderError``."""
    default_key = metadata.options.key
    if not (default_key or metadata.headers):
        return records
    require_defaults_fit(config, metadata, len(records))
    default_headers = decode_headers(metadata.headers)

    def with_default_headers(record_headers: _Headers) -> _Headers:
        """Merge a record's headers with the defaults. If a name is in both, the record's value is kept."""
        if not record_headers:
            return metadata.headers
        if not default_headers:
            return record_headers
        if isinstance(record_headers, bytes):
            merged = dict(default_headers) | dict(decode_headers(record_headers))
        else:
            merged = dict(default_headers) | dict(record_headers)
        # Each set of headers was within the limit, but together they may exceed it.
        checked = checked_headers(merged.items(), config.topics.max_headers_per_record)
        return encode_headers(checked)

    completed = []
    for line in records:
        record = line.record
        key = record.key or default_key
        headers = with_default_headers(record.headers)
        completed.append(TypedRecord(replace(record, key=key, headers=headers), line.partition))
    return completed
