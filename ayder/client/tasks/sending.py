"""Sends a job to its queue. ``claims.py`` explains unique and debounced jobs."""

from __future__ import annotations

import logging
import time
import zlib
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import TypedDict

from ayder.client import tracing
from ayder.client.errors import AyderError, Conflict, Forbidden, Unavailable
from ayder.client.operations.batches import batch_call
from ayder.client.records import Delay, Message, as_bytes, seconds_of
from ayder.client.requests.plans import Plan, Reply
from ayder.client.requests.retry_policy import Call, RetryPolicy, json_with_warning
from ayder.client.tasks.claims import Claim
from ayder.client.tasks.definitions import PRIORITIES, Definition, check_integer, check_name, check_text
from ayder.client.tasks.messages import TaskMessage, new_id, parse
from ayder.client.tasks.store import RETENTION_S, JobId, Store

MAX_DEBOUNCE_CONFLICTS = 3

logger = logging.getLogger("ayder.client")


@dataclass(frozen=True, slots=True)
class SendOptions:
    """The arguments of ``Task.using``."""

    queue: str
    priority: int
    delay: Delay | None = None
    key: str | bytes | None = None
    unique: str | None = None
    debounce: str | None = None
    tenant: str | None = None

    def __post_init__(self) -> None:
        check_name("queue", self.queue)
        check_integer("priority", self.priority, 0, PRIORITIES - 1)
        Message(b"", self.key, delay=self.delay).fields()  # checks both, also in eager mode
        if self.unique is not None:
            check_text("unique", self.unique)
        if self.debounce is not None:
            check_text("debounce", self.debounce)
        if self.tenant is not None:
            check_text("tenant", self.tenant)
        if self.unique and self.debounce:
            raise ValueError("a job cannot be both unique and debounced")

    @property
    def delay_s(self) -> float:
        if isinstance(self.delay, datetime):
            return max(0.0, self.delay.timestamp() - time.time())
        return seconds_of("delay", self.delay or 0)


class Placement(TypedDict, total=False):
    partition: int
    priority: int


def check_placement(store: Store, options: SendOptions) -> None:
    is_fair = options.queue in store.fair_queues
    if is_fair and options.priority:
        raise ValueError(f"a job cannot have a priority in {options.queue}, which is a fair queue")
    if options.tenant and not is_fair:
        raise ValueError(f"a job cannot have a tenant in {options.queue}, which is not among the application's fair_queues")


def placement(store: Store, options: SendOptions, tenant: str | None) -> Placement:
    partitions = store.fair_queues.get(options.queue)
    if partitions is None:
        return {"priority": options.priority}
    return {"partition": zlib.crc32((tenant or "").encode(errors="surrogatepass")) % partitions}


def failure_job(
    handler: Definition, value: bytes, reason: str, key: bytes, unique_part: str = ""
) -> tuple[TaskMessage, SendOptions]:
    """Return the job that calls an ``on_failure`` task for the job with this ``value``."""
    failed = parse(value)  # again, because the task may have changed its arguments
    arguments = failed.task, failed.args, failed.kwargs, reason
    message = TaskMessage(handler.name, arguments, {}, new_id(unique_part, is_workflow=handler.is_workflow), tenant=failed.tenant)
    return message, SendOptions(handler.queue, handler.priority, key=key or None)


def send(store: Store, message: TaskMessage, options: SendOptions, timeout: float | None = None) -> JobId:
    """Send a job, and return it, or the unfinished job that already has its unique name.

    ``timeout`` replaces the client's, for a job that has no name and is not in a fair queue.
    """
    token = tracing.sent_task.set(message.task)
    try:
        if message.debounce:
            return _send_debounced(store, message, options)
        if message.unique:
            return _send_unique(store, message, options)
        return _send(store, message, options, timeout)
    except AyderError as error:
        _explain_if_undeployed(error, store.topic_name(options.queue))
        raise
    finally:
        tracing.sent_task.reset(token)


def _explain_if_undeployed(error: AyderError, topic: str) -> None:
    if error.code == "topic_not_found" or error.details.get("parameter") == "priority":
        error.message = f"{topic} is not deployed; run `ayder tasks deploy`"
        error.args = (error.message,)
        error.add_note("With only the client, run `python -m ayder.client.tasks deploy`; in Django, `manage.py ayder_deploy`.")
    elif "partition" in error.code:
        error.add_note(f"Has {topic} been deployed as a fair queue, with this number of partitions?")


