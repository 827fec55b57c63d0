"""The SQS operations that start, list and cancel message move tasks.

A task moves the messages of a dead-letter queue, its *source*, back to the queues that they came from or to a given destination.
``broker/queues/move_tasks.py`` stores and runs the tasks.
"""

from __future__ import annotations

import base64
import uuid
from typing import Final

import msgspec

from ayder.broker.queues.move_tasks import KEPT_TASKS, RUNNING, MoveTask
from ayder.http.sqs import requests
from ayder.http.sqs.catalog import GROUP, Call, SqsQueue, find_queue
from ayder.http.sqs.errors import SqsError, invalid_value
from ayder.http.sqs.management import Result
from ayder.runtime import clocks

_MAX_PER_SECOND: Final = 500


class _Handle(msgspec.Struct, rename="camel"):
    """The content of a task handle, the token that identifies a move task. As in Amazon SQS, it is JSON in base64."""

    task_id: str
    source_arn: str


def _handle(task: MoveTask, source_arn: str) -> str:
    return base64.b64encode(msgspec.json.encode(_Handle(task.task_id, source_arn))).decode()


def _queue_at(call: Call, parameter: str, arn: str, action: str) -> SqsQueue:
    if not arn.startswith("arn:"):
        raise invalid_value(f"You must use this format to specify the {parameter}: arn:aws:sqs:REGION:ID:NAME.")
    name = arn.rpartition(":")[2]
    call.principal.require(action, name[:128])
    queue = find_queue(call.context, name)
    if queue is None:
        message = f"The resource that you specified for the {parameter} parameter doesn't exist."
        raise SqsError("ResourceNotFoundException", message, 404)
    return queue


async def start_move_task(call: Call, body: requests.StartMoveTask) -> Result:
    context = call.context
    source = _queue_at(call, "SourceArn", body.source_arn, "consume")
    per_second = body.max_number_of_messages_per_second
    if per_second is not None:
        requests.check_range("MaxNumberOfMessagesPerSecond", per_second, 1, _MAX_PER_SECOND)
    state = context.broker.state
    origins = [
        state.catalogue.by_id[queue.topic_id].name
        for queue in state.queues.by_id.values()
        if queue.group == GROUP and queue.settings.dead_letter == source.topic.name
    ]
    if not origins:
        raise invalid_value("Source queue must be configured as a Dead Letter Queue.")
    task = MoveTask(str(uuid.uuid4()), clocks.wall_clock_ms(), per_second=per_second)
    if body.destination_arn:
        task.destination = _destination(call, source, body.destination_arn)
    else:
        for name in origins:
            call.principal.require_on_stored("produce", name, "a queue that uses this dead-letter queue")
        task.origins = origins
    context.kv.check_capacity()
    task.to_move = (await context.queues.visibility.count(source.queue)).visible
    if not await context.queues.move_tasks.start(source.queue, task):
        message = "There is already a task running. Only one active task is allowed for a source queue arn at a given time."
        raise invalid_value(message)
    return {"TaskHandle": _handle(task, call.arn_of(source.topic.name))}


def _destination(call: Call, source: SqsQueue, arn: str) -> str:
    destination = _queue_at(call, "DestinationArn", arn, "produce")
    if destination.topic is source.topic or destination.is_fifo != source.is_fifo:
        raise invalid_value("The destination must be another queue of the same type as the source.")
    return destination.topic.name


def list_move_tasks(call: Call, body: requests.ListMoveTasks) -> Result:
    source = _queue_at(call, "SourceArn", body.source_arn, "describe")
    limit = requests.check_range("MaxResults", body.max_results, 1, KEPT_TASKS)
    source_arn = call.arn_of(source.topic.name)
    results = []
    for task in call.context.queues.move_tasks.of(source.queue)[:limit]:
        fields = {
            "TaskHandle": _handle(task, source_arn) if task.status == RUNNING else None,
            "Status": task.status,
            "SourceArn": source_arn,
            "DestinationArn": call.arn_of(task.destination) if task.destination else None,
            "MaxNumberOfMessagesPerSecond": task.per_second,
            "ApproximateNumberOfMessagesMoved": task.moved,
            "ApproximateNumberOfMessagesToMove": task.to_move,
            "FailureReason": task.failure or None,
            "StartedTimestamp": task.started_ms,
        }
        results.append({name: value for name, value in fields.items() if value is not None})
    return {"Results": results}


async def cancel_move_task(call: Call, body: requests.CancelMoveTask) -> Result:
    try:
        handle = msgspec.json.decode(base64.b64decode(body.task_handle), type=_Handle)
    except (ValueError, RecursionError, msgspec.MsgspecError):
        raise invalid_value("Value for parameter TaskHandle is invalid.") from None
    source = _queue_at(call, "SourceArn", handle.source_arn, "consume")
    task = await call.context.queues.move_tasks.cancel(source.queue, handle.task_id)
    if task is None:
        raise SqsError("ResourceNotFoundException", "Task does not exist.", 404)
    return {"ApproximateNumberOfMessagesMoved": task.moved}
