"""Authenticates an SQS request, decodes its body and calls its operation.

A follower verifies the signature and applies the rate limit itself, then raises not_leader so that the application forwards the
request. The queue is named in the body, so each operation checks scopes itself (``Call.queue``).

A request with the header ``X-Amz-Target`` uses the JSON protocol, and one with the parameter ``Action`` uses the Query protocol.
The operations see no difference.
"""

from __future__ import annotations

import inspect
import re
import time
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from typing import Any, Final, cast
from weakref import WeakKeyDictionary

import attrs
import msgspec
import trio

from ayder.http.access.audit import audit_request
from ayder.http.auth import Principal
from ayder.http.context import Context, reads_are_current, require_ready
from ayder.http.errors import error_response
from ayder.http.messages import HandlerResult, Request, Response, Work
from ayder.http.router import Match, Route
from ayder.http.sqs import management, moving, query_protocol, receipts, receiving, requests, sending
from ayder.http.sqs.catalog import Call
from ayder.http.sqs.errors import SqsError, invalid_value, missing_parameter, render
from ayder.http.sqs.queue_attributes import MAX_WAIT_S
from ayder.http.sqs.responses import response
from ayder.http.sqs.signature import verify
from ayder.model.errors import AyderError, ErrorCode

_TARGET_PREFIX: Final = "AmazonSQS."
_RECEIVE: Final = "ReceiveMessage"
_SENDS: Final = ("SendMessage", "SendMessageBatch")
_MAX_SEND_BODY_BYTES: Final = 4 << 20
"""JSON escapes and percent-encoding can triple the size of a 1 MiB message."""
_MAX_OTHER_BODY_BYTES: Final = 256 << 10
_MISSING_FIELD: Final = re.compile(r"Object missing required field `(\w+)`")
_PERMISSIONS: Final = ("AddPermission", "RemovePermission")
_ONLY_AT_ROOT: Final = ("CreateQueue", "ListQueues")
"""The actions that the Query protocol does not allow at a queue's URL."""
_AUDITED_FIELDS: Final = {
    "QueueName": "queue_name",
    "QueueUrl": "queue_url",
    "SourceArn": "source_arn",
    "DestinationArn": "destination_arn",
    "TaskHandle": "task_handle",
}
_write_locks: WeakKeyDictionary[Context, trio.Lock] = WeakKeyDictionary()
"""For each node, the lock that serializes management writes, which read a queue's state and then update it in steps."""

Operation = Callable[[Call, Any], HandlerResult]


async def _confirm_and_run(operation: Callable[[Call, Any], object], call: Call, body: object) -> Response:
    """Run a management operation once this node has confirmed that it still leads, so that it never sees stale queues."""
    if not reads_are_current(call.context):
        require_ready(call.context)
        await call.context.proposer.read_barrier()
    result = operation(call, body)
    return call.respond(await result if inspect.isawaitable(result) else result)


def _read(operation: Callable[[Call, Any], object]) -> Operation:
    """Wrap a management operation that only reads."""
    return lambda call, body: Work(partial(_confirm_and_run, operation, call, body))


def _write(operation: Callable[[Call, Any], Awaitable[object]]) -> Operation:
    """Wrap a management operation that writes, so that it is audited and no other such operation runs at the same time."""

    async def run(call: Call, body: object) -> Response:
        with trio.move_on_after(call.context.config.http.default_produce_timeout_ms / 1000) as waiting:
            async with _write_locks.setdefault(call.context, trio.Lock()):
                # A disconnect must not stop the operation between two writes. Each write has its own timeout.
                waiting.deadline, waiting.shield = float("inf"), True
                return await _confirm_and_run(operation, call, body)
        raise AyderError(ErrorCode.OVERLOADED, "too many queues are being changed at once; nothing was changed, so retry")

    def start(call: Call, body: object) -> Work:
        audit_request(call.request, f"SQS {call.operation}", _audit_details(body))
        return Work(partial(run, call, body))

    return start


def _audit_details(body: object) -> dict[str, str]:
    """Return the fields that name the queues of a management write, in either protocol."""
    return {name: value for name, attribute in _AUDITED_FIELDS.items() if (value := getattr(body, attribute, ""))}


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
    "StartMessageMoveTask": (requests.StartMoveTask, _write(moving.start_move_task)),
    "CancelMessageMoveTask": (requests.CancelMoveTask, _write(moving.cancel_move_task)),
    "ListMessageMoveTasks": (requests.ListMoveTasks, _read(moving.list_move_tasks)),
}
"""The body type and the handler of each supported operation."""


def handle(context: Context, request: Request, queue_name: str) -> HandlerResult:
    """Handle an SQS request. The application calls this again for the same request after waiting for a leader.

    ``queue_name`` is the queue at whose URL the request arrived, or empty. It is the default of ``QueueUrl``.
    """
    target = request.headers.get(b"x-amz-target")
    is_query = target is None
    names_operation = not is_query or b"Action=" in request.body or b"Action=" in request.query
    if request.method == "HEAD" or not names_operation:
        return _not_an_operation(context, request, queue_name)
    is_first_call = not request.principal.has_token  # ``_admit`` sets the principal
    if is_query and is_first_call:
        _adapt_route(request, is_query=True, is_receive=False)
    now_s = time.time()
    principal, region, body_hash = verify(request, context.authenticator, now_s)
    fields, respond = None, cast("Callable[[object], Response]", response)
    if target is None:
        _check_size("SendMessage", request.body)  # the operation is not yet known, so apply the highest limit
        name, fields = query_protocol.parse_request(request)
        respond = partial(query_protocol.response, name)
    else:
        name = target.decode("latin-1").removeprefix(_TARGET_PREFIX)
    if is_first_call:
        if name == _RECEIVE:
            _adapt_route(request, is_query=is_query, is_receive=True)
        _admit(context, request, principal, name, now_s)
    if name in _PERMISSIONS:
        raise SqsError("UnsupportedOperation", f"{name} is not supported. Access is controlled by the scopes in sqs.credentials.")
    is_at_wrong_url = is_query and queue_name and name in _ONLY_AT_ROOT
    if name not in OPERATIONS or is_at_wrong_url:
        raise SqsError("InvalidAction", f"The action {name} is not valid for this endpoint.")
    _check_size(name, request.body)
    body_type, operation = OPERATIONS[name]
    body = _decode(body_type, request.body, fields, queue_name)
    if not context.broker.driver.ready:
        request.is_repeatable = _is_repeatable(name, request, body)
    require_ready(context)
    return operation(Call(context, request, principal, region, body_hash, name, respond), body)


