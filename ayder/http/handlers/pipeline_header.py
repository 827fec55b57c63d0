"""The header in which a SQL pipeline describes itself, and what the leader stores from it.

Its value has the form of a query string, as in ``into=big&rows=same-key&tombstones=lost&dead_letter=failed&table=users``.
The transaction of a client that does not send it still shows the pipeline's source and outputs.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final
from urllib.parse import parse_qs

import msgspec

from ayder.broker.state.machine import StateMachine
from ayder.broker.writing.links import Rows, TopicLink, is_stored, store_link
from ayder.broker.writing.transaction_operations import NoErasure
from ayder.http.context import Context
from ayder.http.handlers.transaction_plan import Plan
from ayder.http.parsing.parameter_types import Header
from ayder.http.parsing.params import invalid
from ayder.model.records import check_name, topic_of
from ayder.storage.interface import KvDamaged
from ayder.streams.continuous.deletion_chains import require_sound_pipeline
from ayder.streams.continuous.pipelines import Pipeline, Tombstones, stored_mark
from ayder.streams.continuous.state_store import kv_command

PIPELINE: Final = Header("Ayder-Pipeline", "Describes the SQL pipeline that sends the transaction")
_KEY: Final = PIPELINE.name.lower().encode()
_MAX_FIELDS: Final = 100


class _Description(msgspec.Struct, frozen=True):
    into: str = ""
    rows: Rows = Rows.UNKNOWN
    tombstones: Tombstones = Tombstones.UNKNOWN
    dead_letter: str = ""
    tables: tuple[str, ...] = ()


@lru_cache(64)
def _parse(value: bytes) -> _Description:
    try:
        fields = parse_qs(value.decode(), max_num_fields=_MAX_FIELDS)
        tables = [check_name("namespace", name) for name in fields.get("table", ())]
        return msgspec.convert({name: values[0] for name, values in fields.items()} | {"tables": tables}, _Description)
    except (ValueError, msgspec.ValidationError) as error:
        raise invalid(PIPELINE.name, f"is malformed: {error}") from error


def has_news(context: Context, plan: Plan) -> bool:
    """Return whether the transaction is a pipeline's, and ``store_news`` must come first. Raises ``AyderError``."""
    if plan.pipeline is None or not plan.commits:
        return False
    try:
        return _new_mark(context.broker.state, plan) is not None or bool(_new_links(context.broker.state, plan))
    except KvDamaged as damage:
        raise context.kv.unreadable(damage) from damage


async def store_news(context: Context, plan: Plan) -> None:
    """Store the pipeline's mark and links, so that no erasure can miss its rows. Raises ``AyderError``."""
    if not has_news(context, plan):
        return
    state = context.broker.state
    try:
        async with context.streams.creating:  # a query that is created meanwhile could be the other end of a chain
            if (mark := _new_mark(state, plan)) is not None:
                require_sound_pipeline(state, mark)
                await context.proposer.execute_encoded(*kv_command(mark.key, msgspec.json.encode(mark)))
        for link in _new_links(state, plan):
            await store_link(context.proposer, link)
    except KvDamaged as damage:
        raise context.kv.unreadable(damage) from damage


def copied_topics(plan: Plan) -> set[int]:
    """Return the source and the outputs of a pipeline's transaction. Any other has none."""
    if plan.pipeline is None:
        return set()
    return {*map(topic_of, plan.records), *(commit.topic_id for commit in plan.commits)}


def _new_mark(state: StateMachine, plan: Plan) -> Pipeline | None:
    """Return the pipeline's mark, unless that is stored and counts already."""
    description = _parse(plan.request_headers.get(_KEY, b""))
    has_rows = plan.values and plan.pipeline is not None and not plan.pipeline.dead_letters
    output = state.catalogue.by_name.get(description.into or (next(iter(plan.values)) if has_rows else ""))
    if output is None or not plan.principal.allows("produce", output.name):
        return None
    commit = plan.commits[0]
    mark = Pipeline(commit.topic_id, commit.group, output.topic_id, description.tombstones)
    return None if mark.exists(state) and stored_mark(state, mark) == mark else mark


def _new_links(state: StateMachine, plan: Plan) -> list[TopicLink]:
    description = _parse(plan.request_headers.get(_KEY, b""))
    source_id = plan.commits[0].topic_id
    checked = {operation.topic_id for operation in plan.operations if isinstance(operation, NoErasure)}
    joined: list[int | str] = [topic_id for topic_id in checked if topic_id is not None and topic_id != source_id]
    joined += [namespace for namespace in description.tables if plan.principal.allows("kv", namespace)]

    links = []
    for output_id in set(map(topic_of, plan.records)):
        output = state.catalogue.by_id.get(output_id)
        if output is not None and output.name == description.dead_letter != description.into:
            links.append(TopicLink(source_id, output_id, Rows.UNCHANGED))
        else:
            links.append(TopicLink(source_id, output_id, description.rows))
            links += [TopicLink(other, output_id, Rows.JOINED) for other in joined]
    return [link for link in links if not is_stored(state.kv, link)]
