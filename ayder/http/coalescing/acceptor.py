"""Accepts or declines a group of produce requests, and submits the accepted records to the log or to an in-memory topic.

The coalescer reads many connections (its *members*) in one *poll*, an iteration of the loop that waits for readable sockets. A
*cohort* is the single-record produce requests of one poll that have the same header names (their *layout*), topic, token and
options. To *decline* a request is to leave it to the ordinary handler, which also produces every error.

A *rocket topic* keeps its records in memory, so they are stored at once. Those of a durable topic are added to the *pending
block*, which becomes the next log entry. A *waiter* sends the responses for one partition's records once they are stored.

Other terms:

* A cohort's ``options`` are its parsed query parameters, apart from each request's own record key and idempotency key.
* The *ack level* (``leader``, ``majority`` or ``all``) says which nodes must have a record before its response is sent.
* To ``place`` requests is to choose their partitions. The result maps each partition number to its requests.
* A request's ``data`` is all its bytes, and its ``fields`` are its record's value, key and encoded headers.
* A *retry identity* is a digest of the value followed by the idempotency key. A retry has the same one as its original.
* A token's *allowance* is how many more requests its rate limit permits. Responses report it in their ``rate_limit_lines``,
  which are encoded HTTP headers.
* The functions of ``plain`` check that a request uses only the parameters and topic options known to be safe on this path.

Invariant: a request that is declined has not been counted or stored, so the ordinary handler can start it afresh. Every check
that could fail therefore comes before the first record is submitted.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Sequence
from operator import attrgetter, itemgetter
from time import monotonic_ns
from typing import Final

from msgspec.structs import replace

from ayder.broker.rocket.partitions import RocketTopic
from ayder.broker.rocket.topics import ROCKET
from ayder.broker.state.topics import Topic
from ayder.http.app import HttpApplication
from ayder.http.authentication.auth import Principal
from ayder.http.bounded_cache import BoundedCache
from ayder.http.coalescing import records, typed_records
from ayder.http.coalescing.cohort import Cohort, PartitionWaiter, Responder, Result
from ayder.http.coalescing.layout import Layout
from ayder.http.coalescing.member import ParsedRequest
from ayder.http.coalescing.placement import Placed, place
from ayder.http.coalescing.sockets import CohortKey
from ayder.http.coalescing.tails import rocket_tail
from ayder.http.connection.server_state import ServerState
from ayder.http.context import Context
from ayder.http.handlers.produce import plain
from ayder.http.handlers.produce.options import UNSET_KEYS, ProduceOptions, produce_options, retry_identity_of
from ayder.http.handlers.produce.rocket import RECORD_ROUTE
from ayder.http.handlers.produce.routes import produce, produce_ndjson
from ayder.http.handlers.shared.stringified_objects import STRINGIFIED_OBJECT
from ayder.http.handlers.shared.write_acks import ack_level, committed_level
from ayder.http.middleware.rate_limits import Usage
from ayder.http.router import Match
from ayder.model.commands import LEVEL_10
from ayder.model.errors import AyderError
from ayder.runtime import poller

_CACHED_OPTIONS: Final = 2048
_MAX_OPTIONS_BYTES: Final = 128
"""A cohort with a longer query string is declined, which bounds the size of the cache of options."""
_NO_RATE_LIMIT: Final = (b"", 0)
"""Replaces the result of ``Usage.spend`` for a token without a limit: no headers, and an allowance that is never reported."""

# Passed to ``map``, so that a check of every request runs in C and needs no Python loop.
_data_of: Final = attrgetter("data")
_fields_of: Final = attrgetter("fields")
_value_in: Final = itemgetter(0)
_idempotency_key_of: Final = attrgetter("idempotency_key")

_Access = tuple[Match, Principal, Usage | None]
"""A cohort's route, its authenticated client, and that client's rate limit counters, if it has a limit."""


class Acceptor:
    """Does once for a cohort what ``handlers/produce`` does for each request."""

    def __init__(self, context: Context, application: HttpApplication, server: ServerState, responder: Responder) -> None:
        self._context = context
        self._application = application
        self._server = server
        self._responder = responder
        self._broker = context.broker
        self._counts_by_token = context.token_traffic.by_name
        self._options_by_query: BoundedCache[bytes, ProduceOptions] = BoundedCache(_CACHED_OPTIONS)
        self._default_timeout_ns = context.config.http.default_produce_timeout_ms * 1_000_000
        self._received_ns = 0

    def begin_poll(self) -> None:
        """Note the time at which all requests of this poll count as received."""
        self._received_ns = monotonic_ns()

    def accept(self, key: CohortKey, requests: list[ParsedRequest], *, is_all_or_none: bool = False) -> Sequence[ParsedRequest]:
        """Submit the records of one cohort, whose responses are sent later. Return the requests that are declined.

        With ``is_all_or_none``, nothing is submitted if any request is returned.
        """
        layout, path, token, query, is_idempotent = key

        # Check the route, the token and the rate limit. The ``memo`` caches the routes and tokens that passed before.
        access = self._application.find_access(requests[0].member.memo, path, token)
        if access is None or self._server.draining:
            return requests
        route_match, principal, usage = access
        if route_match.route.handler is not (produce_ndjson if layout.is_typed else produce):
            return requests
        exceeds_rate_limit = usage is not None and usage.available(time.time()) < len(requests)
        if exceeds_rate_limit:
            return requests

        # Check the topic and the options.
        topic_name = route_match.parameters[0].decode("latin-1")
        topic = self._broker.state.catalogue.by_name.get(topic_name)
        options = self._options_by_query.get(query) or self._parse_options(query)
        if topic is None or options is None or plain.has_unlisted_option(topic):
            return requests
        if topic.storage == ROCKET and (is_all_or_none or layout.is_typed):
            return requests
        if options.partition is not None and not 0 <= options.partition < len(topic.partitions):
            return requests
        pauses = self._broker.proposer.pauses
        if pauses.active and pauses.pause_for(topic, is_idempotent) is not None:
            return requests

        max_bytes = self._broker.state.catalogue.smallest_max_bytes(topic)
        size_bytes = sum(map(len, map(_data_of, requests)))  # an upper bound, because a request is longer than its record
        if size_bytes > max_bytes and any(len(value) + len(key) > max_bytes for value, key, _ in map(_fields_of, requests)):
            return requests

        # The handler deals with two mistakes of clients: an idempotency key such as "undefined", and the value "[object Object]".
        has_unset_key = is_idempotent and not UNSET_KEYS.isdisjoint(map(_idempotency_key_of, requests))
        if has_unset_key:
            return requests
        values = map(_value_in, map(_fields_of, requests))
        if STRINGIFIED_OBJECT in values:
            return requests

        if not self._complete_records(layout, topic, options, requests):
            return requests

        # Validate the values against the topic's schema. Only the requests that do not pass are declined.
        invalid: Sequence[ParsedRequest] = ()
        if topic.schema is not None:
            # Validation blocks the event loop, so all the cohorts of a poll together get only one time slice for it.
            until_ns = self._received_ns + poller.TIME_SLICE_NS
            requests, invalid = records.validate(self._context, topic.schema, requests, until_ns)
            if not requests or (invalid and is_all_or_none):
                return invalid

        if topic.storage == ROCKET:
            declined = self._append_to_rocket(topic, options, access, requests, size_bytes)
        else:
            declined = self._propose(topic, options, access, requests, size_bytes)
        self._counts_by_token[principal.name].requests += len(requests) - len(declined)
        if invalid:
            return [*invalid, *declined]
        return declined

    def _complete_records(self, layout: Layout, topic: Topic, options: ProduceOptions, requests: list[ParsedRequest]) -> bool:
        """Give the records their headers and their delivery delay. Return ``False`` to decline the cohort."""
        if layout.is_typed:
            # Without an idempotency key, ``ack=leader`` would be acknowledged before the commit, which a typed batch never is.
            is_supported = requests[0].idempotency_key != b"" and not options.delivery
            is_supported &= self._broker.state.level >= LEVEL_10  # an earlier release would not recognise a retry
            return is_supported and typed_records.unpack(self._context.config, layout, requests)
        if layout.record_headers is not None and not records.add_headers(layout, requests):
            return False
        return not options.delivery or records.add_delay(self._context, topic, options, requests)

    def _parse_options(self, query: bytes) -> ProduceOptions | None:
        """Parse and cache a cohort's options. Return ``None`` if they set more than a partition, a delay and the ack."""
        # The request parser has taken each request's ``key`` and ``idempotency_key`` out of ``query``. If one is still there,
        # it was empty or repeated, and the ordinary handler must deal with it.
        has_empty_or_repeated_key = b"key" in query
        if has_empty_or_repeated_key or len(query) > _MAX_OPTIONS_BYTES or not plain.has_plain_parameters(produce, query):
            return None
        try:
            options = produce_options(self._context, query)
        except AyderError:
            return None

        # Any option other than these three must have its default value, or it would be silently ignored.
        defaults = produce_options(self._context, b"")
        supported = replace(defaults, partition=options.partition, delivery=options.delivery, ack=options.ack)
        if options != supported or options.ack.timing:
            return None
        self._options_by_query.add(query, options)
        return options

    # -- durable topics -------------------------------------------------------------------------------------------
    def _propose(
        self, topic: Topic, options: ProduceOptions, access: _Access, requests: list[ParsedRequest], size_bytes: int
    ) -> Sequence[ParsedRequest]:
        """Add the records to the pending block. Return the requests that are declined, which are either all or none."""
        broker = self._broker
        is_idempotent = requests[0].idempotency_key != b""
        block = broker.block_with_space(len(requests), size_bytes)
        if block is None:
            return requests

        # From here on, nothing may be declined.
        route, principal, usage = access
        rate_limit_lines, allowance = _NO_RATE_LIMIT if usage is None else usage.spend(len(requests))
        level = ack_level(broker.config, options.ack, topic.write_mode)  # which nodes must have a record before the response
        reported_level = committed_level(options.ack, level)
        cohort = Cohort(self._responder, route, principal, rate_limit_lines, self._received_ns, reported_level, topic.topic_id)
        cohort.is_typed = requests[0].member.layout.is_typed
        timeout_ns = options.ack.timeout_ns or self._default_timeout_ns
        deadline_ns = self._received_ns + timeout_ns

        # With ``ack=leader``, responses are sent before the commit. But only the commit shows whether a record is a duplicate.
        is_early = level == "leader" and not is_idempotent
        if is_early:
            block.has_early_waiters = True
        if is_idempotent:
            broker.before_idempotent_write()

        # Each response reports the allowance that was left after its own request. ``spend`` has already deducted them all, so
        # count back up. For example, if 7 are left after groups of 2 and 3 requests, the waiters count down from 9 and 12.
        by_partition = place(broker, topic, options.partition, requests)
        for partition, placed in by_partition.items():
            allowance += len(placed)
            waiter = PartitionWaiter(cohort, partition, placed, allowance, deadline_ns, is_early)
            uid = topic.partitions[partition].uid
            if is_idempotent:
                block.add_idempotent_values(uid, _take_fields(placed), _retry_identities_of(placed), waiter)
            else:
                block.add_values(uid, _take_fields(placed), waiter)
        return ()

    # -- rocket topics --------------------------------------------------------------------------------------------
    def _append_to_rocket(
        self, topic: Topic, options: ProduceOptions, access: _Access, requests: list[ParsedRequest], size_bytes: int
    ) -> Sequence[ParsedRequest]:
        """Append the records to a rocket topic, and queue their responses. Return the requests that are declined."""
        rocket = self._context.rocket
        if options.ack.level:  # the handler rejects ``ack`` for a rocket topic, which has no disk to wait for
            return requests
        rocket_topic = rocket.topic_with_space(topic, len(requests), size_bytes)
        if rocket_topic is None:
            return requests

        by_partition = place(self._broker, topic, options.partition, requests, rocket_topic)
        is_idempotent = requests[0].idempotency_key != b""
        declined: list[ParsedRequest] = []
        if is_idempotent:
            by_partition, declined = self._claim_keys(topic, rocket_topic, by_partition)
        count = len(requests) - len(declined)
        if not count:
            return declined

        _, principal, usage = access
        rate_limit_lines, allowance = _NO_RATE_LIMIT if usage is None else usage.spend(count)
        cohort = Cohort(self._responder, RECORD_ROUTE, principal, rate_limit_lines, self._received_ns)
        tail = rocket_tail(rocket_topic, options)  # the end of the JSON body, which is the same in all these responses
        # The metric of produced bytes must not depend on whether a request was coalesced. The ordinary handler encodes a record
        # as a *run* (a batch with a header) if it has an idempotency key, or if its response has optional fields (``ack.plain``
        # is false). ``count_as_runs`` adds the size of that encoding to the metric, and does not change what is stored.
        count_as_runs = is_idempotent or not options.ack.plain
        results: list[Result] = []
        for partition, placed in by_partition.items():
            allowance += len(placed)  # as in ``_propose``
            offset = rocket.append_fields(rocket_topic, partition, _take_fields(placed), count_as_runs=count_as_runs)
            waiter = PartitionWaiter(cohort, partition, placed, allowance)
            results.append((waiter, offset, tail))
        self._responder.hold(results, count)  # the responses are sent with those of the ordinary rocket writes
        return declined

    def _claim_keys(self, topic: Topic, rocket_topic: RocketTopic, by_partition: Placed) -> tuple[Placed, list[ParsedRequest]]:
        """Store the requests' idempotency keys in a rocket topic, and return ``(claimed, others)``.

        ``claimed`` has the requests whose keys were stored, by partition. The ``others`` are retries, or would exceed a limit.
        """
        claimed = defaultdict(list)
        others = []
        for partition, placed in by_partition.items():
            are_stored = self._context.rocket.claim_keys(topic, rocket_topic, partition, _retry_identities_of(placed))
            for request, is_stored in zip(placed, are_stored, strict=True):
                if is_stored:
                    claimed[partition].append(request)
                else:
                    others.append(request)
        return claimed, others


def _take_fields(requests: list[ParsedRequest]) -> list[bytes]:
    """Return a flat list with the value, key and headers of each request, and mark the requests as in progress.

    A request is in progress while its member's ``slot`` is in the connection's queue of pending responses. Timeouts and shutdown
    would otherwise take the connection for an idle one.
    """
    fields: list[bytes] = []
    for request in requests:
        fields += request.fields
        member = request.member
        member.responses.slots.append(member.slot)
    return fields


def _retry_identities_of(requests: list[ParsedRequest]) -> list[bytes]:
    return [request.retry_identity or retry_identity_of(request.idempotency_key, request.fields[0]) for request in requests]
