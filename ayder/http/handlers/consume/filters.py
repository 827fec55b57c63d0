"""Parses the filter of a page, an export, an event stream or a ticket: the parameters ``key``, ``key_prefix`` and ``header``."""

from __future__ import annotations

from typing import Final

from ayder.http.parsing.parameter_types import Bytes
from ayder.http.parsing.params import Query, decode_value, invalid
from ayder.model.matching import NO_CONDITIONS, Matcher, parse_matcher

_MAX_KEY_BYTES: Final = 1 << 16
_KEY: Final = Bytes("key", "Return only the records with this key")
_KEY_PREFIX: Final = Bytes("key_prefix", "Only the records whose key starts with this. Cannot be combined with key")
_HEADER: Final = Bytes(
    "header", "Only the records with this header: NAME:VALUE, with up to 16 values, each of which may end in *"
)
FILTER_PARAMETERS: Final = (_KEY, _KEY_PREFIX, _HEADER)


def filter_parameters(raw_query: bytes) -> Matcher:
    """Return the filter in a query string. Raise ``AyderError`` (invalid_request) if it is invalid."""
    query = Query(raw_query)
    query.require_value(_KEY.name, "omit it to read all records")
    query.refuse("key_b64", "is not supported: pass the key's bytes in key, percent-encoded")
    key = _KEY.read(query, max_bytes=_MAX_KEY_BYTES)
    if b"%" not in raw_query and b"key_prefix" not in raw_query and b"header" not in raw_query:
        return Matcher(key) if key else NO_CONDITIONS  # most reads, which should not pay for the search below
    return parse_matcher(key=key, key_prefix=_only_value(_KEY_PREFIX, raw_query), header=_only_value(_HEADER, raw_query))


def _only_value(parameter: Bytes, raw_query: bytes) -> bytes | None:
    """Return a parameter's value, even if it is empty, or ``None`` if the parameter is absent.

    ``Query`` would ignore a second occurrence. Here it is rejected, because its sender might mean either "and" or "or".
    """
    wanted = parameter.name.encode()
    pairs = [part.partition(b"=") for part in raw_query.split(b"&")]
    values = [value for name, _, value in pairs if decode_value(name, name) == wanted]
    if len(values) > 1:
        raise invalid(parameter.name, "must not be repeated")
    return decode_value(values[0], wanted) if values else None
