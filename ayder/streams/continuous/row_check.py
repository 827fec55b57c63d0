"""Checks the rows of continuous queries against the schema of the output topic: when a query is created, and in each step.

Owns: what is known of a query's rows before there are any. Must not know: steps, HTTP, schema languages.

Rows are JSON. A definition is refused if none of its rows could match the schema. Its fields are known then and most values are
not: example rows with values of every type are checked, and a mismatch that all of them have at a field whose value is known will
be there in every row. Whatever depends on values is decided by the rows themselves, before their step enters the log.

Invariant: rows are checked by the schema that the topic has when their step is proposed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

import attrs
import msgspec

from ayder.broker.broker import Broker
from ayder.model.commands import TopicSchema
from ayder.model.errors import AyderError, ErrorCode
from ayder.schemas.value_check import SchemaCheck
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, is_grouped
from ayder.streams.field_names import field_names, measure_names

__all__ = ["RowCheck"]

_EXAMPLE_VALUES: Final[tuple[Any, ...]] = (None, "x", 1, 1.5, True)
_NEVER_KNOWN: Final = ("$.key", "$.key_parts", "$.group", "$.left", "$.right")
"""Paths whose values depend on the records, in every row of a group or a join."""
_encode: Final = msgspec.json.Encoder().encode


@attrs.frozen
class RowCheck:
    """One object for a node."""

    broker: Broker
    check: SchemaCheck

    async def demand_possible(self, spec: StreamQuery | StreamJoin) -> None:
        """Raises ``AyderError``: schema_mismatch with ``path`` and ``reason`` when no row could pass; schema_not_found."""
        topic = spec.into.topic
        schema = None if topic is None else self._schema(topic)
        if schema is None:
            return
        self.check.demand_usable(schema)
        if schema.encoding == "binary" or schema.framing == "confluent":
            what = "binary values" if schema.encoding == "binary" else "framed values"
            facts = {"topic": topic, "schema": schema.name, "path": "$", "reason": f"rows are plain JSON, it takes {what}"}
            raise _impossible(facts)
        unknown = _unknown_paths(spec)
        mismatches = [await self._mismatch(schema, row) for row in _examples(spec)]
        certain = {_path_and_reason(one): one for one in mismatches if one is not None and _is_certain(one, unknown)}
        if None not in mismatches and len(certain) == 1:
            raise _impossible({"topic": topic, **next(iter(certain.values()))})

    async def demand_fitting(self, topic: str, rows: Sequence[bytes]) -> None:
        """Raises ``AyderError``: schema_mismatch for the first row that does not fit, schema_not_found."""
        checked: TopicSchema | None = None
        while rows and (schema := self._schema(topic)) is not None and schema != checked:
            try:
                await self.check.check_all(schema, rows)
            except AyderError as error:
                if error.code is not ErrorCode.SCHEMA_MISMATCH:
                    raise
                which = f"schema {schema.name!r} of topic {topic!r}"
                message = f"a row is not what {which} says: {error.facts['path']}: {error.facts['reason']}"
                raise AyderError(error.code, message, topic=topic, **error.facts) from None
            checked = schema

    def _schema(self, topic: str) -> TopicSchema | None:
        found = self.broker.state.catalogue.by_name.get(topic)
        return None if found is None else found.schema

    async def _mismatch(self, schema: TopicSchema, row: dict[str, Any]) -> dict[str, Any] | None:
        """The facts of the error for a row that does not match; ``None`` if it does."""
        try:
            await self.check.check_all(schema, [_encode(row)])
        except AyderError as error:
            if error.code is not ErrorCode.SCHEMA_MISMATCH:
                raise
            return {name: fact for name, fact in error.facts.items() if name != "record"}
        return None


def _impossible(facts: dict[str, Any]) -> AyderError:
    message = f"no row of this query is what topic {facts['topic']!r} takes: {facts['path']}: {facts['reason']}"
    return AyderError(ErrorCode.SCHEMA_MISMATCH, message, **facts)


def _path_and_reason(mismatch: dict[str, Any]) -> tuple[str, str]:
    return mismatch["path"], mismatch["reason"]


def _is_certain(mismatch: dict[str, Any], unknown: Sequence[str]) -> bool:
    """Whether every row has this mismatch: its path is not at or below one whose value is unknown.

    Of a whole row (``$``) only the names of its fields are known: a union, for example, may take it with other values.
    """
    path, reason = _path_and_reason(mismatch)
    if path == "$":
        return reason.startswith("unknown field") or "no field named" in reason
    return not any(path == one or path.startswith((f"{one}.", f"{one}[")) for one in unknown)


def _unknown_paths(spec: StreamQuery | StreamJoin) -> tuple[str, ...]:
    if isinstance(spec, StreamJoin):
        return _NEVER_KNOWN
    if is_grouped(spec):
        return (*_NEVER_KNOWN, *(f"$.{name}" for name in measure_names(spec.aggregate.measures, spec.rules)))
    return tuple(f"$.{name}" for name in field_names(spec.transform.left_fields or (), spec.rules))


def _examples(spec: StreamQuery | StreamJoin) -> Iterator[dict[str, Any]]:
    """Rows with the fields of the query's; none where the fields are those of the records."""
    if isinstance(spec, StreamJoin):
        yield from map(_pair, _EXAMPLE_VALUES)
    elif is_grouped(spec):
        for value in _EXAMPLE_VALUES:
            yield _group(spec, value)
    elif spec.transform.left_fields:
        yield {}
        for value in _EXAMPLE_VALUES:
            yield dict.fromkeys(field_names(spec.transform.left_fields, spec.rules), value)


def _pair(value: Any) -> dict[str, Any]:
    side: dict[str, Any] | None = None if value is None else {}
    return {"key": "x", "key_parts": [value], "left_ts_ms": 1, "right_ts_ms": 1, "left": side, "right": side}


def _group(spec: StreamQuery, value: Any) -> dict[str, Any]:
    row = {"key": "x", "group": dict.fromkeys(field_names(spec.aggregate.group_by, spec.rules), value), "count": 1}
    row |= dict.fromkeys(measure_names(spec.aggregate.measures, spec.rules), value)
    if spec.window is not None and spec.window.type != "all":
        row["window"] = {"start_ms": 1, "end_ms": 2}
    return row
