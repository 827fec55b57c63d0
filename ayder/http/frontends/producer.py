"""Handles produce requests in a frontend (a helper process of the node), with the node's own parser, checks and handlers.

``client.py`` passes each request through three steps:

1. ``template_for`` finds a *template*: a regular expression that parses the request line and headers (the request's *head*).
2. ``admit`` checks the token, the size and the topic against the *view*, this process's copy of the node's state.
3. ``take`` runs the handler, which adds the records to the pending *batch*.

If a step returns ``None``, the request has had no effect here and is *relayed*: passed to the node unparsed. Only the node ever
responds with an error about a request.

The pending batch is sent to the node once all readable sockets have been served. The node's reply arrives as a call of
``accepted`` or ``rejected``. The requests of a rejected batch are relayed. For an accepted batch, the node later sends
a *result* for each write to a partition: ``appended`` or ``failed``.

Results are numbered consecutively across batches, and a batch is identified by the number of its first result. For example, if
batch 10 expects three results, they are 10, 11 and 12, and the next batch is 13. Several single-record requests for one partition
can share a result.

Other terms:

* The *node* is the main process, which owns the log. ``channel`` carries the messages of ``wire.py`` to and from it.
* ``shared`` holds the settings and the pending batch. The handlers see a ``TopicView``'s ``context`` in place of the node's. Its
  broker stores nothing, but records each call in that batch.
* A *waiter* is the object that sends a request's response once its result has arrived.
* A template's ``memo`` caches the routes and tokens of the requests that have already passed the checks.
* A request is *plain* if it has only headers and parameters that are known to need no check by the node (``plain.py``).
* An *iteration* is one pass of the ``Poller`` over the readable sockets. ``end_iteration`` asks for a callback at its end.
"""

import re
from collections import Counter
from time import monotonic_ns, perf_counter
from typing import Any, Final

from ayder.config.settings import Config
from ayder.http.access.cache import AccessCache
from ayder.http.authentication.auth import Authenticator
from ayder.http.connection.head_reader import HeadReader, RequestError
from ayder.http.connection.head_templates import HeadTemplate, HeadTemplates, signature_of
from ayder.http.frontends import wire
from ayder.http.frontends.channel import Channel
from ayder.http.frontends.view import NeedsNode, PendingFrontendBatch, Shared, TopicView
from ayder.http.handlers.produce import plain
from ayder.http.handlers.produce.routes import ROUTES
from ayder.http.messages import Deferred, Request
from ayder.http.middleware.rate_limits import RateLimiter
from ayder.http.router import Match, Router
from ayder.model.errors import AyderError, ErrorCode
from ayder.runtime.poller import Poller

_PRODUCE_LINE: Final = re.compile(rb"POST /broker/topics/[^/ ]++/produce")
_END_OF_HEAD: Final = b"\r\n\r\n"
_BATCH_INTERVAL_S: Final = 0.0005
"""Minimum time between batches while earlier records are being committed. A batch costs the node as much as dozens of records."""
_FULL_BATCH_BYTES: Final = 256 << 10
"""A batch of this size is sent at once."""
_MAX_PARTITIONS: Final = 20_000
"""A frontend forgets its topics, which may have been deleted, when they have more partitions than this."""


class BatchRejected(AyderError):
    """The result of a request whose batch the node has neither stored nor counted."""


