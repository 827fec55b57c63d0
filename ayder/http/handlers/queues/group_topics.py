"""Handlers that set a group's dead-letter topic for one of its topics, and that remove a topic from a group.

Consumers count attempts themselves, and write a dead letter with its commit (``transaction_plan.py``). The dead-letter topic is
a setting of a queue without workers (``Queue.is_for_consumers``), so that the endpoints of queues list, redrive and discard the
dead letters, and erasures find them.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from ayder.broker.groups.idle_groups import removal, remove_from_topic
from ayder.broker.local_state.group_activity import now_ms
from ayder.broker.queues.dead_lettering.dead_letters import can_hold_dead_letters
from ayder.broker.rocket.topics import ROCKET
from ayder.broker.sharing.unshared import RUNNING_MS
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic
from ayder.broker.writing.request_keys import expect
from ayder.http.access.webhook_queues import require_group
from ayder.http.api import groups as api
from ayder.http.api.annotations import LOGGED
from ayder.http.api.errors import WRITE_ERRORS
from ayder.http.context import Context, linearizable, require_ready
from ayder.http.handlers.consume.group_reads import has_commit
from ayder.http.handlers.queues.routes import target
from ayder.http.handlers.queues.settings import HIDE_LETTERS, check_dead_letter, require_no_hidden_letters
from ayder.http.handlers.shared.lookups import path_name
from ayder.http.handlers.shared.running_readers import FORCE, check_readers
from ayder.http.messages import HandlerResult, Request, Response, Work, json_response
from ayder.http.parsing.params import Query, decode_struct, invalid
from ayder.http.router import Route, Scope
from ayder.model.commands import QueueSettings
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import topic_of

_PATH: Final = "/broker/groups/{group}/topics/{topic}"


class GroupTopicBody(msgspec.Struct, forbid_unknown_fields=True):
    """Body of ``PUT /broker/groups/{group}/topics/{topic}``."""

    dead_letter: Annotated[str, LOGGED]
    """The topic for the records on which the group's consumers give up."""


def set_dead_letter(context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
    """Handle ``PUT /broker/groups/{group}/topics/{topic}``."""
    require_ready(context)
    group_name, topic_name = parameters
    name = decode_struct(GroupTopicBody, request.body).dead_letter

    def change(settings: QueueSettings) -> QueueSettings:
        return msgspec.structs.replace(settings, dead_letter=name, max_attempts=0)

    async def run() -> Response:
        topic, group = target(context, (topic_name, group_name))
        require_group(context, request.principal, topic.name, group)
        check_dead_letter(context, request, topic, name)
        queue = context.queues.find(topic, group)
        if queue is not None and context.queues.has_live_worker(queue, within_ms=RUNNING_MS):
            text = f"workers use topic {topic.name!r} as the queue {group!r}; nothing happened. Stop them, or use another group"
            raise AyderError(ErrorCode.QUEUE_BUSY, text, group=group)

        await require_no_hidden_letters(context, request, topic, group, name)
        await context.queues.writer.dead_letter_topic(name, topic)
        response = api.GroupTopic(ok=True, group=group, topic=topic.name, dead_letter=name)
        if queue is None or queue.settings != change(queue.settings):  # every member sends this request
            expect(response)
            await context.queues.update(topic, group, change)
        return json_response(response)

    return linearizable(context, lambda: Work(run))


async def dead_letter_target(context: Context, topic: Topic, group: str) -> tuple[Queue, Topic]:
    """Return the group's queue and its dead-letter topic, which is created if necessary. Raises ``AyderError``.

    The error is never topic_not_found, which would tell a consumer that the topic that it reads was deleted.
    """
    queue = context.queues.find(topic, group)
    if queue is None or not queue.settings.dead_letter:
        path = _PATH.format(group=group, topic=topic.name)
        raise invalid("dead_letter", f"the group has no dead-letter topic; nothing happened. Set one with PUT {path}")

    name = queue.settings.dead_letter
    catalogue = context.broker.state.catalogue
    if name not in catalogue.by_name and can_hold_dead_letters(name, catalogue, context.config.topics):
        await context.proposer.ensure_topic(context.proposer.creation_of(name, len(topic.partitions), storage="sealed"))
    dead = catalogue.by_name.get(name)
    if dead is None or dead.storage == ROCKET:
        text = "the group's dead-letter topic is a rocket topic, or cannot be created automatically; nothing happened"
        raise invalid("dead_letter", text)
    return queue, dead


def remove_topic(context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
    """Handle ``DELETE /broker/groups/{group}/topics/{topic}``: delete the group's offsets and queue in one topic."""
    require_ready(context)
    group = path_name("group", parameters[0])
    name = path_name("topic", parameters[1])
    require_group(context, request.principal, name, group)
    is_forced = FORCE.read(Query(request.query))

    async def run() -> Response:
        topic = context.broker.topic(name)
        activity = context.broker.group_activity
        queue = context.queues.find(topic, group)
        warning = check_readers(context, group, [] if queue is None else [queue], {topic.topic_id}, is_forced=is_forced)
        is_stored = has_commit(context, topic, group) or queue is not None
        was_read = topic.topic_id in activity.uncommitted.get(group, ())
        response = api.GroupTopicDeleted(ok=True, group=group, topic=name, deleted=is_stored or was_read)
        if warning := warning or _removal_warning(context, group, topic):
            response["warning"] = warning

        if topic.storage == ROCKET:
            offsets = context.rocket.committed().committed.get(group, {})
            in_topic = {uid: offset for uid, offset in offsets.items() if topic_of(uid) == topic.topic_id}
            context.rocket.commit(tuple(removal(group, in_topic)))
        elif is_stored:
            expect(response)
            await remove_from_topic(context.broker.state, context.proposer, group, topic)
        activity.forget_read(group, topic.topic_id)
        return json_response(response)

    return linearizable(context, lambda: Work(run))  # a deposed leader must not say that there is nothing to delete


def _removal_warning(context: Context, group: str, topic: Topic) -> str:
    """Return a warning if a consumer that does not share may still read the topic, or dead letters may remain, or ``""``."""
    if consumer := context.broker.group_activity.unshared.running(group, topic.topic_id, now_ms()):
        return f"the consumer {consumer} still reads {topic.name}, and its next commit will add the topic to the group again"
    queue = context.queues.find(topic, group)
    if queue is not None and queue.settings.dead_letter:
        return f"any dead letters stay in {queue.settings.dead_letter}, but the queue that could redrive them was deleted"
    return ""


ROUTES = (
    Route(
        "PUT",
        _PATH,
        set_dead_letter,
        Scope("consume", 1),
        summary="Set a consumer group's dead-letter topic",
        parameters=(HIDE_LETTERS,),
        request=GroupTopicBody,
        response=api.GroupTopic,
        errors=(
            *WRITE_ERRORS,
            ErrorCode.TOPIC_NOT_FOUND,
            ErrorCode.NOT_SUPPORTED,
            ErrorCode.QUEUE_BUSY,
            ErrorCode.CONDITION_FAILED,
        ),
    ),
    Route(
        "DELETE",
        _PATH,
        remove_topic,
        Scope("consume", 1),
        summary="Delete a consumer group's offsets in one topic",
        parameters=(FORCE,),
        response=api.GroupTopicDeleted,
        errors=(*WRITE_ERRORS, ErrorCode.TOPIC_NOT_FOUND, ErrorCode.CONDITION_FAILED),
    ),
)
