"""Reads the definitions that earlier releases stored. The stored text itself never changes."""

from __future__ import annotations

from decimal import Decimal
from typing import Any, Final

import msgspec
from msgspec import structs

from ayder.streams.continuous.migration.watermarks import highest_time_ms
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, decodes_records, named_sources, read_stream

_decode: Final = msgspec.json.Decoder(float_hook=Decimal).decode
_canonical: Final = msgspec.json.Encoder(decimal_format="number", order="sorted").encode
_FINER_UNITS_FROM: Final = 1900_01_01_00_00_00
"""The year 2572 in milliseconds. From here on, a number without a unit may be YYYYMMDDhhmmss, microseconds or nanoseconds."""


def read_stored(text: bytes) -> StreamQuery | StreamJoin:
    """Decode a stored definition. Raises ``SpecRefused``."""
    definition = {"rules": 1, **_decode(text)}
    spec = read_stream(definition)
    if spec.rules_version > 3 or not decodes_records(spec):
        return spec
    # Such a query ignored the schema of a JSON topic. Using it now would change the values, such as times from numbers to text.
    for name, _source in named_sources(spec):
        definition[name].setdefault("decode", {"type": "json"})
    return read_stream(definition)


def is_same_definition(stored: bytes, new: bytes) -> bool:
    """Return whether two definitions are equal, apart from the defaults that the release of the ``stored`` one did not add."""
    definitions: list[dict[str, Any]] = [_decode(stored), _decode(new)]
    lacks_defaults = definitions[0].get("rules", 1) <= 5
    for definition in definitions:
        definition.pop("rules", None)
        if lacks_defaults:
            for name in definition.keys() & {"source", "left", "right"}:
                decode = definition[name].get("decode", {})
                decode.pop("follow", None)
                decode.pop("fallback", None)
    # In Python, ``True`` equals ``1``, so compare the text.
    return _canonical(definitions[0]) == _canonical(definitions[1])


def in_stored_time_unit(spec: StreamQuery | StreamJoin, metadata: bytes) -> StreamQuery | StreamJoin:
    """Return the specification with which a query continues from the ``metadata`` of its last step.

    A query that has read a finer unit as milliseconds keeps doing so, because its windows and watermark are in that unit. Its
    times seem to lie in the far future, and must still close its windows.
    """
    window = spec.window
    if spec.rules_version > 1 or window is None or highest_time_ms(metadata) < _FINER_UNITS_FROM:
        return spec
    sides = ("left_", "right_") if isinstance(spec, StreamJoin) else ("",)
    units = {}
    for side in sides:
        if getattr(window, f"{side}time_field") is not None and getattr(window, f"{side}time_unit") is None:
            units[f"{side}time_unit"] = "ms"
    if not units:
        return spec
    return structs.replace(spec, window=structs.replace(window, **units), future_times=True)
