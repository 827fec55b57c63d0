"""Detects the features of a continuous query that older releases lack.

Any member can become the leader and run the query, so the handler that creates a query accepts these features only once every
member supports them. The functions take the query's specification as decoded JSON, and name the features for an error message.

A cluster's *feature level* is a number that is raised only when all members run a release that supports it. For example, the
aggregate ``list`` needs level 7. The field ``rules``, which selects a version of the query semantics, can also need a level.

The handler makes two checks:

* ``features_by_level`` finds the features added in release 0.3.0 or later. Every member must support their levels.
* ``gated_features`` finds those added in release 0.2.0, which have no level. No member may still run release 0.1.0.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from ayder.model.commands import LEVEL_3, LEVEL_4, LEVEL_5, LEVEL_6, LEVEL_7, LEVEL_8
from ayder.streams.continuous.spec import is_upserting, read_stream
from ayder.streams.rules import FIRST, Rules

STREAMS_LEVEL: Final = 2
"""The feature level of release 0.3.0, which added ``rules`` 3, approximate aggregates, and groups stored in several KV keys."""
_SOURCES: Final = ("source", "left", "right")
"""The fields that describe an input topic: the first in a query, and the others in a join."""
_FIELDS_SINCE_0_2: Final = frozenset({"each", "time_unit", "left_time_unit", "right_time_unit", "time_zone"})
_VALUES_SINCE_0_2: Final = {"op": ("missing", "since", "before"), "type": ("all", "day", "week", "month")}
"""The fields, and the values of fields, that release 0.2.0 added."""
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
        LEVEL_8: features_of_level_8,
    }
    by_level = {}
    for level, find_features in finders.items():
        features = set(find_features(definition))
        if features:
            by_level[level] = features
    return by_level


def features_of_level_2(definition: dict[str, Any]) -> Iterator[str]:
    """Yield the keywords in a valid specification that need level 2 (release 0.3.0), possibly repeated."""
    yield from _rules_needing(STREAMS_LEVEL, definition)
    aggregate = definition.get("aggregate", {})
    yield from aggregate.keys() & {"order_by", "limit"}  # older releases reject these fields even if they are empty
    if _compares_fields(definition.get("filter")):
        yield "value_field"
    for measure in aggregate.get("measures", ()):
        if measure["op"].startswith("approx_"):
            yield measure["op"]


def features_of_level_3(definition: dict[str, Any]) -> Iterator[str]:
    """Yield the keywords in a valid specification that need level 3 (release 0.4.0), possibly repeated."""
    yield from _rules_needing(LEVEL_3, definition)
    yield from _decode_options(definition, ("fallback", "proto_names"))


def features_of_level_4(definition: dict[str, Any]) -> Iterator[str]:
    """Yield the keywords in a valid specification that need level 4 (release 0.5.0)."""
    yield from _rules_needing(LEVEL_4, definition)
    yield from definition.get("join", {}).keys() & {"include_without_key"}


def features_of_level_5(definition: dict[str, Any]) -> Iterator[str]:
    """Yield the keywords in a valid specification that need level 5 (release 0.6.0), possibly repeated."""
    yield from _rules_needing(LEVEL_5, definition)
    yield from definition.get("into", {}).keys() & {"by_record_key"}
    yield from _decode_options(definition, ("follow",))


def features_of_level_6(definition: dict[str, Any]) -> Iterator[str]:
    """Yield the keywords in a valid specification that need level 6 (release 0.7.0)."""
    yield from _rules_needing(LEVEL_6, definition)


def features_of_level_7(definition: dict[str, Any]) -> Iterator[str]:
    """Yield the keywords in a valid specification that need level 7 (release 0.9.0), possibly repeated."""
    yield from _rules_needing(LEVEL_7, definition)
    yield from definition.keys() & {"skip_tombstones"}
    yield from definition.get("into", {}).keys() & {"changes", "decoded"}
    for measure in definition.get("aggregate", {}).get("measures", ()):
        if measure["op"] == "list":
            yield "list"


def features_of_level_8(definition: dict[str, Any]) -> Iterator[str]:
    """Yield the features in a valid specification that need level 8 (release 0.14.0)."""
    yield from definition.keys() & {"max_ahead_ms"}
    if "late" in definition.get("into", {}):
        yield "into.late"
    if definition.get("into", {}).get("by_record_key") and is_upserting(read_stream(definition)):
        yield "by_record_key with a filter, a transform or a topic"


def _rules_needing(level: int, definition: dict[str, Any]) -> Iterator[str]:
    rules = Rules(definition.get("rules", FIRST.version))
    if rules.feature_level >= level:
        yield f"rules {rules.version}"


def _decode_options(definition: dict[str, Any], options: tuple[str, ...]) -> Iterator[str]:
    """Yield those of ``options`` that are set in a source's ``decode``."""
    for source in _SOURCES:
        decode = definition.get(source, {}).get("decode", {})
        for option in options:
            if option in decode:
                yield option


def _compares_fields(condition: Any) -> bool:
    """Return whether a filter, or any condition nested in it, compares one field with another."""
    if isinstance(condition, list):
        return any(map(_compares_fields, condition))
    if condition is None:
        return False
    return "value_field" in condition or any(_compares_fields(condition.get(name)) for name in ("any", "all", "not"))


def _is_framed_json(decode: Any) -> bool:
    return isinstance(decode, dict) and decode.get("type", "json") == "json" and decode.get("framing") == "confluent"


def gated_features(definition: Any) -> Iterator[str]:
    """Yield the keywords and wildcard paths in a specification that need release 0.2.0, possibly repeated.

    They can be at any depth, so this calls itself for each nested value.
    """
    if isinstance(definition, dict):
        for name, value in definition.items():
            if name in _FIELDS_SINCE_0_2 and value is not None:
                yield name
            elif isinstance(value, str) and value in _VALUES_SINCE_0_2.get(name, ()):
                yield value
            elif name == "decode" and _is_framed_json(value):
                yield "framing"
            elif name not in _OPAQUE_FIELDS:
                yield from gated_features(value)
    elif isinstance(definition, list):
        for item in definition:
            yield from gated_features(item)
    elif isinstance(definition, str) and "*" in definition.split("."):  # a path such as ``items.*.price``
        yield definition
