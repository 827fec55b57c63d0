"""Sends a command's requests through the Python client, or prints them as curl commands.

This module applies ``-s``, ``--context``, ``--token-file``, ``--timeout`` and ``--curl``. The client handles redirects,
failover and retries, and ``cli/runner.py`` maps its exceptions to exit codes.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import cached_property
from typing import Any

from ayder.cli.environment import is_terminal
from ayder.cli.exit_codes import DONE, CommandExit, UsageError
from ayder.cli.parsing.values import duration_ms
from ayder.cli.remote.targets import DEV_TOKEN, find_target
from ayder.cli.remote.waiting import report_retries
from ayder.cli.requests import Call, as_curl, path_of
from ayder.cli.runner import Options
from ayder.client import Client, Reply
from ayder.client.requests import retry_policy
from ayder.client.requests.plans import Plan
from ayder.client.requests.raw_requests import is_administrative
from ayder.client.requests.retry_policy import RetryPolicy


class Node:
    """The node or cluster that a command talks to."""

    def __init__(self, options: Options) -> None:
        self.target = find_target(options.server, options.context, options.token_file)
        self.is_printing = options.curl
        self._closing: ExitStack = options.closing
        self._reports_retries = is_terminal() and not options.quiet
        self._limit = options.timeout
        self._has_explicit_timeout = options.has_explicit_timeout
        try:
            self.timeout_s = duration_ms(options.timeout) / 1000
        except ValueError as error:
            raise UsageError(f"--timeout: {error}") from None

    @cached_property
    def client(self) -> Client:
        """The client, created on first use and closed when the command finishes."""
        timeout_s = self.timeout_s if self._has_explicit_timeout else None
        try:
            client = Client(self.target.urls, token=self.target.token, timeout=timeout_s)
        except ValueError as error:
            raise UsageError(str(error)) from None
        if self._reports_retries:
            self._closing.enter_context(report_retries(self._limit))
        return self._closing.enter_context(client)

    def ask(self, call: Call, timeout_s: float | None = None) -> Reply:
        """Send a request, retrying until its outcome is known. With ``--curl``, print it and end the command instead."""
        if self.is_printing:
            self.print_call(call)
            raise CommandExit(DONE)
        if call.is_repeatable and is_administrative(call.method, call.path, call.body or b""):
            request = retry_policy.Call(call.method, call.target, lambda reply: reply, {}, call.body or b"", call.headers)
            return self._execute(replace(request, is_administrative=True, timeout=timeout_s))
        key = secrets.token_hex(12) if call.needs_key and "Idempotency-Key" not in call.headers else None
        if call.upload_s:  # the ``wait`` of ``api`` would also extend an explicit ``--timeout``
            headers = {**call.headers, "idempotency-key": key} if key else call.headers
            upload = retry_policy.Call(call.method, call.target, lambda reply: reply, {}, call.body or b"", headers)
            upload.repeatable = call.is_repeatable
            upload.upload_s = call.upload_s
            return self._execute(upload)
        return self.client.api(
            call.method,
            call.target,
            call.body or b"",
            headers=call.headers,
            idempotency_key=key,
            repeatable=call.is_repeatable or None,
            timeout=timeout_s,
            wait=(call.query.get("wait_ms") or 0) / 1000,
        )

    def _execute(self, request: retry_policy.Call[Reply]) -> Reply:
        reply: Reply = self.run(lambda policy: policy.execute(request))
        return reply

    def json(self, call: Call, timeout_s: float | None = None) -> Any:
        return json.loads(self.ask(call, timeout_s).body)

    def get(self, *segments: str | int, **query: Any) -> Any:
        return self.json(Call("GET", path_of(*segments), query))

    def delete(self, *segments: str, force: bool = False) -> Any:
        call = Call("DELETE", path_of(*segments), {"force": 1} if force else {})
        return self.json(call._replace(is_repeatable=all(segments)))  # a path with an empty name is not recognised

    def run(self, plan_with: Callable[[RetryPolicy], Plan[Any]]) -> Any:
        """Run one of the client's internal operations, which ``plan_with`` builds from the retry policy."""
        return self.client.backend.run(plan_with(self.client._session.policy))  # noqa: SLF001 - not for users of the client

    def print_call(self, call: Call) -> None:
        print(as_curl(call, self.target.urls[0], may_use_dev=self.target.token == DEV_TOKEN))
