"""Handlers of a queue as a whole: its settings, how it stands, redrive of dead letters, purge.

Owns: the requests and replies of these calls. Must not know: what workers do (``queues.py``), how a dead letter is moved.

Source: docs/http/queues.md.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Final, Literal

import attrs
import msgspec

from ayder.broker.queues import dead_letters
from ayder.broker.queues.dead_letters import LeasedRecord
from ayder.broker.queues.desk import DEFAULT_QUEUE_SETTINGS
from ayder.broker.queues.facts import queue_stats, records_in_flight
from ayder.broker.queues.redrive import redrive as redrive_letters
from ayder.broker.rocket_topics import ROCKET
from ayder.broker.state.queues import BY_PARTITION, Queue
from ayder.broker.state.topics import Topic
from ayder.http.calls.queues import MOST_MS, existing, target
from ayder.http.calls.spec_body import refusing
from ayder.http.context import Context, linearizable, require_ready
from ayder.http.messages import Answer, Request, Response, Work, json_response
from ayder.http.params import Query, decode_json, invalid
from ayder.http.router import Route, Scope
from ayder.model.commands import CommitOffset, CommitOffsets, QueueSettings
from ayder.model.records import check_name
from ayder.schemas.errors import Undecodable, demand_few_parts
from ayder.streams.expressions import predicate
from ayder.streams.spec import MAX_CONDITIONS, Condition, QueryRequest, Source, query_mistakes, refuse

__all__ = ["ROUTES", "QueueBody", "RedriveBody"]

_DEFAULT_ATTEMPTS: Final = 5
_MOST_ATTEMPTS: Final = 10_000
_DEFAULT_LIMIT: Final = 100
_MOST_RECORDS: Final = 10_000


class QueueBody(msgspec.Struct, forbid_unknown_fields=True):
    """``PUT /broker/queue/{topic}/{group}``; a field that is left out has its default."""

    order: Literal["none", "key", "partition"] = "none"
    max_attempts: Annotated[int, msgspec.Meta(ge=1, le=_MOST_ATTEMPTS)] | None = None
    dead_letter: str | None = None
    backoff_ms: Annotated[tuple[Annotated[int, msgspec.Meta(ge=0, le=MOST_MS)], ...], msgspec.Meta(max_length=100)] = (
        DEFAULT_QUEUE_SETTINGS.backoff_ms
    )


class RedriveBody(msgspec.Struct, forbid_unknown_fields=True):
    """``POST …/redrive``: up to ``limit`` dead letters that pass all conditions of ``filter``."""

    filter: Condition | Annotated[list[Condition], msgspec.Meta(max_length=MAX_CONDITIONS)] = []
    limit: Annotated[int, msgspec.Meta(ge=1, le=_MOST_RECORDS)] = 1000


_decode_queue = msgspec.json.Decoder(QueueBody).decode
_decode_redrive = msgspec.json.Decoder(RedriveBody).decode


# -- settings -----------------------------------------------------------------------------------------------------
def put_queue(context: Context, request: Request, parameters: tuple[bytes, ...]) -> Answer:
    """``PUT /broker/queue/{topic}/{group}``: have the group share the topic with these settings."""
    require_ready(context)
    topic, group = target(context, parameters)
    body: QueueBody = decode_json(_decode_queue, request.body)
    dead_letter = _dead_letter(context, request, topic, body)
    most = (body.max_attempts or _DEFAULT_ATTEMPTS) if dead_letter else 0
    settings = QueueSettings(body.order, most, dead_letter, body.backoff_ms)

    async def run() -> Response:
        if dead_letter and dead_letter not in context.broker.state.catalogue.by_name:
            await context.broker.execute(context.broker.creation_of(dead_letter, len(topic.partitions), storage="sealed"))
        queue = await context.queues.open(topic, group, settings)
        return json_response({"ok": True, "topic": topic.name, "group": group, **_settings(queue)})

    return Work(run)


def _dead_letter(context: Context, request: Request, topic: Topic, body: QueueBody) -> str:
    """The topic for dead letters, empty for none. Raises ``AyderError`` where it cannot be that."""
    if body.dead_letter is None:
        if body.max_attempts is not None:
            raise invalid("max_attempts", "needs dead_letter, the topic that takes a record after its last attempt")
        return ""
    name = check_name("topic", body.dead_letter)
    request.principal.require("produce", name)
    if name == topic.name:
        raise invalid("dead_letter", "must be another topic than the one that is shared")
    existing_topic = context.broker.state.catalogue.by_name.get(name)
    if existing_topic is None and not context.config.topics.auto_create:
        context.broker.topic(name)  # raises
    if existing_topic is not None and existing_topic.storage == ROCKET:
        raise invalid("dead_letter", "must not be a rocket topic: its records do not outlive their node")
    return name


def _settings(queue: Queue) -> dict[str, object]:
    settings = queue.settings
    return {
        "order": settings.order,
        "max_attempts": settings.max_attempts or None,
        "dead_letter": settings.dead_letter or None,
        "backoff_ms": settings.backoff_ms,
    }


# -- how it stands ------------------------------------------------------------------------------------------------
def describe_queue(context: Context, request: Request, parameters: tuple[bytes, ...]) -> Answer:
    """``GET /broker/queue/{topic}/{group}``: settings, counts, and the records that are with workers or wait."""
    limit = Query(request.query).limit(_DEFAULT_LIMIT, _MOST_RECORDS)

    def read() -> Work:
        topic, group = target(context, parameters)
        return Work(lambda: _describe(context, topic, existing(context, topic, group), limit))

    return linearizable(context, read)


async def _describe(context: Context, topic: Topic, queue: Queue, limit: int) -> Response:
    facts = await queue_stats(context.broker, queue)
    now_ms = context.broker.driver.clock_ms()
    records = [
        {
            "partition": one.partition,
            "offset": one.offset,
            "attempt": one.attempt,
            "state": "in_flight" if one.leased else "delayed",
            "ends_in_ms": max(0, one.until_ms - now_ms),
        }
        for one in records_in_flight(queue, limit)
    ]
    owners = {}
    if queue.settings.order == BY_PARTITION:
        owners = {"workers": [queue.in_flight[partition.uid].owner or None for partition in topic.partitions]}
    body = {"ok": True, "topic": topic.name, "group": queue.group, **_settings(queue), **attrs.asdict(facts), **owners}
    return json_response({**body, "records": records})


# -- redrive and purge --------------------------------------------------------------------------------------------
def redrive(context: Context, request: Request, parameters: tuple[bytes, ...]) -> Answer:
    """``POST /broker/queue/{topic}/{group}/redrive``: dead letters go back to the topic, for this queue."""
    require_ready(context)
    topic, group = target(context, parameters)
    queue = existing(context, topic, group)
    body: RedriveBody = decode_json(_decode_redrive, request.body) if request.body else RedriveBody()
    dead = queue.settings.dead_letter
    if not dead:
        raise invalid("dead_letter", "this queue has no topic for dead letters")
    request.principal.require("consume", dead)
    request.principal.require("produce", topic.name)
    with refusing():
        query = QueryRequest(Source(dead, partition=0), filter=body.filter)
        refuse(query_mistakes(query))
    chosen = _chosen(query.conditions)

    async def run() -> Response:
        found = await redrive_letters(context.broker, context.queues, queue, topic, chosen, body.limit)
        return json_response({"ok": True, **attrs.asdict(found)})

    return Work(run)


def _chosen(conditions: list[Condition]) -> Callable[[LeasedRecord], bool]:
    passes = predicate(conditions) if conditions else None
    return (lambda _letter: True) if passes is None else (lambda letter: passes(_as_object(letter)))


def _as_object(letter: LeasedRecord) -> dict[str, Any]:
    """What the conditions of a filter see of a dead letter."""
    try:
        demand_few_parts(letter.value)
        value = msgspec.json.decode(letter.value)
    except (Undecodable, msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        value = letter.value.decode("utf-8", "replace")
    return {
        "key": letter.key.decode("utf-8", "replace"),
        "value": value,
        "reason": letter.origin.get(dead_letters.REASON, ""),
        "attempts": letter.number(dead_letters.ATTEMPTS),
        "partition": letter.number(dead_letters.PARTITION),
        "offset": letter.number(dead_letters.OFFSET),
    }


def purge(context: Context, _request: Request, parameters: tuple[bytes, ...]) -> Answer:
    """``POST /broker/queue/{topic}/{group}/purge``: the group is done with everything that is in the topic now."""
    require_ready(context)
    topic, group = target(context, parameters)
    queue = existing(context, topic, group)

    async def run() -> Response:
        purged, commits = 0, []
        for number, partition in enumerate(topic.partitions):
            ledger = queue.in_flight[partition.uid]
            purged += partition.next_offset - ledger.frontier + ledger.size
            if partition.next_offset > 0:
                commits.append(CommitOffset(topic.topic_id, number, group, partition.next_offset - 1, True))
        if commits:
            await context.broker.execute(CommitOffsets(tuple(commits)))
        return json_response({"ok": True, "purged": purged})

    return Work(run)


_CONSUME: Final = Scope("consume", 0)
_QUEUE: Final = "/broker/queue/{topic}/{group}"
ROUTES = (
    Route("PUT", _QUEUE, put_queue, _CONSUME, summary="Have a group share a topic with these settings"),
    Route("GET", _QUEUE, describe_queue, Scope("describe", 0), summary="How a queue stands, and what is in flight"),
    Route("POST", f"{_QUEUE}/redrive", redrive, _CONSUME, summary="Give dead letters back to the queue"),
    Route("POST", f"{_QUEUE}/purge", purge, _CONSUME, summary="Have the group be done with everything"),
)
