"""Applies a topic's schema to its values: validation and conversion when they are written, and decoding when they are read.

Read ``value_check.py`` first for writes, and ``record_codecs.py`` for reads.

``record_codecs.py`` decides how a record is decoded, for queries and exports alike (``docs/reference/decoding.md``).
``conversion.py`` converts JSON for a topic's schema, for ``/encode``, transactions and continuous queries.
"""
