"""Fails or delays chosen requests of every client in this process."""

import itertools
import math
from concurrent.futures import ThreadPoolExecutor

from ayder.client.requests.retry_policy import RetryPolicy


class Requests:
    """Interferes with the clients' requests. A rule applies to those whose method, path and body together contain its text."""

    def __init__(self, monkeypatch):
        self.sent = []
        self.rules = []
        monkeypatch.setattr(RetryPolicy, "execute", lambda policy, call: self.execute(policy, call))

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
