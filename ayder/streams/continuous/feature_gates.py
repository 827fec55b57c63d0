"""Detects the features of a continuous query that older releases lack.

Any member can become the leader and run the query, so the handler that creates a query accepts these features only once every
member supports them. The functions take the specification as decoded JSON.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from ayder.model.commands import LEVEL_3, LEVEL_4, LEVEL_5, LEVEL_6, LEVEL_7
from ayder.streams.rules import FIRST, Rules

STREAMS_LEVEL: Final = 2
"""The feature level of release 0.3.0, which added ``rules`` 3, approximate aggregates, and groups stored in several KV keys."""
_FIELDS: Final = frozenset({"each", "time_unit", "left_time_unit", "right_time_unit", "time_zone"})
_VALUES: Final = {"op": ("missing", "since", "before"), "type": ("all", "day", "week", "month")}
"""The fields, and the values of fields, that release 0.1.0 lacks."""
_OPAQUE_FIELDS: Final = frozenset({"decode", "value"})
"""Fields whose contents are user data rather than query keywords."""


def features_by_level(definition: dict[str, Any]) -> dict[int, set[str]]:
    """Return the feature levels that a valid specification needs, each with the keywords that need it."""
    finders = {
        STREAMS_LEVEL: features_of_level_2,
        LEVEL_3: features_of_level_3,
        LEVEL_4: features_of_level_4,
        LEVEL_5: features_of_level_5,
        LEVEL_6: features_of_level_6,
        LEVEL_7: features_of_level_7,
    }
    return {level: features for level, find in finders.items() if (features := set(find(definition)))}


def features_of_level_2(definition: dict[str, Any]) -> Iterator[str]:
    """Yield the keywords in a valid query specification that release 0.2.0 rejects, possibly repeated."""
    yield from _rules_needing(STREAMS_LEVEL, definition)
    aggregate = definition.get("aggregate", {})
    yield from aggregate.keys() & {"order_by", "limit"}  # release 0.2.0 rejects these fields even if they are empty
    if _compares_fields(definition.get("filter")):
        yield "value_field"
    for measure in aggregate.get("measures", ()):
        if measure["op"].startswith("approx_"):
            yield measure["op"]


def features_of_level_3(definition: dict[str, Any]) -> Iterator[str]:
    """Yield the keywords in a valid specification that release 0.3.0 rejects, possibly repeated."""
    yield from _rules_needing(LEVEL_3, definition)
    for name in ("source", "left", "right"):
        yield from (field for field in ("fallback", "proto_names") if field in definition.get(name, {}).get("decode", ()))


def features_of_level_4(definition: dict[str, Any]) -> Iterator[str]:
    """Yield the keywords in a valid specification that release 0.4.0 rejects."""
    yield from _rules_needing(LEVEL_4, definition)
    yield from definition.get("join", {}).keys() & {"include_without_key"}


def features_of_level_5(definition: dict[str, Any]) -> Iterator[str]:
    """Yield the keywords in a valid specification that release 0.5.0 rejects, possibly repeated."""
    yield from _rules_needing(LEVEL_5, definition)
    yield from definition.get("into", {}).keys() & {"by_record_key"}
    for name in ("source", "left", "right"):
        if "follow" in definition.get(name, {}).get("decode", ()):
            yield "follow"


def features_of_level_6(definition: dict[str, Any]) -> Iterator[str]:
    """Yield the keywords in a valid specification that release 0.6.0 rejects."""
    yield from _rules_needing(LEVEL_6, definition)


def features_of_level_7(definition: dict[str, Any]) -> Iterator[str]:
    """Yield the keywords in a valid specification that release 0.8.0 rejects, possibly repeated."""
    yield from _rules_needing(LEVEL_7, definition)
    yield from definition.keys() & {"skip_tombstones"}
    yield from definition.get("into", {}).keys() & {"changes", "decoded"}
    for measure in definition.get("aggregate", {}).get("measures", ()):
        if measure["op"] == "list":
            yield "list"


def _rules_needing(level: int, definition: dict[str, Any]) -> Iterator[str]:
    rules = Rules(definition.get("rules", FIRST.version))
    if rules.feature_level >= level:
        yield f"rules {rules.version}"


def _compares_fields(condition: Any) -> bool:
    if isinstance(condition, list):
        return any(map(_compares_fields, condition))
    if condition is None:
        return False
    return "value_field" in condition or any(_compares_fields(condition.get(name)) for name in ("any", "all", "not"))


def _is_framed_json(decode: Any) -> bool:
    return isinstance(decode, dict) and decode.get("type", "json") == "json" and decode.get("framing") == "confluent"


def gated_features(definition: Any) -> Iterator[str]:
    """Yield the keywords and wildcard paths in a specification that release 0.1.0 does not support, possibly repeated."""
    if isinstance(definition, dict):
        for name, value in definition.items():
            if name in _FIELDS and value is not None:
                yield name
            elif isinstance(value, str) and value in _VALUES.get(name, ()):
                yield value
            elif name == "decode" and _is_framed_json(value):
                yield "framing"
            elif name not in _OPAQUE_FIELDS:
                yield from gated_features(value)
    elif isinstance(definition, list):
        for item in definition:
            yield from gated_features(item)
    elif isinstance(definition, str) and "*" in definition.split("."):
        yield definition
