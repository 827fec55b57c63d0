"""Webhook endpoints: ``POST /hooks/{name}`` verifies an event and produces it, and ``GET /broker/webhooks`` reports status.

Every node verifies a request before it forwards it or waits for a leader, so unauthenticated requests never get that far.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from functools import lru_cache, partial
from time import monotonic_ns
from typing import Final

import attrs

from ayder.broker.rocket_topics import ROCKET
from ayder.broker.state.topics import Topic
from ayder.http.awaiting import response_of
from ayder.http.context import Context, read_with_consistency, require_ready
from ayder.http.errors import error_response
from ayder.http.handlers.produce.ndjson import checked_headers
from ayder.http.handlers.produce.options import ProduceHead, produce_options, producer_section
from ayder.http.handlers.produce.responses import RecordAck
from ayder.http.handlers.produce.submission import Submission
from ayder.http.handlers.write_acks import AckOptions
from ayder.http.messages import Answer, Deferred, Request, Response, Work, json_response
from ayder.http.parsing.params import Query
from ayder.http.router import Body, Match, Route, Scope
from ayder.http.threads import parse_in_thread
from ayder.http.webhooks.registry import Inbound
from ayder.http.webhooks.signatures import SCHEMES, Message
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.runs import encode_headers
from ayder.runtime import clocks

__all__ = ["ROUTES"]

_TIME_LIMIT_MS: Final = 9000
"""GitHub waits 10 seconds for a response and does not retry."""
_MIN_COMMIT_NS: Final = 500_000_000
_LARGE_BODY_BYTES: Final = 256 << 10
"""Body size above which the signature is verified in a worker thread."""
_KEY_BYTES: Final = 16


def receive_webhook(context: Context, request: Request, parameters: tuple[bytes, ...]) -> Answer:
    """Handle ``POST /hooks/{name}``."""
    inbound = context.webhooks.inbound.get(parameters[0].decode("latin-1"))
    url_secret = parameters[1] if len(parameters) > 1 else b""
    if inbound is None or (url_secret and inbound.hook.config.scheme != "url"):
        raise AyderError(ErrorCode.ROUTE_NOT_FOUND, "there is no such hook; hooks are configured in the setting webhooks.in")
    route = ROUTES[len(parameters) - 1]
    request.route = Match(_counting_route(route, inbound, context.config.http.retry_after_s), parameters)
    message = Message(request.headers, request.body, url_secret, clocks.wall_clock_ms() // 1000)
    verify = partial(SCHEMES[inbound.hook.config.scheme], inbound.hook.keys, message)
    if len(request.body) <= _LARGE_BODY_BYTES:
        return _produce(context, request, inbound, verify())

    async def run() -> Response:
        delivery_id = await parse_in_thread(lambda _meter: verify(), None)
        return await response_of(_produce(context, request, inbound, delivery_id))

    return Work(run)


def receive_webhook_with_secret(context: Context, request: Request, parameters: tuple[bytes, ...]) -> Answer:
    """Handle ``POST /hooks/{name}/{secret}``."""
    return receive_webhook(context, request, parameters)


@lru_cache(1024)
def _counting_route(route: Route, inbound: Inbound, retry_after_s: int) -> Route:
    """Return a route that counts a hook's final errors, including those raised while forwarding or waiting for a leader."""

    def render_error(error: AyderError) -> Response:
        inbound.rejected[error.details["reason"] if error.code is ErrorCode.UNAUTHORIZED else error.code.wire] += 1
        return error_response(error, retry_after_s=retry_after_s)

    return attrs.evolve(route, render_error=render_error)


def _produce(context: Context, request: Request, inbound: Inbound, delivery_id: bytes) -> Answer:
    request.is_repeatable = bool(delivery_id)
    require_ready(context)
    config = inbound.hook.config
    headers = {
        name.decode("latin-1"): value
        for name, value in request.headers.items()
        if name in inbound.kept_headers or name.startswith(b"ce-")
    }
    if config.scheme in ("stripe", "standard") and delivery_id:
        headers["webhook-id"] = delivery_id
    encoded = encode_headers(checked_headers(headers.items(), context.config.topics.max_headers_per_record))
    # The name keeps the ids of different senders apart if their hooks share a topic.
    key = hashlib.blake2b(b"%b/%b" % (config.name.encode(), delivery_id), digest_size=_KEY_BYTES).digest() if delivery_id else b""
    head = ProduceHead(config.topic, produce_options(context, b""), key, encoded)
    return _EventSubmission(context, request, head, inbound).respond(None)


class _EventAck(RecordAck):
    """Acknowledges an event and counts it."""

    inbound: Inbound | None = None

    def appended(self, base_offset: int, count: int, log_index: int, duplicate: bool) -> None:
        assert self.inbound is not None
        self.inbound.accepted["duplicate" if duplicate else "stored"] += 1
        super().appended(base_offset, count, log_index, duplicate)


class _EventSubmission(Submission):
    """Submits a verified event. Unlike produce, it never responds before the record is durable, whatever the write mode."""

    __slots__ = ("_inbound",)

    new_topic_storage = "sealed"

    def __init__(self, context: Context, request: Request, head: ProduceHead, inbound: Inbound) -> None:
        super().__init__(context, request, head)
        self._inbound = inbound

    def submit(self, topic: Topic) -> Deferred:
        context, head = self._context, self._head
        if topic.storage == ROCKET:
            raise AyderError(
                ErrorCode.NOT_SUPPORTED, "the hook's topic is a rocket topic, which is not durable; nothing was stored"
            )
        left_ns = max(self._request.received_ns + _TIME_LIMIT_MS * 1_000_000 - monotonic_ns(), _MIN_COMMIT_NS)
        write_mode = topic.write_mode or context.config.cluster.write_mode
        number = self.first_partition(topic)
        options = AckOptions("", left_ns, timing=False, receipt=False, plain=True)
        ack = _EventAck.start(context, options, "sync-majority" if write_mode == "async" else write_mode, number)
        ack.inbound = self._inbound
        # The digest omits the body: a redelivery may differ from the original, and must still count as a duplicate.
        producer = producer_section(head.idempotency_key, b"")
        if producer:
            context.broker.produce_idempotent_value(
                topic.partitions[number].uid, self._request.body, ack, b"", head.headers, producer
            )
        else:
            context.broker.produce_value(topic, number, self._request.body, ack, b"", head.headers)
        return ack

    def first(self) -> tuple[int | None, bytes]:
        return None, b""

    def values(self) -> Sequence[bytes]:
        return (self._request.body,)


def list_webhooks(context: Context, request: Request, _parameters: tuple[bytes, ...]) -> Answer:
    """Handle ``GET /broker/webhooks``."""
    return read_with_consistency(context, Query(request.query), lambda: json_response({"ok": True, **context.webhooks.status()}))


_hook_route = partial(Route, "POST", scope=None, body=Body.PRODUCE, always_forward=True, time_limit_ms=_TIME_LIMIT_MS)
ROUTES = (
    _hook_route("/hooks/{name}", receive_webhook, summary="Receive a signed webhook"),
    _hook_route("/hooks/{name}/{secret}", receive_webhook_with_secret, summary="Receive a webhook at a secret URL"),
    Route("GET", "/broker/webhooks", list_webhooks, Scope("admin"), summary="List webhooks and their status"),
)
