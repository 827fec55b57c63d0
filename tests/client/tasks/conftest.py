import itertools
import math
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from ayder.client.requests.retry_policy import RetryPolicy
from ayder.client.tasks import Tasks


@pytest.fixture
def tasks(ayder):
    return Tasks(f"t{uuid.uuid4().hex[:8]}", ayder)


class Requests:
    """Interferes with the clients' requests. A rule applies to those whose method, path and body together contain its text."""

    def __init__(self):
        self.sent = []
        self.rules = []

    def before(self, text, action, *, skip=0, times=1, is_applied=False):
        self.rules.append((text, action, itertools.count(-skip), times, is_applied))

    def fail(self, text, error, *, times=math.inf, **options):
        def fail():
            raise error

        self.before(text, fail, times=times, **options)

    def execute(self, policy, call, execute=RetryPolicy.execute):
        request = f"{call.method} {call.path} ".encode() + call.body
        self.sent.append(request)
        for text, action, matches, times, is_applied in self.rules:
            if text in request and 0 <= next(matches) < times:
                if is_applied:
                    yield from execute(policy, call)
                with ThreadPoolExecutor(1) as thread:
                    thread.submit(action).result()
        return (yield from execute(policy, call))


@pytest.fixture
def requests(monkeypatch):
    requests = Requests()
    monkeypatch.setattr(RetryPolicy, "execute", lambda policy, call: requests.execute(policy, call))
    return requests
