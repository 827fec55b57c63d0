"""The header in which a SQL pipeline describes itself, and what the leader stores from it.

Its value has the form of a query string, as in ``into=big&rows=same-key&tombstones=lost&dead_letter=failed&table=users``.
``owners=1`` says that the client labels the copies of records that have owners (``pipeline_owners.py``), and ``person`` has the
declared columns as a JSON array.
The transaction of a client that does not send it still shows the pipeline's source and outputs.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import Final
from urllib.parse import parse_qs

import msgspec
from msgspec.structs import replace

from ayder.broker.state.machine import StateMachine
from ayder.broker.writing.links import Cause, Link, Rows, TopicLink, Unowned, is_stored, store_link, stored_version
from ayder.broker.writing.transaction_operations import NoErasure
from ayder.http.context import Context
from ayder.http.handlers.shared.owners import readable_keys
from ayder.http.handlers.transaction_plan import Plan
from ayder.http.parsing.parameter_types import Header
from ayder.http.parsing.params import invalid
from ayder.model.records import check_name, topic_of
from ayder.streams.continuous.deletion_chains import require_sound_pipeline
from ayder.streams.continuous.erasing.declarations import KEY
from ayder.streams.continuous.erasing.routes import Routes
from ayder.streams.continuous.erasing.unowned import extent_of
from ayder.streams.continuous.pipelines import Pipeline, Tombstones, stored_mark
from ayder.streams.continuous.spec import Person
from ayder.streams.continuous.state_store import kv_command

PIPELINE: Final = Header("Ayder-Pipeline", "Describes the SQL pipeline that sends the transaction")
_KEY: Final = PIPELINE.name.lower().encode()
_MAX_FIELDS: Final = 100


class Description(msgspec.Struct, frozen=True):
    into: str = ""
    rows: Rows = Rows.UNKNOWN
    tombstones: Tombstones = Tombstones.UNKNOWN
    dead_letter: str = ""
    tables: tuple[str, ...] = ()
    owners: str = ""
    person: tuple[str, ...] | None = None

    @property
    def columns(self) -> tuple[str, ...]:
        """The declared columns, whose values become owners. The key alone needs none, because it is erased as a key."""
        return () if self.person is None or self.person == (KEY,) else self.person


@lru_cache(64)
def _parse(value: bytes) -> Description:
    try:
        fields = parse_qs(value.decode(), max_num_fields=_MAX_FIELDS)
        tables = [check_name("namespace", name) for name in fields.get("table", ())]
        person = msgspec.json.decode(fields.get("person", ["null"])[0], type=Person | None)
        return msgspec.convert(
            {name: values[0] for name, values in fields.items()} | {"tables": tables, "person": person}, Description
        )
    except (ValueError, msgspec.MsgspecError) as error:
        raise invalid(PIPELINE.name, f"is malformed: {error}") from error


def description_of(plan: Plan) -> Description:
    """Raises ``AyderError`` (invalid_request)."""
    return _parse(plan.request_headers.get(_KEY, b""))


async def store_news(context: Context, plan: Plan) -> None:
    """Store the mark and links of a transaction's pipeline, so that no erasure can miss its rows. Raises ``AyderError``."""
    state = context.broker.state
    with readable_keys(context):
        if _new_mark(state, plan) is not None:
            async with context.streams.creating:  # a query that is created meanwhile could be the other end of a chain
                if (mark := _new_mark(state, plan)) is not None:
                    require_sound_pipeline(state, mark)
                    await context.proposer.execute_encoded(*kv_command(mark.key, msgspec.json.encode(mark)))
        if _new_links(state, plan):
            await context.proposer.drain()  # an extent must include the rows that are on their way
            for link in _new_links(state, plan):
                await store_link(context.proposer, link)


def _new_mark(state: StateMachine, plan: Plan) -> Pipeline | None:
    """Return the pipeline's mark, unless that is stored and counts already."""
    description = description_of(plan)
    has_rows = plan.values and plan.pipeline is not None and not plan.pipeline.dead_letters
    output = state.catalogue.by_name.get(description.into or (next(iter(plan.values)) if has_rows else ""))
    if output is None or not plan.principal.allows("produce", output.name):
        return None
    commit = plan.commits[0]
    mark = Pipeline(commit.topic_id, commit.group, output.topic_id, description.tombstones)
    return None if mark.exists(state) and stored_mark(state, mark) == mark else mark


def _new_links(state: StateMachine, plan: Plan) -> list[Link]:
    description = description_of(plan)
    source_id = plan.commits[0].topic_id
    checked = {operation.topic_id for operation in plan.operations if isinstance(operation, NoErasure)}
    joined: list[int | str] = [topic_id for topic_id in checked if topic_id is not None and topic_id != source_id]
    joined += [namespace for namespace in description.tables if plan.principal.allows("kv", namespace)]

    links: list[Link] = []
    group = plan.commits[0].group.encode()
    for output_id in set(map(topic_of, plan.records)):
        output = state.catalogue.by_id.get(output_id)
        if output is not None and output.name == description.dead_letter != description.into:
            links.append(TopicLink(source_id, output_id, Rows.UNCHANGED))
            continue
        lookups = [TopicLink(other, output_id, Rows.JOINED, description.columns) for other in joined]
        if state.erasures.owner_salt:
            links += _unowned_by_client(state, description, output_id, group)
            links += _unowned_by_lookups(state, description, lookups[0], group) if lookups else ()
        links += [TopicLink(source_id, output_id, description.rows), *lookups]
    return [link for link in links if stored_version(state.kv, link) != link]


def _unowned_by_client(state: StateMachine, description: Description, output_id: int, group: bytes) -> Iterator[Unowned]:
    """Open a link while the client is too old to pass owners on, and close it afterwards."""
    link = Unowned(output_id, Cause.KEYS if description.rows is Rows.UNKNOWN else Cause.CLIENT, group)
    stored = stored_version(state.kv, link)
    if not description.owners and description.rows is not Rows.LABELLED:
        yield replace(stored or link, extents=None)
    elif stored is not None and stored.extents is None:
        yield replace(stored, extents=(extent_of(state, output_id),))


def _unowned_by_lookups(state: StateMachine, description: Description, lookup: TopicLink, group: bytes) -> Iterator[Unowned]:
    """Open a link while the pipeline declares no columns. When it declares a new one, the earlier rows lack its owners."""
    link = Unowned(lookup.output_id, Cause.LOOKUPS, group)
    stored = stored_version(state.kv, link)
    if description.person is None:
        yield replace(stored or link, extents=None)
    elif not description.columns:
        prefixes = ("",) if description.person else ()
        yield replace(link, prefixes=prefixes)
        if (earlier := stored_version(state.kv, Unowned(lookup.output_id, Cause.LOOKUPS))) is not None:
            yield replace(earlier, prefixes=prefixes)
    elif (stored is not None and stored.extents is None) or not _has_declared(state, lookup):
        yield replace(link, extents=(extent_of(state, lookup.output_id),))


def _has_declared(state: StateMachine, lookup: TopicLink) -> bool:
    if is_stored(state.kv, lookup):
        return True
    routes = [route for _, route in Routes(state).into(lookup.output_id) if isinstance(route, TopicLink)]
    return any(set(route.person).issuperset(lookup.person) for route in routes)
