"""The JSON form of a record, and the limits on its key and headers that hold in every topic."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from ayder.broker.queues.dispatch_state.delays import accepted_headers
from ayder.broker.writing.priorities import requested_partition
from ayder.model.copied_headers import PIPELINE_HEADERS
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import NO_PARTITION, Record
from ayder.model.redriven import FROM_PRODUCER
from ayder.model.runs import encode_headers

_MAX_HEADER_NAME_BYTES = 255
_MAX_HEADER_VALUE_BYTES = 0xFFFF
_SAFE_HEADER_NAME_CHARACTERS = _MAX_HEADER_NAME_BYTES // 4
"""A name of this length always fits, because a character takes at most four bytes."""


class JsonKeyValue(msgspec.Struct, forbid_unknown_fields=True):
    """A value and an optional key in JSON form. Exactly one value field is required, and at most one key field is allowed."""

    value: str | None = None
    value_b64: bytes | None = None
    json: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET
    key: str | None = None
    key_b64: bytes | None = None

    def value_bytes(self) -> bytes:
        """Return the value. Raise ``AyderError`` unless exactly one is given, or ``UnicodeError`` if ``json`` is not UTF-8."""
        json = None if isinstance(self.json, msgspec.UnsetType) else bytes(self.json)
        absent_fields = [self.value, self.value_b64, json].count(None)
        if absent_fields != 2:
            raise AyderError(ErrorCode.INVALID_REQUEST, "exactly one of value, value_b64 and json is required")
        if json is not None:
            json.decode()  # msgspec does not validate UTF-8 inside ``Raw``
            return json
        if self.value is not None:
            return self.value.encode()
        return self.value_b64 or b""

    def key_bytes(self) -> bytes:
        """Return the key, which is empty if none is given. Raise ``AyderError`` if both key fields are given."""
        if self.key is not None and self.key_b64 is not None:
            raise AyderError(ErrorCode.INVALID_REQUEST, "key cannot be combined with key_b64")
        if self.key is not None:
            return self.key.encode()
        return self.key_b64 or b""


class JsonRecord(JsonKeyValue):
    """A record in JSON form."""

    headers: dict[str, str] = {}
    partition: int | None = None
    priority: int | None = None
    timestamp_ms: int | None = None


class TypedRecord(msgspec.Struct, frozen=True, gc=False):
    """A valid record, such as one line of ``application/vnd.ayder.records+ndjson``.

    The garbage collector tracks neither this nor ``Record``, because visiting those of a large batch would block the event loop.
    """

    record: Record
    partition: int | None
    """The requested partition, which is a ``Priority`` if the line has ``priority``."""


def typed_record(line: JsonRecord, max_key_bytes: int, max_headers: int) -> TypedRecord:
    """Validate a decoded line and convert it to a record. Raise ``AyderError`` or ``UnicodeError`` if it is invalid."""
    value = line.value_bytes()
    key = line.key_bytes()
    if len(key) > max_key_bytes:
        raise AyderError(ErrorCode.INVALID_REQUEST, f"the key is {len(key)} bytes long; the maximum is {max_key_bytes}")
    if line.timestamp_ms is not None and not 0 <= line.timestamp_ms < 1 << 53:
        raise AyderError(ErrorCode.INVALID_REQUEST, "timestamp_ms must be milliseconds since 1970, below 2^53")
    headers = _encoded_headers(line.headers, max_headers) if line.headers else ()
    partition = None if line.partition == NO_PARTITION else line.partition
    if line.priority is not None:
        partition = requested_partition(partition, line.priority)
    return TypedRecord(Record(value, key, headers, line.timestamp_ms), partition)


def _encoded_headers(headers: dict[str, str], max_headers: int) -> bytes:
    """Encode a record's headers for storage. Raise ``AyderError`` if there are too many, or one has an invalid length."""
    values = [text.encode() for text in headers.values()]
    # ``checked_headers`` is slow, so call it only if a limit may be exceeded.
    may_exceed_limit = (
        len(values) > max_headers
        or "" in headers
        or len(max(values, key=len)) > _MAX_HEADER_VALUE_BYTES
        or len(max(headers, key=len)) > _SAFE_HEADER_NAME_CHARACTERS
    )
    if may_exceed_limit:
        return encode_headers(checked_headers(zip(headers, values, strict=True), max_headers))
    encoded = encode_headers(zip(headers, values, strict=True))
    if b"ayder-" in encoded.lower():  # these headers may have to be rewritten or removed
        return encode_headers(accepted_headers(zip(headers, values, strict=True)))
    return encoded


def checked_headers(headers: Iterable[tuple[str, bytes]], max_headers: int) -> tuple[tuple[str, bytes], ...]:
    """Return the headers to store. Raise ``AyderError`` if there are too many, or a name, value or delay is invalid."""
    checked = tuple(accepted_headers(headers))
    if len(checked) > max_headers:
        # The headers that the node or a pipeline adds do not count, so that every record can be copied.
        count = len(checked) - len({name for name, _ in checked} & {FROM_PRODUCER, *PIPELINE_HEADERS})
        if count > max_headers:
            raise AyderError(ErrorCode.INVALID_REQUEST, f"the record has {count} headers; the maximum is {max_headers}")
    for name, value in checked:
        if not 1 <= len(name.encode()) <= _MAX_HEADER_NAME_BYTES or len(value) > _MAX_HEADER_VALUE_BYTES:
            raise AyderError(
                ErrorCode.INVALID_REQUEST,
                f"header {name[:32]!r}: the name must be 1 to 255 bytes long, and the value at most 65535 bytes",
            )
    return checked
