"""Handler of transactions: several operations on topics, groups and keys that all take effect, or none does.

Owns: the request, the checks that need no look at the log's end, the answer. Must not know: when a transaction is judged, how it
gets into the log (``broker/transactions.py``).

Each operation is written as its own call takes it, and needs the scope of that call. Source: docs/http/transactions.md; ADR 0033.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

import msgspec

from ayder.broker.operations import Append, Commit, CommitAll, KeyChange, Operation, Settle
from ayder.broker.state.machine import Result
from ayder.broker.transactions import Transaction, decode_outcome
from ayder.http.awaiting import response_of
from ayder.http.calls.action_bodies import MAX_INLINE_BYTES, decode_in_thread
from ayder.http.calls.commit import make_room
from ayder.http.calls.receipts import WriteReceipt, ack_options
from ayder.http.calls.transaction_plan import Plan, TransactionBody, begin
from ayder.http.context import Context, require_ready
from ayder.http.errors import error_response
from ayder.http.long_work import run_first_steps, run_steps
from ayder.http.messages import Answer, Request, Response, Work
from ayder.http.params import Query, decode_json
from ayder.http.router import Body, Route, Scope
from ayder.kv.backend import KvDamaged
from ayder.kv.commands import KvDecided, namespace_prefix
from ayder.kv.idempotency import DIGEST_BYTES, Use
from ayder.kv.transactions import NO_USE, first_outcome
from ayder.model.commands import KV_PUT, TRANSACTIONS_LEVEL, CommitOffset, CommitOffsets, TopicSchema
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_steps import QueueOpKind

__all__ = ["ROUTES", "TransactionBody"]

_OPERATION_BYTES: Final = 64
"""Headers and columns of one operation in the log, about."""
_decode = msgspec.json.Decoder(TransactionBody).decode
_encode = msgspec.json.Encoder().encode


# -- the answer ---------------------------------------------------------------------------------------------------
class _Summary(NamedTuple):
    """The parts of a plan that the response needs. The plan itself is not kept, because it holds the records."""

    has_idempotency_key: bool
    operations: Sequence[Operation]
    ttls_ms: Sequence[int]


class _Receipt(WriteReceipt):
    """The response to a transaction. ``detail`` is a ``_Summary``. Implements ``ResultWaiter``."""

    def applied(self, result: Result, log_index: int) -> None:
        """See ``ResultWaiter``."""
        assert isinstance(result, KvDecided), result
        outcome = decode_outcome(result.outcome)
        error = outcome.error
        if error is not None:
            if self.detail.has_idempotency_key:
                error.details["duplicate"] = result.duplicate
            self.resolve(error_response(error))
            return
        tail = b',"duplicate":%b' % (b"true" if result.duplicate else b"false") if self.detail.has_idempotency_key else b""
        results = _encode(self._results(result, outcome.offsets))
        facts = (results, self.context.claims.committed, log_index, tail)
        self.committed(b'{"ok":true,"results":%b,%b,"batch_id":%d%b}' % facts, log_index)

    def _results(self, result: KvDecided, offsets: Sequence[tuple[int, int]]) -> list[dict[str, object]]:
        """What each operation did, in their order."""
        found = list[dict[str, object]]()
        placed, changed = iter(offsets), iter(zip(result.versions, self.detail.ttls_ms, strict=True))
        now_ms = result.log_time_ms + self.context.broker.state.timestamps.correction_ms
        for operation in self.detail.operations:
            if isinstance(operation, Append):
                partition, offset = next(placed)
                found.append({"partition": partition, "offset": offset})
            elif isinstance(operation, KeyChange):
                version, ttl_ms = next(changed)
                if operation.tag == KV_PUT:
                    found.append({"cas": version, **({"expires_at_ms": now_ms + ttl_ms} if ttl_ms else {})})
                else:
                    found.append({"deleted": version > 0, **({"revision": version} if version else {})})
            elif isinstance(operation, Settle):
                word = "acked" if operation.kind is QueueOpKind.ACK else "nacked"
                found.append({word: sum(count for _, _, count, _ in operation.held)})
            elif isinstance(operation, CommitAll):
                found.append({"committed_cursor": operation.cursor})
            else:
                assert isinstance(operation, Commit), operation
                found.append({"committed_offset": operation.command.offset})
        return found


# -- the call -----------------------------------------------------------------------------------------------------
def transaction(context: Context, request: Request, _parameters: tuple[bytes, ...]) -> Answer:
    """``POST /broker/transaction``."""
    require_ready(context)
    if len(request.body) > MAX_INLINE_BYTES:
        return Work(partial(_decode_large, context, request))
    body: TransactionBody = decode_json(_decode, request.body)
    plan = begin(context, request, body)
    steps = plan.read(body.operations)
    if run_first_steps(steps):
        return _answer(context, request, plan)
    return Work(partial(_read_rest, context, request, plan, steps))


async def _decode_large(context: Context, request: Request) -> Response:
    body: TransactionBody = await decode_in_thread(_decode, request, context.config.topics.max_batch_records)
    require_ready(context)
    plan = begin(context, request, body)
    return await _read_rest(context, request, plan, plan.read(body.operations))


async def _read_rest(context: Context, request: Request, plan: Plan, steps: Iterator[int]) -> Response:
    await run_steps(steps)
    require_ready(context)
    return await response_of(_answer(context, request, plan))


def _answer(context: Context, request: Request, plan: Plan) -> Answer:
    use = _use(context, request, plan)
    room = make_room(context, plan.commits)
    has_schema = any(topic.schema is not None for topic, _, _ in plan.values.values())
    if has_schema or room or plan.has_last_attempt or context.broker.state.level < TRANSACTIONS_LEVEL:
        return Work(partial(_prepare, context, request, plan, use, room))
    return _submit(context, request, plan, use)


def _use(context: Context, request: Request, plan: Plan) -> Use:
    """The use of the idempotency key: it counts within the topic or namespace of the first operation."""
    if not plan.idempotency_key:
        return NO_USE
    digest = hashlib.blake2b(request.body, digest_size=DIGEST_BYTES).digest()
    prefix = namespace_prefix(plan.scope)
    identity = prefix + plan.idempotency_key
    window = context.kv.idempotency_window(prefix, context.kv.is_new_idempotency_key(identity))
    return Use(identity, digest, window.maximum_ms, window.entries, window.minimum_s)


async def _prepare(context: Context, request: Request, plan: Plan, use: Use, room: tuple[CommitOffset, ...]) -> Response:
    """Do what must come before the first transaction, for a new group, or for values that a schema decides on."""
    broker = context.broker
    for command in context.node.levels.require(TRANSACTIONS_LEVEL):
        await broker.execute(command)
    if room:
        await broker.execute(CommitOffsets(room))
    if not _is_known(context, use):
        await _check_values(context, plan)
        await plan.write_dead_letters()
    require_ready(context)
    return await response_of(_submit(context, request, plan, use))


async def _check_values(context: Context, plan: Plan) -> None:
    """Check the values for topics with a schema; again, if one changes meanwhile. Raises ``AyderError``."""
    checked_by: dict[str, TopicSchema] = {}
    while unchecked := [one for one in plan.values.values() if one[0].schema not in (None, checked_by.get(one[0].name))]:
        for topic, numbers, values in unchecked:
            if topic.schema is None:
                continue  # it was removed while an earlier topic was checked
            checked_by[topic.name] = topic.schema
            try:
                await context.schema_check.check_all(topic.schema, values)
            except AyderError as error:
                if error.code is ErrorCode.SCHEMA_MISMATCH:
                    error.details["operation"] = numbers[error.details["record"]]
                raise


def _is_known(context: Context, use: Use) -> bool:
    """Whether this is a repetition: then the first use stands, whatever schema the topic has by now."""
    try:
        return first_outcome(context.kv.store, use, context.broker.now_ms()) is not None
    except KvDamaged:
        return False


def _submit(context: Context, request: Request, plan: Plan, use: Use) -> Answer:
    if (plan.key_bytes or use.identity) and not _is_known(context, use):
        context.kv.check_capacity(plan.key_bytes)
    runs = plan.runs()
    size = plan.key_bytes + sum(len(run) for _, _, run in runs) + _OPERATION_BYTES * (len(plan.operations) + 1)
    summary = _Summary(bool(plan.idempotency_key), plan.operations, plan.ttls_ms)
    receipt = _Receipt.start(context, ack_options(Query(request.query)), None, summary)
    context.broker.proposals.transact(Transaction(plan.operations, runs, use, receipt, size))
    return receipt


ROUTES = (
    Route(
        "POST", "/broker/transaction", transaction, Scope("transact"), Body.ACTIONS,
        "Append records, change keys and commit offsets, all or nothing",
    ),
)  # fmt: skip
