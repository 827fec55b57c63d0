"""Keeps a continuous query from renaming Protobuf fields when it copies records to a topic without a schema.

Such a copy is JSON, in which ``total_cents`` becomes ``totalCents`` unless the query's ``decode`` says otherwise. A reader with
the schema's names would find none of those fields. But the readers of earlier queries expect the JSON names, so neither spelling
is a safe default. The query or the source's schema is therefore rejected, whichever comes second.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TypeGuard

from ayder.broker.state.topics import Topic
from ayder.http.access.query_scopes import may_see_query
from ayder.http.authentication.auth import Principal
from ayder.http.context import Context
from ayder.http.parsing.params import invalid
from ayder.model.commands import TopicSchema
from ayder.model.errors import AyderError, ErrorCode
from ayder.schemas.errors import SpecRefused
from ayder.streams.continuous.plan import decode_spec
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, copies_records
from ayder.streams.sources.topic_schemas import first_renamed_field


async def check_new_query(context: Context, spec: StreamQuery | StreamJoin) -> None:
    """Raise ``AyderError`` if the query would rename a field of the schema that its source has, or last had."""
    if not may_rename_fields(spec, context):
        return
    history = await context.schemas.history(context.broker.topic(spec.source.topic).topic_id)
    if renamed := first_renamed_field(spec, history.last_setting(), context.schemas):
        raise invalid("into.topic", _explanation("the copies", *renamed))


def check_new_setting(context: Context, principal: Principal, topic: Topic, schema: TopicSchema) -> None:
    """Raise ``AyderError`` if a query that reads the topic would begin to rename fields."""
    for stream in context.broker.state.streams.by_name.values():
        with suppress(SpecRefused):  # written by another release, and cannot run on this node
            spec = decode_spec(stream.spec)
            if not may_rename_fields(spec, context) or spec.source.topic != topic.name:
                continue
            renamed = first_renamed_field(spec, schema, context.schemas)
            if renamed and not first_renamed_field(spec, topic.schema, context.schemas):
                query = f"the continuous query {stream.name!r}" if may_see_query(principal, stream) else "a continuous query"
                raise AyderError(ErrorCode.CONDITION_FAILED, _explanation(f"the copies of {query}", *renamed))


def may_rename_fields(spec: StreamQuery | StreamJoin, context: Context) -> TypeGuard[StreamQuery]:
    """Return whether the query writes whole records to a topic that has no schema. ``decoded`` implies the schema's names."""
    output = context.broker.state.catalogue.by_name.get(spec.into.topic or "")
    return copies_records(spec) and not spec.into.decoded and (output is None or output.schema is None)


def _explanation(copies: str, name: str, json_name: str) -> str:
    return (
        f"{copies} would have the field {name!r} as {json_name!r}; give their topic the schema first, or create the query anew "
        "with a source.decode, whose proto_names chooses the names"
    )