def produce(policy: RetryPolicy, store: Store, message: TaskMessage, options: SendOptions, request_key: str) -> Plan[JobId]:
    """Append a job's record. This must not create a missing topic, which would get the wrong settings.

    A node never does that for a record with a priority, even 0. A fair queue has no priorities, so it takes a transaction.
    """
    topic = store.topic_name(options.queue)
    record = Message(message.encode(), options.key, delay=options.delay, **placement(store, options, message.tenant))

    def job_of(reply: Reply) -> JobId:
        (receipt,) = json_with_warning(reply)["results"]
        return JobId(options.queue, receipt["partition"], receipt.get("first_offset", receipt.get("offset")), message.id)

    if options.queue in store.fair_queues:
        body = as_bytes({"operations": [{"produce": {"topic": topic, **record.fields()}}]})
        call = Call("POST", "/broker/transaction", job_of, body=body, headers={"idempotency-key": request_key})
        return _transact(policy, call, topic)
    call = batch_call(f"/broker/topics/{topic}", record.line(), request_key, job_of)
    return tracing.traced_send(policy, call, topic, [record]) if tracing.is_enabled() else policy.execute(call)


def _transact(policy: RetryPolicy, call: Call[JobId], topic: str) -> Plan[JobId]:
    """A transaction's idempotency key takes space in the KV store. If that is full, the job is sent without retries."""

    def execute(call: Call[JobId]) -> Plan[JobId]:
        if tracing.is_enabled():
            return tracing.traced_transaction(policy, call, [topic], may_change_body=True)
        return policy.execute(call)

    try:
        return (yield from execute(call))
    except Unavailable as error:
        if error.code != "kv_full":
            raise
    return (yield from execute(replace(call, headers={}, repeatable=False)))


def _send(store: Store, message: TaskMessage, options: SendOptions, timeout: float | None = None) -> JobId:
    if options.queue in store.fair_queues:
        session = store.session
        job: JobId = session.backend.run(produce(session.policy, store, message, options, session.new_key()))
        return job

    # Only the client's public methods are used, because applications test with a mock of it.
    topic = store.client.topic(store.topic_name(options.queue))
    receipt = topic.send(message.encode(), key=options.key, priority=options.priority, delay=options.delay, timeout=timeout)
    return JobId(options.queue, receipt.partition, receipt.offset, message.id)


def _send_debounced(store: Store, message: TaskMessage, options: SendOptions) -> JobId:
    claim = Claim(store, message)
    topic = store.topic_name(options.queue)
    value = message.encode()

    def send_with_claim(*, is_conditional: bool) -> JobId:
        lifetime_s = max(claim.remaining_s(), RETENTION_S + options.delay_s)
        version = claim.version if is_conditional else None
        with store.client.transaction() as changes:
            changes.send(topic, value, key=options.key, delay=options.delay, **placement(store, options, message.tenant))
            changes.put(store.names_namespace, claim.key, message.id, ttl=lifetime_s, cas=version)
        receipt = changes.results[0]
        return JobId(options.queue, receipt["partition"], receipt["offset"], message.id)

    for _ in range(MAX_DEBOUNCE_CONFLICTS):
        with suppress(Conflict):
            return send_with_claim(is_conditional=True)
    # A busy name must not starve a sender. At worst, a simultaneous call with a much longer delay gets a run too.
    return send_with_claim(is_conditional=False)


def _send_unique(store: Store, message: TaskMessage, options: SendOptions) -> JobId:
    claim = Claim(store, message)
    if holder := claim.holder():
        message.encode()  # invalid arguments are an error whether or not the job is sent
        return holder
    job = _send(store, message, options)

    # The job has been sent, so no error may say otherwise. If it stays in the queue, its worker decides whether it runs.
    try:
        holder = claim.offer(job, options.delay_s)
        if holder != job:
            store.queue(job.queue).cancel(job.position)
    except (Conflict, Forbidden):  # a worker has the job already, or the token may not cancel it
        return job
    except AyderError as error:
        logger.warning("%s (job %s) was sent, but a worker must claim its unique name: %s", message.task, job.place, error)
        return job
    return holder
