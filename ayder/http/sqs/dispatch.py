"""Authenticates an SQS request, decodes its body and calls its operation.

A follower verifies the signature and applies the rate limit itself, then raises not_leader so that the application forwards the
request. Only the leader limits the operations with receipt handles (``http/lease_exemption.py``). The queue is named in the
body, so each operation checks scopes itself (``Call.queue``).

A request with the header ``X-Amz-Target`` uses the JSON protocol, and one with the parameter ``Action`` uses the Query protocol.
The operations see no difference.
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
from ayder.http.context import Context, reads_are_current, require_ready
from ayder.http.errors import error_response
from ayder.http.execution.threads import parse_body
from ayder.http.messages import HandlerResult, Request, Response, Work
from ayder.http.router import Match, Route
from ayder.http.sqs import json_protocol, management, moving, query_protocol, receipts, receiving, requests, sending
from ayder.http.sqs.catalog import Call
from ayder.http.sqs.errors import SqsError, invalid_value, missing_parameter, render, translated
from ayder.http.sqs.queue_attributes import MAX_WAIT_S
from ayder.http.sqs.responses import response
from ayder.http.sqs.signature import hash_body, verify
from ayder.model.errors import AyderError, ErrorCode

_TARGET_PREFIX: Final = "AmazonSQS."
_RECEIVE: Final = "ReceiveMessage"
_SENDS: Final = ("SendMessage", "SendMessageBatch")
_WITH_HANDLES: Final = ("DeleteMessage", "DeleteMessageBatch", "ChangeMessageVisibility", "ChangeMessageVisibilityBatch")
_MAX_SEND_BODY_BYTES: Final = 4 << 20
"""JSON escapes and percent-encoding can triple the size of a 1 MiB message."""
_MAX_OTHER_BODY_BYTES: Final = 256 << 10
_MAX_INLINE_HASH_BYTES: Final = 512 << 10
_MAX_INLINE_JSON_BYTES: Final = 128 << 10
_MAX_INLINE_FORM_BYTES: Final = 4 << 10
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
                waiting.deadline = float("inf")
                waiting.shield = True
                return await _confirm_and_run(operation, call, body)
        raise AyderError(ErrorCode.OVERLOADED, "too many queues are being changed at once; nothing was changed, so retry")

    def start(call: Call, body: object) -> Work:
        audit_request(call.request, f"SQS {call.operation}", _audit_details(body))
        return Work(partial(run, call, body))

    return start


def _audit_details(body: object) -> dict[str, str]:
    """Return the fields that name the queues of a management write, in either protocol. Credentials in a URL are omitted."""
    details = {name: value for name, attribute in _AUDITED_FIELDS.items() if (value := getattr(body, attribute, ""))}
    return {name: value.rpartition("@")[2] for name, value in details.items()}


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


def handle(context: Context, request: Request, queue_name: str) -> HandlerResult:
    """Handle an SQS request. The application calls this again for the same request after waiting for a leader.

    ``queue_name`` is the queue at whose URL the request arrived, or empty. It is the default of ``QueueUrl``.
    """
    target = request.headers.get(b"x-amz-target")
    names_operation = target is not None or b"Action=" in request.body or b"Action=" in request.query
    if request.method == "HEAD" or not names_operation:
        return _not_an_operation(context, request, queue_name)
    verify_and_parse = partial(_verify_and_parse, context, request, queue_name)
    return parse_body(request, lambda _meter: hash_body(request.body), verify_and_parse, max_inline_bytes=_MAX_INLINE_HASH_BYTES)


def _verify_and_parse(context: Context, request: Request, queue_name: str, body_hash: bytes) -> HandlerResult:
    target = request.headers.get(b"x-amz-target")
    is_first_call = not request.principal.has_token
    signed = verify(request, body_hash, context.authenticator, time.time())
    if is_first_call:
        request.principal = signed.principal
        context.token_traffic.of(signed.principal).requests += 1
        if request.reservation is not None:
            request.reservation.leave_public_share()

    def dispatch(name: str, fields: Any) -> HandlerResult:
        body_type, operation = OPERATIONS[name]
        body = fields if type(fields) is body_type else _convert(body_type, fields, queue_name)
        request.is_sqs_lease_operation = name == _RECEIVE or name in _WITH_HANDLES
        if not context.broker.driver.ready:
            request.is_repeatable = _is_repeatable(name, request, body)
        require_ready(context)
        respond: Callable[[object], Response] = partial(query_protocol.response, name) if target is None else response
        return operation(Call(context, request, signed.principal, signed.region, body_hash, name, respond), body)

    def dispatch_form(form: tuple[str, Any]) -> HandlerResult:
        _admit(context, request, form[0], is_first_call=is_first_call, is_at_queue=bool(queue_name))
        return dispatch(*form)

    if target is None:
        _check_size("SendMessage", request.body)  # the operation is not yet known, so apply the highest limit
        parse_form = partial(query_protocol.parse_request, request)
        return parse_body(request, parse_form, dispatch_form, max_inline_bytes=_MAX_INLINE_FORM_BYTES)
    name = target.decode("latin-1").removeprefix(_TARGET_PREFIX)
    _admit(context, request, name, is_first_call=is_first_call, is_at_queue=False)
    parse = partial(json_protocol.parse_request, name, OPERATIONS[name][0], request.body)
    return parse_body(request, parse, partial(dispatch, name), max_inline_bytes=_MAX_INLINE_JSON_BYTES)


def _admit(context: Context, request: Request, name: str, *, is_first_call: bool, is_at_queue: bool) -> None:
    """Apply the limits of the operation ``name``. ``is_at_queue`` is true for a Query request at a queue's URL."""
    if is_first_call:
        if name == _RECEIVE:
            request.route = Match(_receive_route(request.route.route), request.route.parameters)
        _apply_rate_limit(context, request, name)
    if name in _PERMISSIONS:
        raise SqsError("UnsupportedOperation", f"{name} is not supported. Access is controlled by the scopes in sqs.credentials.")
    if name not in OPERATIONS or (is_at_queue and name in _ONLY_AT_ROOT):
        raise SqsError("InvalidAction", f"The action {name} is not valid for this endpoint.")
    _check_size(name, request.body)


