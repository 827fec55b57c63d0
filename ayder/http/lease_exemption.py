"""Exempts the extensions and outcomes of leases from rate limits, so that slowing a worker down does not make its jobs run twice.

The receipts are in the body, so the request of a rate-limited token to a route with ``settles_leases`` is not counted when its
head arrives. It is marked with ``is_count_postponed``, and ``RateLimiter.count_postponed`` is called once the receipts have been
looked up. Only the leader does that, because a follower may not know of a new lease yet.

A receipt is valid until its job ends, is released or is delivered again, even if the lease's time is up.

The heartbeats of a group's member are exempt in the same way, while it owns a partition.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import attrs
import msgspec

from ayder.broker.state.queues import Queue
from ayder.http.context import Context, require_ready
from ayder.http.execution.awaiting import response_of
from ayder.http.handlers.consume import members
from ayder.http.handlers.queues.routes import MAX_RECORDS
from ayder.http.handlers.shared.action_bodies import MAX_INLINE_QUEUE_BYTES, decode_in_thread
from ayder.http.handlers.transaction_plan import TransactionBody
from ayder.http.messages import HandlerResult, Request, Response, Work
from ayder.http.parsing.params import decode_json
from ayder.http.router import Route
from ayder.model.errors import AyderError
from ayder.model.queue_ops import read_receipts
from ayder.model.records import partition_uid


def with_lease_exemption(route: Route) -> Route:
    """Wrap the handler of a route that settles leases, so that it counts postponed requests. Return any other route unchanged."""
    if not route.settles_leases:
        return route
    if route.template == members.PATH:
        return attrs.evolve(route, handler=partial(_handle_for_member, route))
    decode = msgspec.json.Decoder(route.request).decode

    def handle(context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
        if not request.is_count_postponed:
            return route.handler(context, request, parameters)

        validity: list[bool] = []
        if b'"receipts"' in request.body:  # most transactions have none, and can be refused without being decoded
            require_ready(context)
            if len(request.body) > MAX_INLINE_QUEUE_BYTES:
                return Work(partial(handle_large, context, request, parameters))
            with suppress(AyderError):  # the handler reports an invalid body
                validity = _validity_in(context, request, parameters, decode_json(decode, request.body))
        context.rate_limiter.count_postponed(request, time.time(), validity)
        return route.handler(context, request, parameters)

    async def handle_large(context: Context, request: Request, parameters: tuple[bytes, ...]) -> Response:
        max_operations = context.config.topics.max_batch_records if route.request is TransactionBody else 0
        body = await decode_in_thread(decode, request, max_operations)
        require_ready(context)
        context.rate_limiter.count_postponed(request, time.time(), _validity_in(context, request, parameters, body))

        del body  # the handler decodes its own copy
        if request.reservation is not None:
            request.reservation.resize(len(request.body))
        return await response_of(route.handler(context, request, parameters))

    return attrs.evolve(route, handler=handle)


def _handle_for_member(route: Route, context: Context, request: Request, parameters: tuple[bytes, ...]) -> HandlerResult:
    if request.is_count_postponed and context.broker.driver.ready:  # on a follower, the handler only names the leader
        context.rate_limiter.count_postponed(request, time.time(), [members.is_from_owner(context, request, parameters)])
    return route.handler(context, request, parameters)


def receipt_validity(queue: Queue, receipts: Sequence[str]) -> list[bool]:
    """Return whether each receipt is valid. If one is malformed, none is, because the request will fail."""
    try:
        ranges = read_receipts(receipts)
    except ValueError:
        return [False] * len(receipts)

    validity = []
    for partition, first, count, lease in ranges:
        records = queue.in_flight.get(partition_uid(queue.topic_id, partition))
        if records is None:
            validity += [False] * count
        else:
            validity += [not reason for reason in records.refusals(first, count, lease)]
    return validity


def _validity_in(context: Context, request: Request, parameters: tuple[bytes, ...], body: Any) -> list[bool]:
    """Return whether each receipt in a decoded body is valid, and is of a queue that the client may use."""
    validity: list[bool] = []
    for topic_name, group, receipts in _receipts_by_queue(parameters, body):
        if len(validity) + len(receipts) > MAX_RECORDS:  # bounds the work for a request that may yet be refused
            return [*validity, False]
        topic = context.broker.state.catalogue.by_name.get(topic_name)
        queue = None if topic is None else context.queues.find(topic, group)
        if queue is None or not request.principal.allows("consume", topic_name):
            validity += [False] * len(receipts)
        else:
            validity += receipt_validity(queue, receipts)
    return validity


def _receipts_by_queue(parameters: tuple[bytes, ...], body: Any) -> Iterator[tuple[str, str, Sequence[str]]]:
    """Yield the topic, the group and the receipts of each queue operation in a request."""
    if isinstance(body, TransactionBody):
        for operation in body.operations:
            if outcome := operation.ack or operation.nack:
                yield outcome.topic, outcome.group, outcome.receipts
    elif body.receipts:
        topic, group = (parameter.decode("utf-8", "replace") for parameter in parameters)
        yield topic, group, body.receipts
