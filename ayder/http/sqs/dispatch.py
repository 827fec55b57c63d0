"""Authenticates an SQS request, decodes its body and calls its operation.

A follower verifies the signature and applies the rate limit itself, then raises not_leader so that the application forwards the
request. The queue is named in the body, so each operation checks scopes itself (``Call.queue``).
"""

from __future__ import annotations

import inspect
import re
import time
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from typing import Any, Final
from weakref import WeakKeyDictionary

import attrs
import msgspec
import trio

from ayder.http.access.audit import audit_request
from ayder.http.auth import Principal
from ayder.http.context import Context, reads_are_current, require_ready
from ayder.http.errors import error_response
from ayder.http.messages import Answer, Request, Response, Work
from ayder.http.router import Match, Route
from ayder.http.sqs import management, receipts, receiving, requests, sending
from ayder.http.sqs.catalog import GROUP, Call
from ayder.http.sqs.errors import SqsError, missing_parameter, render, xml_error
from ayder.http.sqs.queue_attributes import MAX_WAIT_S
from ayder.http.sqs.responses import response
from ayder.http.sqs.signature import verify
from ayder.model.errors import AyderError, ErrorCode

__all__ = ["OPERATIONS", "handle"]

_TARGET_PREFIX: Final = "AmazonSQS."
_RECEIVE: Final = "ReceiveMessage"
_SENDS: Final = ("SendMessage", "SendMessageBatch")
_MAX_SEND_BODY_BYTES: Final = 4 << 20
"""JSON escapes can triple the size of a 1 MiB message."""
_MAX_OTHER_BODY_BYTES: Final = 256 << 10
_MISSING_FIELD: Final = re.compile(r"Object missing required field `(\w+)`")
_USE_SCOPES: Final = "Access is controlled by the scopes in sqs.credentials."
_USE_REDRIVE: Final = f"Use `ayder queue redrive QUEUE {GROUP}` to return dead letters to their queue."
_UNSUPPORTED: Final = {
    "AddPermission": _USE_SCOPES,
    "RemovePermission": _USE_SCOPES,
    "StartMessageMoveTask": _USE_REDRIVE,
    "CancelMessageMoveTask": _USE_REDRIVE,
    "ListMessageMoveTasks": _USE_REDRIVE,
}
_write_locks: WeakKeyDictionary[Context, trio.Lock] = WeakKeyDictionary()
"""For each node, the lock that serializes management writes, which read a queue's state and then update it in steps."""

Operation = Callable[[Call, Any], Answer]


class _Destination(msgspec.Struct, rename="pascal"):
    """The part of a send that a follower reads."""

    queue_url: str


async def _confirm_and_run(operation: Callable[[Call, Any], object], call: Call, body: object) -> Response:
    """Run a management operation once this node has confirmed that it still leads, so that it never sees stale queues."""
    if not reads_are_current(call.context):
        require_ready(call.context)
        await call.context.broker.read_barrier()
    result = operation(call, body)
    return response(await result if inspect.isawaitable(result) else result)


def _read(operation: Callable[[Call, Any], object]) -> Operation:
    return lambda call, body: Work(partial(_confirm_and_run, operation, call, body))


def _write(operation: Callable[[Call, Any], Awaitable[object]]) -> Operation:
    async def run(call: Call, body: object) -> Response:
        with trio.move_on_after(call.context.config.http.default_produce_timeout_ms / 1000) as waiting:
            async with _write_locks.setdefault(call.context, trio.Lock()):
                # A disconnect must not stop the operation between two writes. Each write has its own timeout.
                waiting.deadline, waiting.shield = float("inf"), True
                return await _confirm_and_run(operation, call, body)
        raise AyderError(ErrorCode.OVERLOADED, "too many queues are being changed at once; nothing was changed, so retry")

    def start(call: Call, body: object) -> Work:
        audit_request(call.request, f"SQS {call.request.headers[b'x-amz-target'].decode().removeprefix(_TARGET_PREFIX)}")
        return Work(partial(run, call, body))

    return start


OPERATIONS: Final[dict[str, tuple[type, Operation]]] = {
    "SendMessage": (requests.SendMessage, sending.send_message),
    "SendMessageBatch": (requests.SendMessageBatch, sending.send_message_batch),
    _RECEIVE: (requests.ReceiveMessage, receiving.receive_message),
    "DeleteMessage": (requests.DeleteMessage, receipts.delete_message),
    "DeleteMessageBatch": (requests.DeleteMessageBatch, receipts.delete_message_batch),
    "ChangeMessageVisibility": (requests.ChangeVisibility, receipts.change_visibility),
    "ChangeMessageVisibilityBatch": (requests.ChangeVisibilityBatch, receipts.change_visibility_batch),
    "GetQueueUrl": (requests.GetQueueUrl, _read(management.get_queue_url)),
    "ListQueues": (requests.ListQueues, _read(management.list_queues)),
    "ListDeadLetterSourceQueues": (requests.ListDeadLetterSources, _read(management.list_dead_letter_sources)),
    "GetQueueAttributes": (requests.GetQueueAttributes, _read(management.get_queue_attributes)),
    "ListQueueTags": (requests.OnQueue, _read(management.list_queue_tags)),
    "CreateQueue": (requests.CreateQueue, _write(management.create_queue)),
    "DeleteQueue": (requests.OnQueue, _write(management.delete_queue)),
    "PurgeQueue": (requests.OnQueue, _write(management.purge_queue)),
    "SetQueueAttributes": (requests.SetQueueAttributes, _write(management.set_queue_attributes)),
    "TagQueue": (requests.TagQueue, _write(management.tag_queue)),
    "UntagQueue": (requests.UntagQueue, _write(management.untag_queue)),
}
"""The body type and the handler of each supported operation."""


