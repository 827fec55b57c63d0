"""Parses the filter of a page, an export, an event stream or a ticket: the parameters ``key``, ``key_prefix`` and ``header``."""

from __future__ import annotations

from typing import Final

from ayder.http.parsing.params import Query, decode_value, invalid
from ayder.model.matching import Matcher, parse_matcher

_MAX_KEY_BYTES: Final = 1 << 16


def filter_parameters(raw_query: bytes) -> Matcher:
    """Return the filter in a query string. Raise ``AyderError`` (invalid_request) if it is invalid."""
    query = Query(raw_query)
    query.require_value("key", "omit it to read all records")
    query.refuse("key_b64", "is not supported: pass the key's bytes in key, percent-encoded")
    key = query.raw("key", max_bytes=_MAX_KEY_BYTES)

    # ``Query`` would ignore a second occurrence, which a client sends to mean either "and" or "or".
    given: dict[bytes, bytes] = {}
    for part in raw_query.split(b"&"):
        encoded_name, _, value = part.partition(b"=")
        name = decode_value(encoded_name, encoded_name)
        if name in given:
            raise invalid(name.decode(), "must not be repeated")
        if name in (b"key_prefix", b"header"):
            given[name] = decode_value(value, name)
    return parse_matcher(key=key, key_prefix=given.get(b"key_prefix"), header=given.get(b"header"))
