r"""Lets a continuous query that an earlier release stored continue with its position, state and counters.

Releases up to 0.14.0 had eight versions of the query rules. A stored definition names its version in the field ``rules``, or has
version 1 without it. All queries now run by version 8, and the number says only which of these forms their data may have:

======  =====================================================  ===============
Up to   Stored form                                            Converted in
======  =====================================================  ===============
1       microseconds and nanoseconds, read as milliseconds     ``definitions``
1       table keys that spell ``7.0`` and ``a\.b`` as written  ``table_keys``
2       one event time for each source, not each partition     ``watermarks``
3       no ``decode`` for JSON, even under a schema            ``definitions``
4       one group for each spelling of a time                  ``groups``
5       table keys of several fields whose end is cut off      ``table_keys``
======  =====================================================  ===============

Each new task of a query looks for these forms. Finding none changes nothing.
"""