def handle(context: Context, request: Request) -> Answer:
    """Handle an SQS request. The application calls this again for the same request after waiting for a leader."""
    target = request.headers.get(b"x-amz-target")
    if target is None:
        return _not_json_protocol(context, request)
    now_s, name = time.time(), target.decode("latin-1").removeprefix(_TARGET_PREFIX)
    principal, region, body_hash = verify(request, context.authenticator, now_s)
    if not request.principal.has_token:
        _admit(context, request, principal, name, now_s)
    if name not in OPERATIONS:
        if name in _UNSUPPORTED:
            raise SqsError("UnsupportedOperation", f"{name} is not supported. {_UNSUPPORTED[name]}")
        raise SqsError("InvalidAction", f"The action {name} is not valid for this endpoint.")
    if not context.broker.driver.ready:
        request.is_repeatable = _is_repeatable(name, request)
    require_ready(context)
    body_type, operation = OPERATIONS[name]
    return operation(Call(context, request, principal, region, body_hash), _decode(name, body_type, request.body))


def _is_repeatable(name: str, request: Request) -> bool:
    """Return whether a follower may send a request to the next leader after the previous one has received it.

    Sends are deduplicated by the SDK's invocation id, or by the deduplication id that a FIFO queue requires.
    A receive ends with no messages instead, because its wait is in the signed body and so cannot be shortened.
    """
    if name not in _SENDS:
        return name.startswith(("Get", "List", "DeleteMessage", "ChangeMessageVisibility"))
    if request.headers.get(b"amz-sdk-invocation-id"):
        return True
    try:
        return msgspec.json.decode(request.body, type=_Destination).queue_url.rstrip("/").endswith(".fifo")
    except (ValueError, RecursionError):
        return False


def _admit(context: Context, request: Request, principal: Principal, name: str, now_s: float) -> None:
    """Do what the application does for a request with a token: record its principal and apply the rate limit."""
    request.principal = principal
    if name == _RECEIVE:
        request.route = _as_long_poll(request.route.route)
    if usage := context.rate_limiter.usage_of(principal, now_s):
        try:
            request.response_lines = usage.count(now_s)
        except AyderError as error:
            # SDKs recognise throttling by the error's name. Celery's worker stops if a receive gets any 4xx status.
            throttled = SqsError(
                "RequestThrottled", error.message.replace("token", "access key"), 503 if name == _RECEIVE else 429
            )
            throttled.details = error.details
            raise throttled from None


@lru_cache(1)
def _as_long_poll(route: Route) -> Match:
    """Return the route of a receive, which a follower forwards with a longer time limit and apart from other requests."""
    time_limit_ms = (route.time_limit_ms or 0) + MAX_WAIT_S * 1000
    return Match(attrs.evolve(route, long_poll=True, time_limit_ms=time_limit_ms, render_error=_render_receive_error), ())


def _render_receive_error(error: AyderError) -> Response:
    """Return no messages for a receive that a failover or restart interrupted, because a 5xx stops some Celery workers.

    The consumer loses nothing: any message that was leased reappears after its visibility timeout, as it would after an error.
    If the cluster stays without a leader, the next receive fails.
    """
    return response({}) if error.code in (ErrorCode.COMMIT_TIMEOUT, ErrorCode.SHUTTING_DOWN) else render(error)


def _decode(name: str, body_type: type, body: bytes) -> object:
    limit = _MAX_SEND_BODY_BYTES if name in _SENDS else _MAX_OTHER_BODY_BYTES
    if len(body) > limit:
        error_name = "BatchRequestTooLong" if name == "SendMessageBatch" else "InvalidParameterValue"
        raise SqsError(error_name, f"The request has {len(body)} bytes, but {name} accepts at most {limit}.")
    try:
        return msgspec.json.decode(body or b"{}", type=body_type)
    except msgspec.ValidationError as error:
        missing = _MISSING_FIELD.match(str(error))
        raise (missing_parameter(missing[1]) if missing else SqsError("InvalidParameterValue", f"{error}.")) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise SqsError("SerializationException", f"The request body is not valid JSON: {error}.") from None


def _not_json_protocol(context: Context, request: Request) -> Response:
    if b"Action=" in request.body or b"Action=" in request.query:
        message = "The XML (query) protocol is not supported. Upgrade the SDK to a release from 2024 or later, which uses JSON."
        return xml_error(SqsError("UnsupportedOperation", message))
    try:  # the caller is not an SQS client, so respond as for any unknown path
        context.authenticator.identify(request.headers)
    except AyderError as error:
        return error_response(error)
    message = "POST / serves only SQS requests, which have the header X-Amz-Target; GET /openapi.json lists all paths"
    return error_response(AyderError(ErrorCode.ROUTE_NOT_FOUND, message))
