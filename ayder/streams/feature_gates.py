"""Detects query features that release 0.1.0 lacks. A continuous query that uses them would fail on a node of that release."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

__all__ = ["gated_features"]

_FIELDS: Final = frozenset({"each", "time_unit", "left_time_unit", "right_time_unit", "time_zone"})
_VALUES: Final = {"op": ("missing", "since", "before"), "type": ("all", "day", "week", "month")}
_FRAMED_JSON: Final = ("json", "confluent")
_OPAQUE_FIELDS: Final = frozenset({"decode", "value"})
"""Fields whose contents are user data rather than query keywords."""


def gated_features(definition: Any) -> Iterator[str]:
    """Yield the keywords and wildcard paths in a specification that release 0.1.0 does not support, possibly repeated."""
    if isinstance(definition, dict):
        for name, value in definition.items():
            if name in _FIELDS and value is not None:
                yield name
            elif isinstance(value, str) and value in _VALUES.get(name, ()):
                yield value
            elif (
                name == "decode" and isinstance(value, dict) and (value.get("type", "json"), value.get("framing")) == _FRAMED_JSON
            ):
                yield "framing"
            elif name not in _OPAQUE_FIELDS:
                yield from gated_features(value)
    elif isinstance(definition, list):
        for one in definition:
            yield from gated_features(one)
    elif isinstance(definition, str) and "*" in definition.split("."):
        yield definition
