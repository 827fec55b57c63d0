"""The endpoint that deletes one queue, without the other queues and offsets of its group."""

from __future__ import annotations

from typing import Final

from ayder.broker.idle_groups import remove_queue
from ayder.http.api import queues as api
from ayder.http.api.errors import WRITE_ERRORS
from ayder.http.context import Context, linearizable, require_ready
from ayder.http.handlers.queues.routes import CONSUME, QUEUE_PATH, target
from ayder.http.messages import HandlerResult, Request, Response, Work, json_response
from ayder.http.router import Route
from ayder.model.errors import ErrorCode

_LIVE_WORKER: Final = (
    "a worker was using this queue in the last minute; if it is still running, it will start the queue again from the "
    "beginning of the topic, with default settings, so stop it and delete the queue again"
)


def delete_queue(context: Context, _request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
    require_ready(context)
    topic, group = target(context, parameters)

    async def run() -> Response:
        queue = context.queues.find(topic, group)
        fields = api.QueueDeleted(ok=True, topic=topic.name, group=group, deleted=queue is not None)
        if queue is not None:
            if context.queues.has_live_worker(queue):
                fields["warning"] = _LIVE_WORKER
            await remove_queue(context.broker.state, context.proposer, queue, topic)
        return json_response(fields)

    return linearizable(context, lambda: Work(run))  # a deposed leader must not say that there is no such queue


ROUTE = Route(
    "DELETE",
    QUEUE_PATH,
    delete_queue,
    CONSUME,
    summary="Delete a queue",
    response=api.QueueDeleted,
    errors=(*WRITE_ERRORS, ErrorCode.TOPIC_NOT_FOUND, ErrorCode.NOT_SUPPORTED),
)