def _is_repeatable(name: str, request: Request, body: Any) -> bool:
    """Return whether a follower may send a request to the next leader after the previous one has received it.

    Sends are deduplicated by the SDK's invocation id, or by the deduplication id that a FIFO queue requires.
    A receive is not repeated, because it would start its long poll over: the wait time is in the signed body and cannot be
    reduced. The client gets an empty response instead.
    """
    if name not in _SENDS:
        return name.startswith(("Get", "List", "DeleteMessage", "ChangeMessageVisibility"))
    return bool(request.headers.get(b"amz-sdk-invocation-id") or body.queue_url.rstrip("/").endswith(".fifo"))


def _admit(context: Context, request: Request, principal: Principal, name: str, now_s: float) -> None:
    """Record ``principal`` as the request's client and apply its rate limit. ``name`` is the SQS operation."""
    request.principal = principal
    if usage := context.rate_limiter.usage_of(principal, now_s):
        try:
            request.response_lines = usage.count(now_s)
        except AyderError as error:
            # A receive gets 503, because Celery's worker stops on any 4xx. SDKs recognise throttling by the error's name anyway.
            status = 503 if name == _RECEIVE else 429
            throttled = SqsError("RequestThrottled", error.message.replace("token", "access key"), status)
            throttled.details = error.details
            raise throttled from None


def _adapt_route(request: Request, *, is_query: bool, is_receive: bool) -> None:
    """Tell the application how to render this request's errors, and whether to forward it as a long poll."""
    request.route = Match(_route_for(request.route.route, is_query, is_receive), request.route.parameters)


@lru_cache(16)
def _route_for(route: Route, is_query: bool, is_receive: bool) -> Route:
    if not is_receive:
        return attrs.evolve(route, render_error=query_protocol.render_error if is_query else render)
    time_limit_ms = (route.time_limit_ms or 0) + MAX_WAIT_S * 1000
    return attrs.evolve(route, long_poll=True, time_limit_ms=time_limit_ms, render_error=partial(_render_receive_error, is_query))


def _render_receive_error(is_query: bool, error: AyderError) -> Response:
    """Render the error of a ``ReceiveMessage`` request, in the Query protocol if ``is_query`` is true and otherwise as JSON.

    A receive that a failover or restart interrupted gets an empty result instead, because a 5xx stops some Celery workers.

    The consumer loses nothing: any message that was leased reappears after its visibility timeout, as it would after an error.
    If the cluster stays without a leader, the next receive fails.
    """
    if error.code in (ErrorCode.COMMIT_TIMEOUT, ErrorCode.SHUTTING_DOWN):
        return query_protocol.response(_RECEIVE, {}) if is_query else response({})
    return query_protocol.render_error(error) if is_query else render(error)


def _check_size(name: str, body: bytes) -> None:
    limit = _MAX_SEND_BODY_BYTES if name in _SENDS else _MAX_OTHER_BODY_BYTES
    if len(body) > limit:
        error_name = "BatchRequestTooLong" if name == "SendMessageBatch" else "InvalidParameterValue"
        raise SqsError(error_name, f"The request has {len(body)} bytes, but the maximum is {limit}.")


def _decode(body_type: type, body: bytes, fields: Any, queue_name: str) -> object:
    """Validate the ``fields`` of a Query request, or decode ``body`` as JSON if they are ``None``. Raises ``SqsError``."""
    try:
        if fields is None:
            try:
                return msgspec.json.decode(body or b"{}", type=body_type)
            except msgspec.ValidationError:  # few requests need the slower, lenient conversion
                fields = _without_nulls(msgspec.json.decode(body or b"{}"))
        if queue_name and isinstance(fields, dict):
            fields.setdefault("QueueUrl", queue_name)
        return msgspec.convert(fields, body_type, strict=False)
    except msgspec.ValidationError as error:
        if missing := _MISSING_FIELD.match(str(error)):
            raise missing_parameter(missing[1]) from None
        raise invalid_value(f"{error}.") from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise SqsError("SerializationException", f"The request body is not valid JSON: {error}.") from None


def _without_nulls(value: object) -> object:
    if isinstance(value, dict):
        return {name: _without_nulls(member) for name, member in value.items() if member is not None}
    if isinstance(value, list):
        return [_without_nulls(element) for element in value if element is not None]
    return value


def _not_an_operation(context: Context, request: Request, queue_name: str) -> Response:
    if queue_name:
        return Response(404, b"<UnknownOperationException/>", b"text/xml")
    try:  # the caller is not an SQS client, so respond as for any unknown path
        context.authenticator.identify(request.headers)
    except AyderError as error:
        return error_response(error)
    message = "POST / serves only SQS requests, which have X-Amz-Target or Action; GET /openapi.json lists all paths"
    return error_response(AyderError(ErrorCode.ROUTE_NOT_FOUND, message))
