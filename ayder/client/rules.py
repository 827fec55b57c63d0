"""The four rules for calls to ayder, as a plan: follow redirects to the leader; ask other nodes; wait for ``Retry-After``;
repeat what is unknown under the same idempotency key.

Owns: when a call is tried again, when it is given up, and what is known about its outcome then. Must not know: what calls mean,
how requests travel.

An outcome once unknown stays unknown until an answer decides it: after a broken connection, "no node leads" says nothing about
the request that went before it.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar
from urllib.parse import urlencode

from ayder.client.errors import AyderError, NotFound, OutcomeUnknown, Unavailable, error_class
from ayder.client.nodes import Nodes
from ayder.client.plans import Broken, Exchange, Pause, Plan, Reply, Unreachable

__all__ = ["Call", "RetryPolicy", "json_of"]

CONNECT_S = 3.0
SILENCE_S = 7.0
"""A node that is silent for longer is given up, and another one is asked. Healthy ones answer within 5 s, if only with 504."""
RETRY_INTERVAL_S = 1.0
LOGGED_PAUSE_S = 0.5
"""Shorter pauses are of interest to those who look for mistakes here."""
_ERRNO = re.compile(r"^\[Errno -?\d+\] ")
"""It stands before the words that say the same."""
_PLAIN_PARAMETER = re.compile(r"[\w.-]+=[\w.-]*", re.ASCII)
_TIME_DEPENDENT_STATUSES = (401, 403, 404)
"""Refusals that depend on the moment: they do not say what happened to an earlier attempt."""

T = TypeVar("T")
logger = logging.getLogger("ayder.client")


def json_of(reply: Reply) -> Any:
    """The body as JSON, ``None`` if it is not."""
    try:
        return json.loads(reply.body)
    except ValueError:
        return None


@dataclass(slots=True)  # not frozen, which would triple the cost of creating one
class Call(Generic[T]):
    """A call as it is sent, however often, and what its answer becomes."""

    method: str
    path: str
    result: Callable[[Reply], T]
    parameters: Mapping[str, object] = field(default_factory=dict)
    """Those that are ``None`` are left out."""
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    changes: bool = True
    """Whether it can change anything; what only reads has no unknown outcome."""
    repeatable: bool = True
    """Whether it may be sent again although it may have happened: it has an idempotency key, or twice is as good as once."""
    timeout: float | None = None
    """Seconds for all attempts; without it those of the client."""
    wait_s: float = 0.0
    """How long the node may wait or work on purpose before it answers."""


class RetryPolicy:
    """Carries out calls with one token."""

    def __init__(
        self, nodes: Nodes, token: str, timeout: float, now: Callable[[], float], again: Callable[[Plan[Any]], Any] | None = None
    ) -> None:
        """``now`` is a monotonic clock; ``again`` carries out a plan for ``OutcomeUnknown.repeat``."""
        self._nodes = nodes
        self._token = token
        self._timeout = timeout
        self.now = now
        self._again = again

    @property
    def addresses(self) -> list[str]:
        """The nodes that the client was given."""
        return self._nodes.given

    def execute(self, call: Call[T]) -> Plan[T]:
        """Send a call until an answer decides it. Raises ``AyderError``."""
        deadline = self.now() + (self._timeout if call.timeout is None else call.timeout) + call.wait_s
        unknown = False
        untrusted: set[str] = set()
        problem: AyderError = Unavailable("no time was left for the call")
        while True:
            node, pause = self._nodes.choose(self.now())
            if self.now() + pause >= deadline:
                raise self._final_error(call, problem, unknown=unknown)
            if pause > 0:
                level = logging.INFO if pause >= LOGGED_PAUSE_S else logging.DEBUG
                logger.log(level, "%s %s waits %.1f s: %s", call.method, call.path, pause, problem)
                yield Pause(pause)
            left = deadline - self.now()
            if left <= 0:  # on a busy machine a pause takes longer than it was meant to
                raise self._final_error(call, problem, unknown=unknown)
            try:
                reply: Reply = yield self._exchange(call, node, left)
            except Unreachable as error:
                problem = Unavailable(f"{node} cannot be reached: {_ERRNO.sub('', str(error))}")
                if error.is_certificate_error:
                    untrusted.add(node)
                if untrusted.issuperset(self._nodes.given):
                    raise self._final_error(call, problem, unknown=unknown) from None
                self._nodes.unreachable(node, self.now())
                continue
            except Broken as error:
                problem = Unavailable(f"{node} did not answer: {error}")
                self._nodes.failed(node, self.now(), silent=error.silent)
                unknown = call.changes
                if unknown and not call.repeatable:
                    raise self._final_error(call, problem, unknown=True) from error
                continue
            if reply.status < 300 or reply.status == 304:
                self._nodes.answered(node)
                try:
                    return call.result(reply)
                except (ValueError, TypeError, LookupError) as error:  # something that stands before the nodes answered
                    problem = Unavailable(f"{node} answered {reply.status}, but not as a node does", status=reply.status)
                    raise self._final_error(call, problem, unknown=call.changes) from error
            problem = _error(reply, node)
            if self._is_final(reply, problem, node):
                if unknown and reply.status in _TIME_DEPENDENT_STATUSES:
                    raise self._final_error(call, problem, unknown=True)
                raise problem
            if reply.status in (500, 504):
                unknown = call.changes
                if unknown and not call.repeatable:
                    raise self._final_error(call, problem, unknown=True)

    def execute_until_available(self, call: Call[T]) -> Plan[T]:
        """Ask for as long as it takes: for loops that had answers before and shall outlive a longer failure."""
        while True:
            try:
                return (yield from self.execute(call))
            except Unavailable as error:
                logger.warning("%s %s is tried on: %s", call.method, call.path, error)
                yield Pause(RETRY_INTERVAL_S)

    def execute_when_topic_exists(self, call: Call[T]) -> Plan[T]:
        """Ask until the topic is there: whoever waits for new records may start before the first one is sent."""
        has_logged = False
        while True:
            try:
                return (yield from self.execute(call))
            except NotFound as error:
                if error.code != "topic_not_found":
                    raise
                if not has_logged:
                    logger.warning("%s (waiting for its first record)", error.message)
                has_logged = True
                yield Pause(RETRY_INTERVAL_S)

    def _exchange(self, call: Call[Any], node: str, left: float) -> Exchange:
        parameters = {name: value for name, value in call.parameters.items() if value is not None}
        if self._nodes.forwards(self.now()):
            parameters["forward"] = 1
        query = ("&" if "?" in call.path else "?") + _query(parameters) if parameters else ""
        headers = {"authorization": f"Bearer {self._token}", **call.headers} if self._token else call.headers
        silence_s = SILENCE_S + call.wait_s if call.repeatable else left  # to give up early would only mean to know less
        url = f"{node}{call.path}{query}"
        return Exchange(call.method, url, headers, call.body, min(CONNECT_S, left), min(silence_s, left), call.wait_s > 0)

    def _is_final(self, reply: Reply, problem: AyderError, node: str) -> bool:
        """Whether another attempt cannot change it; else the nodes know when and where the next one is made."""
        now = self.now()
        if leader := _leader_in(reply, problem.details):
            self._nodes.named(node, leader, now)
        elif reply.status in (429, 503):
            self._nodes.busy(node, now, _seconds(reply.headers.get("retry-after", "")))
        elif reply.status in (500, 504):
            self._nodes.failed(node, now)
        else:
            return True
        return False

    def _final_error(self, call: Call[Any], problem: AyderError, *, unknown: bool) -> AyderError:
        if not unknown:
            return problem
        error = OutcomeUnknown(
            f"{call.method} {call.path} may have happened: {problem.message}",
            code=problem.code,
            status=problem.status,
            details=problem.details,
        )
        if call.repeatable and (again := self._again) is not None:
            error.again = lambda: again(self.execute(call))
        return error


def _query(parameters: Mapping[str, object]) -> str:
    """Return ``urlencode(parameters)``, several times faster when nothing needs to be escaped."""
    parts = []
    for name, value in parameters.items():
        part = f"{name}={value}"
        parts.append(part if type(value) in (str, int) and _PLAIN_PARAMETER.fullmatch(part) else urlencode({name: value}))
    return "&".join(parts)


def _error(reply: Reply, node: str) -> AyderError:
    answer = json_of(reply)
    details = dict(answer) if isinstance(answer, dict) else {}
    code, message = str(details.pop("error", "")), str(details.pop("message", ""))
    if not message:
        message = f"{node} answered {reply.status}"
        if 300 <= reply.status < 400:
            message += f" to {reply.headers.get('location', 'nowhere')}: no node named that address, so the token stays here"
    kind = Unavailable if _leader_in(reply, details) else error_class(reply.status)
    return kind(message, code=code, status=reply.status, details={k: v for k, v in details.items() if k not in ("ok", "outcome")})


def _leader_in(reply: Reply, details: Mapping[str, Any]) -> str:
    """The address of the leader, if a node named one. What a proxy redirects to is no such address."""
    leader = details.get("leader_url") if "ayder-node" in reply.headers else None
    return leader if isinstance(leader, str) else ""


def _seconds(retry_after: str) -> float:
    """``Retry-After`` in seconds; a date, which no node sends, counts as one second."""
    return min(float(retry_after), 60.0) if retry_after.isdecimal() else 1.0
