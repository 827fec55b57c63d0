"""Implements ``ayder consume --decode``: sends values to the node, which decodes them with their topic's schema."""

from __future__ import annotations

import dataclasses
import json
import time
from base64 import b64encode
from collections.abc import Iterator, Sequence
from typing import Final

from ayder.cli.output.progress import say
from ayder.cli.requests import path_of
from ayder.client import Client, OutcomeUnknown, Record, Unavailable
from ayder.client.retry_policy import RETRY_INTERVAL_S

_MAX_BATCH_VALUES: Final = 1000
_MAX_VALUE_BYTES: Final = 1 << 20
"""The size of the largest value that a schema accepts, which also limits a batch."""


class RecordDecoder:
    """Replaces each value with one line of JSON. As in an export, an undecodable value becomes an object with ``_error``."""

    def __init__(self, client: Client, topic: str, *, outlasts_outages: bool) -> None:
        self._client = client
        self._outlasts_outages = outlasts_outages
        self._path = path_of("broker", "topics", topic, "decode")
        self.failures = 0

    def decode(self, records: Sequence[Record]) -> list[Record]:
        outcomes = [outcome for batch in _batches(records) for outcome in self._outcomes(batch)]
        return [self._with_outcome(record, outcome) for record, outcome in zip(records, outcomes, strict=True)]

    def _outcomes(self, values: list[bytes]) -> list[dict[str, str]]:
        if len(values[0]) > _MAX_VALUE_BYTES:
            return [{"error": f"the value has {len(values[0])} bytes, but at most {_MAX_VALUE_BYTES} can be decoded"}]
        body = {"values_b64": [b64encode(value).decode() for value in values]}
        while True:
            try:
                return list(self._client.api("POST", self._path, body, repeatable=True).json()["values"])
            except (Unavailable, OutcomeUnknown) as error:
                if not self._outlasts_outages:  # Decoding changes nothing, so its outcome is never unknown.
                    raise Unavailable(f"cannot decode the records: {error.message}") from error
                say(f"{error.message} (retrying until a node is available)")
                time.sleep(RETRY_INTERVAL_S)

    def _with_outcome(self, record: Record, outcome: dict[str, str]) -> Record:
        if "json" in outcome:
            return dataclasses.replace(record, value=outcome["json"].encode())
        if not self.failures:
            say(f"cannot decode offset {record.offset} of partition {record.partition}: {outcome['error']}")
        self.failures += 1
        line = {"_error": outcome["error"], "_value_b64": b64encode(record.value).decode()}
        return dataclasses.replace(record, value=json.dumps(line, separators=(",", ":")).encode())


def _batches(records: Sequence[Record]) -> Iterator[list[bytes]]:
    """Yield the values in batches that fit in a request. A value that is too large to decode is alone in its batch."""
    batch, size = list[bytes](), 0
    for record in records:
        if batch and (len(batch) == _MAX_BATCH_VALUES or size + len(record.value) > _MAX_VALUE_BYTES):
            yield batch
            batch, size = [], 0
        batch.append(record.value)
        size += len(record.value)
    if batch:
        yield batch
