"""Endpoints that pause a queue, list and look up its jobs, and cancel, run or dead-letter single jobs.

A job is a record as one queue sees it, and is identified by the record's partition and offset. A request for several jobs takes
effect for those that are in the right state and lists the others in ``refused``. It fails if no job is in the right state.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Annotated, Final, TypeVar

import msgspec

from ayder.broker.queues.dead_lettering.dead_letter_index import Position, TimedPosition
from ayder.broker.queues.dead_lettering.dead_letters import can_dead_letter, leased_records
from ayder.broker.queues.dead_lettering.failure_reasons import decrypted
from ayder.broker.queues.leasing.leased_batch import erased_offsets
from ayder.broker.queues.operations.job_list import (
    DEAD,
    FINISHED,
    LEASED,
    STATES,
    ListedJob,
    UnfinishedJobs,
    dead_again,
    dead_job,
    dead_jobs,
    newest_dead_jobs,
)
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic
from ayder.broker.writing.request_keys import begin, expect
from ayder.http.access.audit import audit_request
from ayder.http.api import queues as api
from ayder.http.api.errors import Refusal
from ayder.http.context import Context, linearizable, require_ready
from ayder.http.encoding.large_pages import join_messages
from ayder.http.handlers.queues.failure_cause import FAILURE_CAUSE, failure_of, warn_of_unknown_cause
from ayder.http.handlers.queues.responses import lease_lost_error, ranges_of, rejected_receipts
from ayder.http.handlers.queues.routes import (
    CONSUME,
    MAX_REASON_LENGTH,
    QUEUE_ERRORS,
    QUEUE_PATH,
    QUEUE_READ_ERRORS,
    existing,
    require_workers,
    target,
)
from ayder.http.messages import HandlerResult, Request, Response, Work, json_response
from ayder.http.parsing.parameter_types import Flag, Limit, Text
from ayder.http.parsing.params import Query, decode_struct, invalid
from ayder.http.router import Audit, Route, Scope
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.failures import OTHER, FailureReport
from ayder.model.job_refusals import explain_refusal
from ayder.model.queue_ops import QueueOpKind
from ayder.model.records import partition_uid

_Start = TypeVar("_Start")

MAX_JOBS: Final = 1000
_DEFAULT_LIMIT: Final = 100
_MAX_DIGITS: Final = 19
_AFTER_NEWEST: Final = TimedPosition(1 << 63, Position(0, 0))
_NOT_LEASED: Final = "not_leased"
JOB_ERRORS: Final = (*QUEUE_ERRORS, ErrorCode.WRONG_JOB_STATE)

_STATE: Final = Text("state", "List only jobs in this state; by default, all but dead ones", choices=STATES)
_LIMIT: Final = Limit(description="Maximum number of jobs", most=MAX_JOBS)
_CURSOR: Final = Text("cursor", "The `next_cursor` of the previous page")
_NEWEST_FIRST: Final = Flag("newest_first", "1: with `state=dead`, begin with the newest dead letter", as_integer=True)
_DETAILS: Final = Flag("details", "1: also return the record and the stored failure", as_integer=True)


class JobId(msgspec.Struct, forbid_unknown_fields=True):
    """A job, identified by the position of its record in the queue's topic."""

    partition: Annotated[int, msgspec.Meta(ge=0, le=(1 << 16) - 1)]
    offset: Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


JobIds = Annotated[list[JobId], msgspec.Meta(min_length=1, max_length=MAX_JOBS)]


class JobsBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a cancel or run-now request."""

    jobs: JobIds


class DeadLetterBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a dead-letter request. A worker gives `receipts`; an operator, who has none, gives `jobs`."""

    receipts: Annotated[list[str], msgspec.Meta(min_length=1, max_length=MAX_JOBS)] | None = None
    jobs: JobIds | None = None
    reason: Annotated[str, msgspec.Meta(max_length=MAX_REASON_LENGTH)] = ""


_decode_cursor = msgspec.msgpack.Decoder(tuple[int, JobId]).decode
_decode_newest_cursor = msgspec.msgpack.Decoder(tuple[int, TimedPosition]).decode


def positions_of(jobs: Sequence[JobId]) -> list[Position]:
    return sorted({Position(job.partition, job.offset) for job in jobs})


def position_fields(position: Position) -> api.JobPosition:
    return api.JobPosition(partition=position.partition, offset=position.offset)


