"""Purges, seeks and discards whose retries spare what was written after their first attempt.

These endpoints take no idempotency key. So the client first reads the topic's current end, and sends that with every attempt.
If it cannot, it sends the request once, and a lost response raises ``OutcomeUnknown``.

A discard takes no such end, so it is retried only while its queue has no new dead letter.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ayder.client.errors import Conflict, Forbidden, Invalid, NotFound
from ayder.client.records import as_bytes
from ayder.client.requests.plans import Plan, Reply
from ayder.client.requests.retry_policy import Call, RetryPolicy
from ayder.client.requests.session import path_segment


def post_with_end_cursor(policy: RetryPolicy, topic: str, path: str, fields: Mapping[str, object]) -> Plan[Any]:
    """Send a reset or a purge that ignores the records that ``topic`` gets from now on. Return the response's fields."""
    deadline = policy.now() + policy.timeout
    cursor = yield from _read_field(policy, f"/broker/topics/{path_segment(topic)}/records?from=latest&limit=1", "next_cursor")
    if cursor:
        request = Call("POST", path, Reply.json, body=as_bytes({**fields, "end_cursor": cursor}), timeout=deadline - policy.now())
        request.before_repeating = _check_nothing
        return (yield from policy.execute(request))
    request = Call("POST", path, Reply.json, body=as_bytes(fields), repeatable=False, timeout=deadline - policy.now())
    return (yield from policy.execute(request))


def post_discard(policy: RetryPolicy, queue_path: str, fields: Mapping[str, object]) -> Plan[Any]:
    """Send a discard without a limit, and return the response's fields. Their count leaves out that of a lost response."""

    def count_dead(timeout: float | None) -> Plan[int]:
        read = Call("GET", queue_path, lambda reply: int(reply.json()["dead"]), {"limit": 1}, changes=False, timeout=timeout)
        return policy.execute(read)

    def require_no_new_dead_letter(timeout: float) -> Plan[None]:
        if (yield from count_dead(timeout)) != dead_before:
            raise Conflict("its result was lost, and a retry would also discard newer dead letters")

    deadline = policy.now() + policy.timeout
    dead_before = yield from count_dead(None)
    request = Call("POST", f"{queue_path}/discard", Reply.json, body=as_bytes(fields), timeout=deadline - policy.now())
    request.before_repeating = require_no_new_dead_letter
    return (yield from policy.execute(request))


def _check_nothing(_timeout: float) -> Plan[None]:
    """A call that has a check leaves its outcome unknown if a retry is rejected, as it is once the topic has been recreated."""
    yield from ()


def _read_field(policy: RetryPolicy, target: str, name: str) -> Plan[str | None]:
    """Return a field of a response, or ``None`` if it cannot be read. The write then reports any error in its own terms."""
    try:
        fields: dict[str, str] = yield from policy.execute(Call("GET", target, lambda reply: dict(reply.json()), changes=False))
    except (Forbidden, Invalid, NotFound):
        return None
    return fields.get(name)
