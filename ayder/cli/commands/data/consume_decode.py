"""``ayder consume --decode``: the node converts the values to JSON by their topic's schema."""

from __future__ import annotations

import time
from collections.abc import Sequence
from operator import attrgetter

import msgspec

from ayder.cli.output.progress import say
from ayder.cli.requests import path_of
from ayder.client import Client, OutcomeUnknown, Record, Unavailable
from ayder.client.requests.retry_policy import RETRY_INTERVAL_S
from ayder.client.value_batches import MAX_VALUE_BYTES, value_batches


class _Outcome(msgspec.Struct, gc=False):
    json: str | None = None
    error: str = ""


class _Response(msgspec.Struct):
    values: list[_Outcome]


_decode_response = msgspec.json.Decoder(_Response).decode


class RecordDecoder:
    """Decodes pages of records. As in an export, an undecodable value becomes an object with the field ``_error``."""

    def __init__(self, client: Client, topic: str, *, outlasts_outages: bool) -> None:
        self._client = client
        self._outlasts_outages = outlasts_outages
        self._path = path_of("broker", "topics", topic, "decode")
        self.failures = 0

    def decode(self, records: Sequence[Record]) -> list[Record]:
        outcomes = [outcome for batch in value_batches(records, attrgetter("value")) for outcome in self._outcomes(batch)]
        decoded = []
        for record, outcome in zip(records, outcomes, strict=True):
            value = self._failure(record, outcome.error) if outcome.json is None else outcome.json.encode()
            # `dataclasses.replace` would take three times as long.
            decoded.append(
                Record(record.topic, record.partition, record.offset, record.timestamp_ms, record.key, value, record.headers)
            )
        return decoded

    def _outcomes(self, records: list[Record]) -> list[_Outcome]:
        values = [record.value for record in records]
        if len(values[0]) > MAX_VALUE_BYTES:
            return [_Outcome(error=f"the value has {len(values[0])} bytes, but at most {MAX_VALUE_BYTES} can be decoded")]
        positions = [(record.partition, record.offset) for record in records]  # they select the version of the schema
        body = msgspec.json.encode({"values_b64": values, "positions": positions})
        while True:
            try:
                return _decode_response(self._client.api("POST", self._path, body, repeatable=True).body).values
            except (Unavailable, OutcomeUnknown) as error:
                if not self._outlasts_outages:  # Decoding changes nothing, so report an unknown outcome as a plain failure.
                    raise Unavailable(f"cannot decode the records: {error.message}") from error
                say(f"{error.message} (retrying until a node is available)")
                time.sleep(RETRY_INTERVAL_S)

    def _failure(self, record: Record, error: str) -> bytes:
        """Return what is printed for a value that the node could not decode."""
        if record.is_tombstone and record.value in (b"", b"null"):
            return record.value
        if not self.failures:
            say(f"cannot decode offset {record.offset} of partition {record.partition}: {error}")
        self.failures += 1
        return msgspec.json.encode({"_error": error, "_value_b64": record.value})
