"""Decodes the request bodies of SQS's JSON protocol."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any, Final

import msgspec

from ayder.http.sqs.errors import SqsError
from ayder.http.sqs.requests import NOT_UNICODE, SEND_BATCH
from ayder.model.work_meter import WorkMeter

_MAX_VALUES: Final = 5000
"""Several times as many as the largest valid batch has. Each takes memory, even if it is in a field that is ignored."""
_NOT_JSON: Final = (msgspec.DecodeError, ValueError, RecursionError)


def parse_request(action: str, body_type: type, body: bytes, meter: WorkMeter) -> Any:
    """Return the body as ``body_type``, or else as plain values that a lenient conversion may accept. Raises ``SqsError``."""
    if _has_too_many_values(body):
        name = "TooManyEntriesInBatchRequest" if action.endswith("Batch") else "InvalidParameterValue"
        raise SqsError(name, f"The request has more than {_MAX_VALUES} values.")
    meter.allocate(2 * len(body))  # the strings, and their encoding in a record
    try:
        with suppress(msgspec.ValidationError):
            return msgspec.json.decode(body or b"{}", type=body_type)
        return _cleaned(msgspec.json.decode(body or b"{}"))
    except _NOT_JSON as error:
        if action == SEND_BATCH:
            # Unlike msgspec, the standard library passes on the characters that SQS forbids, so only their messages fail.
            with suppress(*_NOT_JSON):
                return _cleaned(json.loads(body.decode(errors="surrogateescape"), strict=False))
        raise SqsError("SerializationException", f"The request body is not valid JSON: {error}.") from None


def _has_too_many_values(body: bytes) -> bool:
    if len(body) <= _MAX_VALUES or _separators(body) <= _MAX_VALUES:
        return False
    parts = body.replace(rb"\\", b"").replace(rb"\"", b"").split(b'"', 4 * _MAX_VALUES)  # odd parts are inside strings
    return _separators(b"".join(parts[::2])) > _MAX_VALUES


def _separators(text: bytes) -> int:
    return text.count(b",") + text.count(b"[") + text.count(b"{")


def _cleaned(value: Any) -> Any:
    """Remove the nulls from a JSON value, and replace each string that has a lone surrogate."""
    if isinstance(value, dict):
        return {_cleaned(name): _cleaned(member) for name, member in value.items() if member is not None}
    if isinstance(value, list):
        return [_cleaned(element) for element in value if element is not None]
    if isinstance(value, str):
        try:
            value.encode()
        except UnicodeEncodeError:
            return NOT_UNICODE
    return value