class Producer:
    """The produce requests of one frontend, from parsing to their results."""

    def __init__(self, shared: Shared, channel: Channel, poller: Poller) -> None:
        http = shared.config.http
        self.max_head_bytes = min(http.max_request_line_bytes, http.max_head_bytes)
        self._shared = shared
        self._channel = channel
        self._poller = poller

        self._view_version = 0
        self._accepts_writes = False
        self._templates = HeadTemplates()
        self._router = Router(ROUTES)
        self._authenticator = Authenticator(shared.config.auth, origins=http.cors_origins)
        self._access = AccessCache(self._router, self._authenticator, RateLimiter(enabled=False))  # the node counts requests
        self._topics: dict[bytes, TopicView] = {}
        """The topics whose requests this frontend may handle, by name."""
        self._known_partitions = 0
        """The partitions of all topics added to ``_topics`` since it was last emptied; see ``_MAX_PARTITIONS``."""
        self._requested_topics: set[bytes] = set()
        """Topics that the node has been asked to describe since the last tick, so that it is not asked for every request."""
        self._throttled_tokens: set[str] = set()
        """Tokens over their rate limits. Their requests are relayed until the next tick, so that no more batches are rejected."""

        self._next_result_number = 0
        self._rejections = 0
        """How many rejections have arrived. Each batch carries this count, and the node ignores one whose count is stale."""
        self._unanswered_batches: dict[int, PendingFrontendBatch] = {}
        """The batches that the node has neither accepted nor rejected yet, by the number of their first result."""
        self._waiters_by_result: dict[int, list[Any]] = {}
        """The waiters of all sent batches, by the number of the result that they wait for."""
        self._sent_at = 0.0
        """When the last batch was sent, by ``perf_counter``."""
        poller.iteration_ended = self._iteration_ended

    # -- the view -------------------------------------------------------------------------------------------------
    def use_view(self, view: wire.View, config: Config) -> None:
        """Adopt the node's current tokens and state."""
        # Send the pending batch first. With the new version, the node would accept records that were checked against the old.
        self._send_batch()
        self._authenticator.reload(config.auth, local_only=config.dev_is_local)
        self._view_version = view.version
        self._accepts_writes = view.accepts_writes

    def use_topic(self, update: wire.TopicUpdate) -> None:
        """Adopt the node's current description of a topic."""
        self._send_batch()  # a batch can name only one description of each topic
        summary = update.summary
        name = summary.name.encode()
        self._topics.pop(name, None)
        if summary.served_partitions:  # 0 if the topic is missing, or if only the node may handle it
            if self._known_partitions > _MAX_PARTITIONS:
                self._topics = {}
                self._known_partitions = 0
            self._known_partitions += summary.served_partitions
            self._topics[name] = TopicView(self._shared, update)
        elif not summary.topic_id:  # the topic does not exist, but the relayed request may be creating it, so ask again
            self._requested_topics.discard(name)

    def tick(self) -> None:
        """Age the cached templates, and forget the requested topics and throttled tokens. Called four times a second."""
        self._templates.tick()
        self._requested_topics.clear()
        self._throttled_tokens.clear()

    # -- requests -------------------------------------------------------------------------------------------------
    def template_for(self, data: bytes, start: int) -> HeadTemplate | None:
        """Return the template for the produce request at ``start``, or ``None`` if its head is incomplete or unusual."""
        if not (self._accepts_writes and _PRODUCE_LINE.match(data, start)):
            return None
        end = data.find(_END_OF_HEAD, start, start + self.max_head_bytes)
        if end < 0:
            return None

        head = data[start : end + len(_END_OF_HEAD)]
        signature = signature_of(head)  # the key under which the template of such heads is cached
        if self._templates.find(signature) is None:
            http = self._shared.config.http
            reader = HeadReader(http.max_request_line_bytes, http.max_head_bytes, http.max_headers)
            try:
                request = reader.finish(head)
            except RequestError:
                return None
            is_ordinary = reader.http11 and reader.keep_alive and plain.has_plain_headers(request)
            if is_ordinary and self._authenticate(request):
                self._templates.learn(signature, head, request, keep_alive=True)
        return self._templates.find(signature)

    def _authenticate(self, request: Request) -> bool:
        """Set the request's route and principal. Return whether it is a produce that needs a token and has a valid one."""
        try:
            request.route = self._router.match(request.method, request.path)
            if not isinstance(request.route, Match) or self._authenticator.is_open(request.path):
                return False
            request.principal = self._authenticator.identify(request.headers)
        except AyderError:
            return False
        return request.principal.has_token

    def admit(self, template: HeadTemplate, head: re.Match[bytes], length: int) -> tuple[Request, TopicView] | None:
        """Check a request whose ``head`` matched ``template``, and whose body has ``length`` bytes.

        Return the request, still without its body, and its topic. Return ``None`` to have it relayed.
        """
        if not self._accepts_writes:
            return None
        path = head[1]
        query = head[2]
        # The headers are read from ``head`` on demand, ``take`` gets the body later, and the peer's address is not needed.
        request = Request(template.method, path, query, None, b"", "", monotonic_ns(), template.memo, head)

        # The access cache sets the request's route and principal (its authenticated client), and returns the body limit.
        max_body_bytes = self._access.admit(request, template.memo)
        is_uncached = max_body_bytes < 0  # the cache knows either no such route or no such token
        if is_uncached and self._authenticate(request):
            self._access.add(request, template.memo, self._shared.config.http.max_produce_body_bytes)
            max_body_bytes = self._access.admit(request, template.memo)
        if not 0 < length <= max_body_bytes:
            return None
        if self._throttled_tokens and request.principal.name in self._throttled_tokens:
            return None

        name = request.route.parameters[0]  # the topic in the path
        topic = self._topics.get(name)
        if topic is not None:
            return request, topic
        # Leave this request to the node, and ask for the topic so that later ones can be taken.
        if name not in self._requested_topics:
            self._requested_topics.add(name)
            wanted = wire.TopicSummary(name.decode("utf-8", "replace"))
            self._channel.send(wire.TopicUpdate(wanted))  # from a frontend, this message asks for the topic's description
        return None

    def take(self, request: Request, topic: TopicView) -> Deferred | None:
        """Run the handler of a checked request, which now has its body. Return ``None`` if only the node can handle it."""
        match = request.route
        batch = self._shared.batch
        if request.query and not plain.has_plain_parameters(match.route.handler, request.query):
            return None
        try:
            result = match.route.handler(topic.context, request, match.parameters)
        except (NeedsNode, AyderError):  # the node runs the handler again, and knows how to respond to an error
            return None
        if not isinstance(result, Deferred):  # the handler needs a task, and has added nothing to the batch yet
            return None

        if not batch.requests:
            self._poller.end_iteration()  # have ``_iteration_ended`` called, or the new batch would never be sent
        batch.requests.append(request)
        batch.topics[topic.summary.name] = topic.summary
        result.request = request
        return result

    # -- batches --------------------------------------------------------------------------------------------------
    def send_if_full(self) -> None:
        if self._shared.batch.size_bytes >= _FULL_BATCH_BYTES:
            self._send_batch()

    def _iteration_ended(self) -> None:
        """Send the pending batch now that all readable sockets have been served, or wait a moment for it to grow."""
        wait_s = self._sent_at + _BATCH_INTERVAL_S - perf_counter()
        uncommitted_writes = self._waiters_by_result
        if self._shared.batch.requests and uncommitted_writes and wait_s > 0:
            # The last batch was sent a moment ago. Let the poller wait for more requests, and then call this method again.
            self._poller.wait_for_more(wait_s)
            self._poller.end_iteration()
        else:
            self._poller.wait_for_more(0.0)  # turn that wait off
            self._send_batch()

    def _send_batch(self) -> None:
        """Send the pending batch to the node, if it has any requests, and start a new one."""
        batch = self._shared.batch
        if not batch.requests:
            return
        self._shared.batch = PendingFrontendBatch()

        first_number = self._next_result_number
        self._next_result_number += len(batch.waiters)  # ``batch.waiters`` has a list of waiters for each result
        self._unanswered_batches[first_number] = batch
        self._waiters_by_result.update(enumerate(batch.waiters, first_number))
        self._sent_at = perf_counter()

        requests = batch.requests
        requests_by_token = Counter([request.principal.name for request in requests])
        message = wire.FrontendBatch(
            number=first_number,
            view_version=self._view_version,
            topics=list(batch.topics.values()),
            requests_by_token=dict(requests_by_token),
            size_bytes=batch.size_bytes,
            received_ns=(requests[0].received_ns + requests[-1].received_ns) // 2,  # one time for the latency of them all
            commands=batch.commands,
            rejections=self._rejections,
        )
        self._channel.send(message)

    # -- the node's answers ---------------------------------------------------------------------------------------
    def rejected(self, verdict: wire.Rejected) -> None:
        """Have the requests of all unanswered batches relayed, so that none overtakes an earlier one of its connection."""
        self._send_batch()  # sent with the old count of rejections, so the node ignores it too
        self._rejections += 1
        self._throttled_tokens.update(verdict.throttled_tokens)

        batches = self._unanswered_batches
        self._unanswered_batches = {}
        for first_number, batch in batches.items():
            for number in range(first_number, first_number + len(batch.waiters)):
                # No client sees this error. It is one of ``wire.RESUBMITTED``, which make ``client.py`` relay the request.
                for waiter in self._waiters_by_result.pop(number):
                    waiter.failed(BatchRejected(ErrorCode.NO_QUORUM, "the node rejected the batch"))

    def accepted(self, verdict: wire.Accepted) -> None:
        """Set the rate limit headers of a batch's requests."""
        batch = self._unanswered_batches.pop(verdict.number)
        for token, (header_template, remaining) in verdict.allowances.items():
            # ``remaining`` is how many requests the token has left after the whole batch. If that is 7 and the batch has three
            # of its requests, their responses report 9, 8 and 7.
            newest_first = [request for request in reversed(batch.requests) if request.principal.name == token]
            for later_requests, request in enumerate(newest_first):
                request.response_lines = header_template % (remaining + later_requests)

    def appended(self, result: wire.Appended) -> None:
        """Respond to the requests of a committed write. If there are several, they have one record each."""
        count = result.count
        log_index = result.log_index
        duplicate = result.duplicate
        waiters = self._waiters_by_result.pop(result.number)
        for offset, waiter in enumerate(waiters, result.base_offset):
            waiter.appended(offset, count, log_index, duplicate)

    def failed(self, result: wire.Failed) -> None:
        """Pass the error of a failed write to the waiters of its requests."""
        for waiter in self._waiters_by_result.pop(result.number):
            waiter.failed(AyderError(ErrorCode[result.code], result.message, **result.details))
