"""Runs a real ``Pool`` against a model of a queue, on a simulated clock. A seed decides every delay and fault."""

import heapq
import itertools
import json
from contextlib import nullcontext
from contextvars import copy_context
from dataclasses import dataclass, field
from urllib.parse import urlsplit

from ayder.client.client import new_session
from ayder.client.requests.plans import Exchange, Pause, PlanRunner
from tests.client.fake_cluster import FakeCluster, answer, parameters

LEASE_S = 30
REPORTS = ("ack", "nack", "release", "dead-letter")


class Event:
    def __init__(self):
        self.is_set = False
        self.wake = None

    def set(self):
        self.is_set = True
        if self.wake is not None:
            self.wake()


class Scheduler(FakeCluster):
    """A backend whose plans take turns. ``send`` gets each request, and a function to call with its response."""

    is_async = False
    event = Event
    lock = nullcontext

    def __init__(self):
        super().__init__(a=None)
        self.session = new_session(self, self.policy())
        self.send = None
        self._calls = []
        self._order = itertools.count()

    def after(self, seconds, function):
        heapq.heappush(self._calls, (self.now + seconds, next(self._order), function))

    def run_until(self, is_done, limit_s):
        deadline = self.now + limit_s
        while not is_done():
            self.now, _, function = heapq.heappop(self._calls)
            assert self.now < deadline, "the worker hangs"
            function()

    def spawn(self, plan):
        runner = PlanRunner(plan)
        context = copy_context()

        def resume(result=None):
            with runner:
                if isinstance(result, Exception):
                    raise result
                runner.result = result
            if not context.run(runner.advance):
                return
            effect = runner.effect
            if isinstance(effect, Exchange):
                self.send(effect, resume)
            elif isinstance(effect, Pause):
                self.after(effect.seconds, resume)
            else:
                self._wait(effect.wakeup, effect.seconds, resume)

        self.after(0, resume)

    def _wait(self, event, seconds, resume):
        def end():
            if event.wake is wake:
                event.wake = None
                event.is_set = False
                resume()

        def wake():
            self.after(0, end)

        event.wake = wake
        self.after(0 if event.is_set else seconds + 1e-6, end)


@dataclass
class Delivery:
    """What the node and the test know about one lease."""

    offset: int
    attempt: int
    expires_at: float
    ended_by: str = ""
    """The endpoint that has ended it at the node, or ``expiry`` or ``operator``."""
    sent: set = field(default_factory=set)
    """The endpoints to which the worker has sent an outcome."""
    is_answered: bool = False
    """Whether the worker has had the node's response to an outcome."""
    behaviour: str = ""
    """What its handler does; empty until that has started."""
    may_be_acknowledged: bool = False


class ModelQueue:
    """A node with one queue. It grants any number of spare jobs, and redelivers at once."""

    def __init__(self, clock, count):
        self.deliveries = {}
        self.ready = dict.fromkeys(range(count), 1)
        """The next attempt of each job that is due."""
        self.finished = set()
        self._clock = clock

    def end(self, delivery, cause):
        delivery.ended_by = cause
        if cause in ("ack", "dead-letter", "operator"):
            self.finished.add(delivery.offset)
        else:
            self.ready[delivery.offset] = delivery.attempt + (cause != "release")

    def expire(self):
        for delivery in self.deliveries.values():
            if not delivery.ended_by and delivery.expires_at < self._clock.now:
                self.end(delivery, "expiry")

    def respond(self, exchange):
        self.expire()
        endpoint, receipts = operation_of(exchange)
        if exchange.method == "GET":
            return answer(200, {"order": "none", "oldest_ms": 0, "max_attempts": 0, "partitions": [], "in_flight": 0, "ready": 0})
        refused = []
        for receipt in receipts:
            delivery = self.deliveries[receipt]
            if delivery.ended_by:
                refused.append({"receipt": receipt, "reason": "finished" if delivery.offset in self.finished else "given_back"})
            elif endpoint == "extend":
                delivery.expires_at = self._clock.now + LEASE_S
            else:
                self.end(delivery, endpoint)
        if "/receive" in exchange.url:
            return answer(200, {"messages": self._receive(parameters(exchange)), "refused": refused})
        if len(refused) == len(receipts):
            return answer(409, {"error": "lease_lost", "refused": refused})
        return answer(200, {"refused": refused, "results": []})

    def _receive(self, query):
        messages = []
        for offset in sorted(self.ready)[: int(query["limit"]) + int(query.get("spare", 0))]:
            receipt = str(len(self.deliveries))
            attempt = self.ready.pop(offset)
            self.deliveries[receipt] = Delivery(offset, attempt, self._clock.now + LEASE_S)
            record = {"partition": 0, "offset": offset, "timestamp_ms": 0, "value_b64": ""}
            messages.append({**record, "receipt": receipt, "attempt": attempt})
        return messages


def operation_of(exchange):
    """Return what a request does to leases, and their receipts."""
    endpoint = urlsplit(exchange.url).path.rpartition("/")[2]
    body = json.loads(exchange.body or "{}")
    if endpoint == "transaction":
        return "ack", body["operations"][0]["ack"]["receipts"]
    if endpoint == "receive":
        return "ack", body.get("ack", [])
    return endpoint, body.get("receipts", [])