def rejected_jobs(reasons: Mapping[Position, str], requested: int) -> list[api.RefusedJob]:
    """Return a response's ``refused`` list, given the reason for each rejected job.

    ``requested`` is the number of jobs in the request. Raises ``AyderError`` (wrong_job_state) if all of them were rejected.
    """
    refused = [api.RefusedJob(**position_fields(position), reason=reasons[position]) for position in sorted(reasons)]
    if len(refused) == requested:
        (partition, offset), reason = min(reasons.items())
        message = f"job {partition}:{offset} was not changed, because {explain_refusal(reason)}"
        if requested > 1:
            message += "; the other jobs were refused too"
        raise AyderError(ErrorCode.WRONG_JOB_STATE, message, refused=refused)
    return refused


def queue_in_path(context: Context, parameters: tuple[bytes, ...]) -> tuple[Topic, Queue]:
    """Return the topic and the existing queue that a path names. Raises ``AyderError``."""
    topic, group = target(context, parameters)
    return topic, existing(context, topic, group)


# -- pause and resume ---------------------------------------------------------------------------------------------
def pause(context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
    return _set_paused(context, request, parameters, is_paused=True)


def resume(context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
    return _set_paused(context, request, parameters, is_paused=False)


def _set_paused(context: Context, request: Request, parameters: tuple[bytes, ...], *, is_paused: bool) -> HandlerResult:
    require_ready(context)
    topic, queue = queue_in_path(context, parameters)
    if is_paused:
        require_workers(queue, "stop them instead")

    def response() -> api.QueuePaused:
        return api.QueuePaused(ok=True, paused=is_paused, in_flight=sum(records.leased for records in queue.in_flight.values()))

    async def run() -> Response:
        expect(response())
        await context.queues.set_paused(queue, topic, is_paused=is_paused)
        return json_response(response())

    return Work(run)


# -- single jobs --------------------------------------------------------------------------------------------------
def cancel(context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
    def response(changed: int, refused: list[api.RefusedJob]) -> Response:
        return json_response(api.Cancelled(ok=True, cancelled=changed, refused=refused))

    return _change(context, request, parameters, QueueOpKind.CANCEL, response)


def run_now(context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
    def response(changed: int, refused: list[api.RefusedJob]) -> Response:
        return json_response(api.MadeDue(ok=True, due=changed, refused=refused))

    return _change(context, request, parameters, QueueOpKind.RUN_NOW, response)


def _change(
    context: Context,
    request: Request,
    parameters: tuple[bytes, ...],
    kind: QueueOpKind,
    response: Callable[[int, list[api.RefusedJob]], Response],
) -> HandlerResult:
    require_ready(context)
    topic, queue = queue_in_path(context, parameters)
    positions = positions_of(decode_struct(JobsBody, request.body).jobs)
    require_workers(queue, "to skip a record, use `ayder group seek`")

    async def run() -> Response:
        begin()
        refused = rejected_jobs(await context.queues.change_records(queue, topic, kind, positions), len(positions))
        return response(len(positions) - len(refused), refused)

    return Work(run)


def dead_letter(context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
    warn_of_unknown_cause(request)
    require_ready(context)
    topic, queue = queue_in_path(context, parameters)
    body = decode_struct(DeadLetterBody, request.body)
    if (body.receipts is None) == (body.jobs is None):
        raise invalid("receipts", "give either receipts or jobs")
    require_workers(queue, "they dead-letter a record themselves, after its last attempt")
    if not can_dead_letter(queue, context.broker.state.catalogue, context.config.topics):
        raise invalid("dead_letter", "this queue has no usable dead-letter topic; set dead_letter in the queue's settings")
    if body.jobs is not None:  # an operator's request, which is audited; a worker sends receipts instead
        audit_request(request, "Dead-letter leased jobs")
        return Work(partial(_dead_letter_jobs, context, topic, queue, positions_of(body.jobs), body.reason))
    ranges = ranges_of(list(dict.fromkeys(body.receipts or ())), queue)

    async def run() -> Response:
        begin()
        result = await context.queues.dead_letter(queue, topic, ranges, failure_of(request, body.reason))
        refused = rejected_receipts(result)
        if not result.dead:
            raise lease_lost_error(refused)
        return json_response(api.DeadLettered(ok=True, dead=result.dead, refused=[Refusal(**entry) for entry in refused]))

    return Work(run)


async def _dead_letter_jobs(context: Context, topic: Topic, queue: Queue, positions: Sequence[Position], reason: str) -> Response:
    ranges = []
    reasons = {}
    for position in positions:
        records = queue.in_flight.get(partition_uid(topic.topic_id, position.partition))
        if records is not None and (lease := records.lease_of(position.offset)):
            ranges.append((position.partition, position.offset, 1, lease))
        else:
            reasons[position] = _NOT_LEASED
    begin()
    result = await context.queues.dead_letter(
        queue, topic, ranges, FailureReport(reason or "dead-lettered by an operator", OTHER)
    )
    reasons.update({Position(partition, offset): why for partition, _, offset, why in result.rejected})
    refused = [Refusal(**entry) for entry in rejected_jobs(reasons, len(positions))]
    return json_response(api.DeadLettered(ok=True, dead=result.dead, refused=refused))


# -- listing ------------------------------------------------------------------------------------------------------
def list_jobs(context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
    query = Query(request.query)
    state = _STATE.read(query)
    limit = _LIMIT.read(query, _DEFAULT_LIMIT)
    cursor = _CURSOR.read(query)
    is_newest_first = _NEWEST_FIRST.read(query)
    if is_newest_first and state != DEAD:
        raise invalid("newest_first", "applies only with state=dead")

    async def read() -> Response:
        topic, queue = queue_in_path(context, parameters)
        if state == DEAD:  # ``listed`` is the topic that the cursor points into, here the dead-letter topic
            if queue.settings.dead_letter:
                request.principal.require_on_stored("read", queue.settings.dead_letter, "the dead-letter topic")
            listed = context.queues.dead_letters.topic_of(queue) or topic
            if is_newest_first:
                return await _list_newest(context, queue, topic, listed, cursor, limit)
            start = _first_position(cursor, listed)
            jobs, following = await dead_jobs(context.fetcher, context.queues.dead_letters, queue, topic, start, limit)
        else:
            listed = topic
            jobs, following = await unfinished_jobs(context, queue, topic, state).page(_first_position(cursor, listed), limit)
        next_cursor = None if following is None else _cursor(listed, JobId(*following))
        return json_response(
            api.JobList(ok=True, jobs=[_job_fields(context, queue, job) for job in jobs], next_cursor=next_cursor)
        )

    return linearizable(context, lambda: Work(read))


async def _list_newest(context: Context, queue: Queue, topic: Topic, listed: Topic, cursor: str, limit: int) -> Response:
    start = _parse_cursor(cursor, listed, _decode_newest_cursor) if cursor else _AFTER_NEWEST
    jobs, following = await newest_dead_jobs(context.fetcher, context.queues.dead_letters, queue, topic, start, limit)
    fields = [_job_fields(context, queue, job) for job in jobs]
    next_cursor = None if following is None else _cursor(listed, following)
    return json_response(api.JobList(ok=True, jobs=fields, next_cursor=next_cursor, newest_first=True))


def get_job(context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
    position = Position(_path_number("partition", parameters[2]), _path_number("offset", parameters[3]))
    with_details = _DETAILS.read(Query(request.query))

    async def read() -> Response:
        topic, queue = queue_in_path(context, parameters)
        if position.offset >= topic.require_partition(position.partition).next_offset:
            message = f"topic {topic.name!r} has no record {position.partition}:{position.offset}"
            raise AyderError(ErrorCode.JOB_NOT_FOUND, message, topic=topic.name, **position._asdict())
        # A job only moves from the queue to the dead letters, so searching in this order cannot miss it.
        job = await unfinished_jobs(context, queue, topic, "").one(position)
        index = context.queues.dead_letters
        dead = index.topic_of(queue)
        may_read_dead = request.principal.allows("read", queue.settings.dead_letter)
        job = job or await dead_job(context.fetcher, index, queue, topic, position)
        if job is None or (job.state == DEAD and not may_read_dead):
            fields = api.Job(ok=True, **position_fields(position), state=FINISHED if job is None else DEAD)
            job = None
        else:
            fields = api.Job(ok=True, **_job_fields(context, queue, job))
        if fields["state"] == FINISHED and (successor := await dead_again(context.fetcher, index, queue, topic, position)):
            fields["dead_again"] = position_fields(successor)

        if not with_details:
            return json_response(fields)
        if job is not None and job.dead_letter is not None and dead is not None:  # retention may have deleted the original
            return await _with_record(context, queue, dead, job.dead_letter, fields)
        return await _with_record(context, queue, topic, position, fields)

    return linearizable(context, lambda: Work(read))


async def _with_record(context: Context, queue: Queue, source: Topic, position: Position, fields: api.Job) -> Response:
    """Respond with a job's ``fields``, its record in ``source`` and its stored failure, unless the record is gone."""
    partition = source.partitions[position.partition]
    page = await context.fetcher.fetch(partition, position.offset, 1, 1)
    if not page.count or page.start_offset != position.offset or erased_offsets(page):
        return json_response(fields)

    records = queue.in_flight.get(partition.uid)
    if records is not None and (failure := records.failures.get(position.offset)):
        fields["last_failure"] = {"attempt": failure.attempt, "reason": decrypted(failure, next(leased_records(page, 0)))}
    fields["record_topic"] = source.name
    start = msgspec.json.encode(fields).removesuffix(b"}") + b',"record":'
    return Response(200, await join_messages(page.slices, start, [b"}}"], b64=False))


def _path_number(name: str, text: bytes) -> int:
    if not text.isdigit() or len(text) > _MAX_DIGITS:
        raise invalid(name, f"must be a whole number of at most {_MAX_DIGITS} digits")
    return int(text)


def unfinished_jobs(context: Context, queue: Queue, topic: Topic, state: str) -> UnfinishedJobs:
    broker = context.broker
    return UnfinishedJobs(context.fetcher, queue, topic, state, broker.driver.clock_ms(), broker.state.timestamps.correction_ms)


def _cursor(listed: Topic, position: JobId | TimedPosition) -> str:
    """Encode a position in ``listed``, which is the queue's topic or, for dead jobs, its dead-letter topic."""
    return base64.urlsafe_b64encode(msgspec.msgpack.encode((listed.topic_id, position))).decode().rstrip("=")


def _first_position(cursor: str, listed: Topic) -> Position:
    if not cursor:
        return Position(0, 0)
    job = _parse_cursor(cursor, listed, _decode_cursor)
    return Position(job.partition, job.offset)


def _parse_cursor(text: str, listed: Topic, decode: Callable[[bytes], tuple[int, _Start]]) -> _Start:
    try:
        topic_id, start = decode(base64.urlsafe_b64decode(text + "=="))
    except (ValueError, msgspec.MsgspecError, RecursionError):
        raise invalid("cursor", "must be the next_cursor of a list of jobs") from None
    if topic_id != listed.topic_id:
        raise invalid("cursor", "belongs to another list, or to a topic that was deleted; start again without it")
    return start


def _job_fields(context: Context, queue: Queue, job: ListedJob) -> api.ListedJob:
    fields: api.ListedJob = {
        **position_fields(job.position),
        "state": job.state,
        "attempt": job.attempt,
        "ends_in_ms": job.ends_in_ms,
        "reason": job.reason,
        "timestamp_ms": job.timestamp_ms,
        "key": job.key.decode("utf-8", "replace"),
        "preview": job.value.decode("utf-8", "replace"),
        "value_bytes": job.value_bytes,
    }
    if job.dead_letter is not None:
        fields["dead_letter"] = position_fields(job.dead_letter)
    if job.state == LEASED and (holder := context.queues.holder(queue, job.lease)):
        fields["worker"] = holder.worker
        fields["running_ms"] = holder.running_ms
    return fields


_post = partial(Route, "POST", scope=CONSUME)
_pause_or_resume = partial(_post, response=api.QueuePaused, errors=(*QUEUE_ERRORS, ErrorCode.INVALID_JSON))
_change_jobs = partial(_post, request=JobsBody, errors=JOB_ERRORS)
ROUTES = (
    _pause_or_resume(f"{QUEUE_PATH}/pause", pause, summary="Stop delivering a queue's records"),
    _pause_or_resume(f"{QUEUE_PATH}/resume", resume, summary="End a queue's pause or hold"),
    Route(
        "GET",
        f"{QUEUE_PATH}/jobs",
        list_jobs,
        Scope("read", 0),
        summary="List a queue's jobs by state",
        parameters=(_STATE, _LIMIT, _CURSOR, _NEWEST_FIRST),
        response=api.JobList,
        errors=(*QUEUE_READ_ERRORS, ErrorCode.STORAGE_DAMAGED),
    ),
    Route(
        "GET",
        f"{QUEUE_PATH}/jobs/{{partition}}/{{offset}}",
        get_job,
        Scope("read", 0),
        summary="Get the state of one job",
        parameters=(_DETAILS,),
        response=api.Job,
        errors=(*QUEUE_READ_ERRORS, ErrorCode.PARTITION_NOT_FOUND, ErrorCode.JOB_NOT_FOUND, ErrorCode.STORAGE_DAMAGED),
    ),
    _change_jobs(f"{QUEUE_PATH}/cancel", cancel, summary="Cancel jobs that no worker is processing", response=api.Cancelled),
    _change_jobs(f"{QUEUE_PATH}/run-now", run_now, summary="End the delay or backoff of jobs", response=api.MadeDue),
    _post(
        f"{QUEUE_PATH}/dead-letter",
        dead_letter,
        summary="Dead-letter leased jobs without retrying them",
        audit=Audit.BY_HANDLER,
        settles_leases=True,
        request=DeadLetterBody,
        parameters=(FAILURE_CAUSE,),
        response=api.DeadLettered,
        errors=(*JOB_ERRORS, ErrorCode.LEASE_LOST, ErrorCode.STORAGE_DAMAGED),
    ),
)
