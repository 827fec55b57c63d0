"""The OpenAPI parameters of topic exports and key filters."""

from __future__ import annotations

from typing import Final

from ayder.http.openapi.json_schema import integer, query, text

_TIME: Final = "an RFC 3339 time, a date (UTC) or milliseconds since the Unix epoch"
KEY_FILTER: Final = query("key", text("Return only the records with this key. Not supported for event streams"))
EXPORT_QUERY: Final = (
    query("metadata", text("1: include each record's partition, offset, timestamp, key and headers", choices=("0", "1"))),
    query("raw", text("1: return records as in an NDJSON page, without decoding their values", choices=("0", "1"))),
    query("end_marker", text("1: end a complete export with the line given in the Ayder-End-Marker header", choices=("0", "1"))),
    query("key", text("Export only the records with this key")),
    query("since", text(f"Earliest record timestamp, inclusive: {_TIME}")),
    query("until", text(f"Latest record timestamp, exclusive: {_TIME}")),
    query("from", text("Start position in each partition: earliest, latest, tail:N or time:RFC3339")),
    query("cursor", text("Start after this cursor, such as the Ayder-Next-Cursor header of an earlier export")),
    query("partition", integer("Export only this partition", minimum=0)),
    query("offset", integer("First offset; requires partition", minimum=0)),
    query("end_offset", integer("Offset before which the export ends; requires partition", minimum=0)),
    query("limit", integer("Maximum number of records", minimum=1)),
    query("format", text("The output format", choices=("ndjson", "jsonl"))),
    query("epoch", text("Rocket topics only: fail unless the topic is in this epoch")),
    query("topic_id", text("Fail unless the topic has this ID, which changes when it is recreated")),
    query("consistency", text("", choices=("linearizable", "local"))),
)
