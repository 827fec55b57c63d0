"""Versions of the query semantics (the *rules*): how field paths resolve, how times are parsed, and how values compare.

A continuous query keeps the version that it was created with, so that its results stay consistent across upgrades. All other
queries use the newest version. Each rule is implemented in the module that applies it.
"""

from __future__ import annotations

from typing import Final, Literal

Rules = Literal[1, 2, 3, 4, 5]
"""The rules version. It is saved with a continuous query, and is 1 if absent. Each version changes the previous one as follows.

Version 2:

* A path such as ``a.b`` also matches a field whose name contains the dot, and not only a nested field.
* A numeric time may be in microseconds or nanoseconds as well as milliseconds, and leap seconds are accepted.
* Rows whose key field is missing are left out of the query's KV table, instead of overwriting each other.
* JSON may contain a byte-order mark, a lone surrogate or ``NaN``. A payload may have fields that its schema lacks.
* Invalid Avro logical types are ignored instead of applied, and a ``float`` is no longer shown with the digits of a ``double``.
* The message indexes in a Confluent header refer to the writer's Protobuf schema instead of the reader's.
* A field that proto3 omits because it is 0 no longer counts as missing.

Version 3:

* A filter compares two strings as text, even if both look like numbers.
* Continuous queries have one watermark per partition.
* A row that is made from one record keeps that record's key, unless the query has ``partition_by``.

Version 4:

* ``gt``, ``ge``, ``lt`` and ``le`` compare two strings as numbers if both look like numbers.
* Output records keep their event time.
* A record is dropped as late if it would make two session windows of one group overlap.
* A source without ``decode`` also reads values that have a Confluent header (``topic_schemas.py``).
"""
FIRST: Final = 1
SECOND: Final = 2
THIRD: Final = 3
FOURTH: Final = 4
FIFTH: Final = 5
NEWEST: Final = FIFTH