def _is_repeatable(name: str, request: Request, body: Any) -> bool:
    """Return whether a follower may send a request to the next leader after the previous one has received it.

    Sends are deduplicated by the SDK's invocation id, or by the deduplication id that a FIFO queue requires.
    A receive is not repeated, because it would start its long poll over: the wait time is in the signed body and cannot be
    reduced. The client gets an empty response instead.
    """
    if name not in _SENDS:
        return name.startswith(("Get", "List", "DeleteMessage", "ChangeMessageVisibility"))
    return bool(request.headers.get(b"amz-sdk-invocation-id") or body.queue_url.rstrip("/").endswith(".fifo"))


def _apply_rate_limit(context: Context, request: Request, name: str) -> None:
    if usage := context.rate_limiter.usage_of(request.principal, now_s := time.time()):
        if name in _WITH_HANDLES:
            usage.postpone(request, now_s)
            return
        try:
            request.response_lines = usage.count(now_s)
        except AyderError as error:
            throttled = translated(error)
            # A receive gets 503, because Celery's worker stops on any 4xx. SDKs recognise throttling by the error's name anyway.
            if name == _RECEIVE:
                throttled.status = 503
            throttled.details = error.details
            raise throttled from None


def render_error(request: Request, error: AyderError) -> Response | None:
    """Return the response for an error in the request's protocol, or ``None`` if the caller is not an SQS client.

    The body may not have been read yet.
    """
    headers = request.headers
    if b"x-amz-target" in headers:
        return render(error)
    is_form = headers.get(b"content-type", b"").lower().startswith(b"application/x-www-form-urlencoded")
    is_signed = headers.get(b"authorization", b"").startswith(b"AWS4-")
    is_query = is_form or is_signed or b"Action=" in request.query or b"Action=" in request.body
    return query_protocol.render_error(error) if is_query else None


@lru_cache(16)
def _receive_route(route: Route) -> Route:
    """Return a copy of ``route`` that the application forwards as a long poll."""
    time_limit_ms = (route.time_limit_ms or 0) + MAX_WAIT_S * 1000
    return attrs.evolve(route, long_poll=True, time_limit_ms=time_limit_ms, render_error=_render_receive_error)


def _render_receive_error(request: Request, error: AyderError) -> Response | None:
    """Render the error of a ``ReceiveMessage`` request.

    A receive that a failover or restart interrupted gets an empty result instead, because a 5xx stops some Celery workers.

    The consumer loses nothing: any message that was leased reappears after its visibility timeout, as it would after an error.
    If the cluster stays without a leader, the next receive fails.
    """
    if error.code in (ErrorCode.COMMIT_TIMEOUT, ErrorCode.SHUTTING_DOWN):
        return response({}) if b"x-amz-target" in request.headers else query_protocol.response(_RECEIVE, {})
    return render_error(request, error)


def _check_size(name: str, body: bytes) -> None:
    limit = _MAX_SEND_BODY_BYTES if name in _SENDS else _MAX_OTHER_BODY_BYTES
    if len(body) > limit:
        error_name = "BatchRequestTooLong" if name == "SendMessageBatch" else "InvalidParameterValue"
        raise SqsError(error_name, f"The request has {len(body)} bytes, but the maximum is {limit}.")


def _convert(body_type: type, fields: Any, queue_name: str) -> object:
    """Validate a request's plain values, in which numbers may be strings. Raises ``SqsError``."""
    try:
        if queue_name and isinstance(fields, dict):
            fields.setdefault("QueueUrl", queue_name)
        return msgspec.convert(fields, body_type, strict=False)
    except msgspec.ValidationError as error:
        if missing := _MISSING_FIELD.match(str(error)):
            raise missing_parameter(missing[1]) from None
        raise invalid_value(f"{error}.") from None


def _not_an_operation(context: Context, request: Request, queue_name: str) -> Response:
    if queue_name:
        return Response(404, b"<UnknownOperationException/>", b"text/xml")
    try:  # the caller is not an SQS client, so respond as for any unknown path
        context.authenticator.identify(request.headers)
    except AyderError as error:
        return error_response(error)
    message = "POST / serves only SQS requests, which have X-Amz-Target or Action; GET /openapi.json lists all paths"
    return error_response(AyderError(ErrorCode.ROUTE_NOT_FOUND, message))
