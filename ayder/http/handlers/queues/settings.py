"""Handlers that configure, describe, redrive and purge a queue. The endpoints for workers are in ``routes.py``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Final, Literal

import attrs
import msgspec

from ayder.broker.queues import dead_letters
from ayder.broker.queues.coordinator import DEFAULT_QUEUE_SETTINGS
from ayder.broker.queues.dead_letters import LeasedRecord
from ayder.broker.queues.redrive import redrive as redrive_letters
from ayder.broker.queues.stats import queue_stats, records_in_flight
from ayder.broker.rocket_topics import ROCKET
from ayder.broker.state.queues import BY_PARTITION, Queue
from ayder.broker.state.topics import Topic
from ayder.http.context import Context, linearizable, require_ready
from ayder.http.handlers.queues.routes import MAX_DURATION_MS, existing, target
from ayder.http.handlers.streams.spec_body import spec_errors
from ayder.http.messages import Answer, Request, Response, Work, json_response
from ayder.http.parsing.params import Query, decode_json, invalid
from ayder.http.router import Route, Scope
from ayder.model.commands import CommitOffset, CommitOffsets, QueueSettings
from ayder.model.records import check_name
from ayder.schemas.errors import Undecodable, check_json_complexity
from ayder.streams.expressions import predicate
from ayder.streams.spec import MAX_CONDITIONS, Condition, QueryRequest, Source, query_mistakes, refuse

__all__ = ["ROUTES", "QueueBody", "RedriveBody"]

_DEFAULT_ATTEMPTS: Final = 5
_MAX_ATTEMPTS: Final = 10_000
_DEFAULT_LIMIT: Final = 100
_MAX_RECORDS: Final = 10_000


class QueueBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of ``PUT /broker/queue/{topic}/{group}``. Omitted fields take their default values."""

    order: Literal["none", "key", "partition"] = "none"
    max_attempts: Annotated[int, msgspec.Meta(ge=1, le=_MAX_ATTEMPTS)] | None = None
    dead_letter: str | None = None
    backoff_ms: Annotated[tuple[Annotated[int, msgspec.Meta(ge=0, le=MAX_DURATION_MS)], ...], msgspec.Meta(max_length=100)] = (
        DEFAULT_QUEUE_SETTINGS.backoff_ms
    )


class RedriveBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of ``POST …/redrive``, which redrives up to ``limit`` dead letters that match every condition in ``filter``."""

    filter: Condition | Annotated[list[Condition], msgspec.Meta(max_length=MAX_CONDITIONS)] = []
    limit: Annotated[int, msgspec.Meta(ge=1, le=_MAX_RECORDS)] = 1000


_decode_queue = msgspec.json.Decoder(QueueBody).decode
_decode_redrive = msgspec.json.Decoder(RedriveBody).decode


# -- settings -----------------------------------------------------------------------------------------------------
def put_queue(context: Context, request: Request, parameters: tuple[bytes, ...]) -> Answer:
    """Handle ``PUT /broker/queue/{topic}/{group}``: create the queue or replace its settings."""
    require_ready(context)
    topic, group = target(context, parameters)
    body: QueueBody = decode_json(_decode_queue, request.body)
    dead_letter = _dead_letter(context, request, topic, body)
    max_attempts = (body.max_attempts or _DEFAULT_ATTEMPTS) if dead_letter else 0
    settings = QueueSettings(body.order, max_attempts, dead_letter, body.backoff_ms)

    async def run() -> Response:
        if dead_letter and dead_letter not in context.broker.state.catalogue.by_name:
            await context.broker.execute(context.broker.creation_of(dead_letter, len(topic.partitions), storage="sealed"))
        queue = await context.queues.open(topic, group, settings)
        return json_response({"ok": True, "topic": topic.name, "group": group, **_settings(queue)})

    return Work(run)


def _dead_letter(context: Context, request: Request, topic: Topic, body: QueueBody) -> str:
    """Validate and return the name of the dead-letter topic, or an empty string if there is none."""
    if body.dead_letter is None:
        if body.max_attempts is not None:
            raise invalid("max_attempts", "requires dead_letter, the topic that receives a record after its last attempt")
        return ""
    name = check_name("topic", body.dead_letter)
    request.principal.require("produce", name)
    if name == topic.name:
        raise invalid("dead_letter", "must be different from the queue's own topic")
    existing_topic = context.broker.state.catalogue.by_name.get(name)
    if existing_topic is None and not context.config.topics.auto_create:
        context.broker.topic(name)  # raises topic_not_found
    if existing_topic is not None and existing_topic.storage == ROCKET:
        raise invalid("dead_letter", "must not be a rocket topic, because its records are lost when the node stops")
    return name


def _settings(queue: Queue) -> dict[str, object]:
    settings = queue.settings
    return {
        "order": settings.order,
        "max_attempts": settings.max_attempts or None,
        "dead_letter": settings.dead_letter or None,
        "backoff_ms": settings.backoff_ms,
    }


# -- status -------------------------------------------------------------------------------------------------------
def describe_queue(context: Context, request: Request, parameters: tuple[bytes, ...]) -> Answer:
    """Handle ``GET /broker/queue/{topic}/{group}``: return the settings, the counts, and the leased and delayed records."""
    limit = Query(request.query).limit(_DEFAULT_LIMIT, _MAX_RECORDS)

    def read() -> Work:
        topic, group = target(context, parameters)
        return Work(lambda: _describe(context, topic, existing(context, topic, group), limit))

    return linearizable(context, read)


async def _describe(context: Context, topic: Topic, queue: Queue, limit: int) -> Response:
    stats = await queue_stats(context.broker, queue)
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
    body = {"ok": True, "topic": topic.name, "group": queue.group, **_settings(queue), **attrs.asdict(stats), **owners}
    return json_response({**body, **context.webhooks.queue_status(topic.name, queue.group), "records": records})


# -- redrive and purge --------------------------------------------------------------------------------------------
def redrive(context: Context, request: Request, parameters: tuple[bytes, ...]) -> Answer:
    """Handle ``POST /broker/queue/{topic}/{group}/redrive``: return dead letters to the topic, for this queue only."""
    require_ready(context)
    topic, group = target(context, parameters)
    queue = existing(context, topic, group)
    body: RedriveBody = decode_json(_decode_redrive, request.body) if request.body else RedriveBody()
    dead = queue.settings.dead_letter
    if not dead:
        raise invalid(
            "dead_letter", "this queue has no dead-letter topic to redrive from; set dead_letter in the queue's settings"
        )
    request.principal.require("consume", dead)
    request.principal.require("produce", topic.name)
    with spec_errors():
        query = QueryRequest(Source(dead, partition=0), filter=body.filter)
        refuse(query_mistakes(query))
    chosen = _letter_filter(query.conditions)

    async def run() -> Response:
        found = await redrive_letters(context.broker, context.queues, queue, topic, chosen, body.limit)
        return json_response({"ok": True, **attrs.asdict(found)})

    return Work(run)


def _letter_filter(conditions: list[Condition]) -> Callable[[LeasedRecord], bool]:
    passes = predicate(conditions) if conditions else None
    return (lambda _letter: True) if passes is None else (lambda letter: passes(_as_object(letter)))


def _as_object(letter: LeasedRecord) -> dict[str, Any]:
    """Return the object against which a redrive filter is evaluated for a dead letter."""
    try:
        check_json_complexity(letter.value)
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
    """Handle ``POST /broker/queue/{topic}/{group}/purge``: acknowledge every record that is currently in the topic."""
    require_ready(context)
    topic, group = target(context, parameters)
    queue = existing(context, topic, group)

    async def run() -> Response:
        purged, commits = 0, []
        for number, partition in enumerate(topic.partitions):
            in_flight = queue.in_flight[partition.uid]
            purged += partition.next_offset - in_flight.frontier + in_flight.size
            if partition.next_offset > 0:
                commits.append(CommitOffset(topic.topic_id, number, group, partition.next_offset - 1, True))
        if commits:
            await context.broker.execute(CommitOffsets(tuple(commits)))
        return json_response({"ok": True, "purged": purged})

    return Work(run)


_CONSUME: Final = Scope("consume", 0)
_QUEUE: Final = "/broker/queue/{topic}/{group}"
ROUTES = (
    Route("PUT", _QUEUE, put_queue, _CONSUME, summary="Create a queue or replace its settings"),
    Route("GET", _QUEUE, describe_queue, Scope("describe", 0), summary="Describe a queue and its in-flight records"),
    Route("POST", f"{_QUEUE}/redrive", redrive, _CONSUME, summary="Return dead letters to the queue"),
    Route("POST", f"{_QUEUE}/purge", purge, _CONSUME, summary="Acknowledge all records in a queue"),
)
