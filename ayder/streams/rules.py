"""Versions of the query semantics (the *rules*): how field paths resolve, how times are parsed, and how values compare.

A continuous query keeps the version that it was created with, so that its results stay consistent across upgrades. All other
queries use the newest version. Each rule is implemented in the module that applies it.
"""

from __future__ import annotations

from typing import Final, Literal

Rules = Literal[1, 2, 3, 4]
"""The rules version. It is saved in stored specifications, where an absent version means 1.

Version 1: paths match nested fields only. Numeric times are milliseconds, and leap seconds are rejected. Output rows whose key
field is missing overwrite each other in the query's KV table. JSON with a byte-order mark, a lone surrogate or ``NaN`` is
undecodable, as are payloads with fields that their schema lacks. Invalid Avro logical types are applied instead of ignored, and a
``float`` is shown with the digits of a ``double``. The message indexes in a Confluent header refer to the reader's Protobuf
schema instead of the writer's, and a 0 that proto3 omits is a missing field.

Version 2: paths also match names that contain dots. Microseconds and nanoseconds are detected. Rows without a key are not
written to the table. The JSON and payloads listed above are accepted. Avro and Protobuf follow their specifications.

Version 3: a filter compares two strings as text, even if both look like numbers. Continuous queries have one watermark per
partition, and a row that is made from one record keeps that record's key unless the query has ``partition_by``.

Version 4: ``gt``, ``ge``, ``lt`` and ``le`` compare two strings in number syntax as numbers. Output records keep their event
time. A record that would make two sessions of a group overlap is late. A source without ``decode`` also reads values that
have Confluent framing (``topic_schemas.py``).
"""
FIRST: Final = 1
SECOND: Final = 2
THIRD: Final = 3
FOURTH: Final = 4
NEWEST: Final = FOURTH
