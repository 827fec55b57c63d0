"""The requests that change a queue's settings and redrive its dead letters."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any

from ayder.client.errors import AyderError
from ayder.client.node_warnings import json_with_warning
from ayder.client.plans import Plan, Reply
from ayder.client.records import as_bytes, seconds_of
from ayder.client.retry_policy import Call, RetryPolicy, json_of

__all__ = ["redrive", "settings_call"]

_MAX_REDRIVE_LIMIT = 10_000
_REDRIVE_WAIT_S = 30.0
"""Extra time, in seconds, for a request that scans many dead letters."""


def settings_call(
    method: str, path: str, order: str | None, max_attempts: int | None, dead_letter: str | None, backoff: Sequence[float] | None
) -> Call[None]:
    """Build the request that sets the settings that are not ``None``. An empty ``dead_letter`` removes the dead-letter topic."""
    if isinstance(backoff, int | float | str | timedelta):
        raise TypeError(f"backoff must be a list of delays, such as [1, 10, 60], not {type(backoff).__name__}")
    backoff_ms = None if backoff is None else [round(seconds_of("each backoff", delay) * 1000) for delay in backoff]
    settings = {"order": order, "max_attempts": max_attempts, "dead_letter": dead_letter, "backoff_ms": backoff_ms}
    given: dict[str, object] = {name: value for name, value in settings.items() if value is not None}
    if dead_letter == "":
        given["dead_letter"] = None
    return Call(method, path, _log_warning, body=as_bytes(given))


def _log_warning(reply: Reply) -> None:
    json_with_warning(reply)


def redrive(
    policy: RetryPolicy, path: str, reason: str | None, condition: Mapping[str, Any] | None, limit: int | None
) -> Plan[int]:
    """Send redrive requests until the redrive is complete or has reached ``limit``, and return the number of records moved."""
    if limit is not None and (isinstance(limit, bool) or not isinstance(limit, int)):
        raise TypeError(f"limit must be an int, not {type(limit).__name__}")
    if limit is not None and limit < 0:
        raise ValueError(f"limit must not be negative, got {limit}")
    if reason is not None and not isinstance(reason, str):
        raise TypeError(f"reason must be a str, not {type(reason).__name__}")
    if condition is not None and not isinstance(condition, Mapping):
        raise TypeError(f"filter must be a dict with a query condition, not {type(condition).__name__}")
    conditions = [] if condition is None else [dict(condition)]
    conditions += [{"field": "reason", "op": "contains", "value": reason}] if reason else []
    body: dict[str, Any] = {"filter": conditions}
    redriven = failed = 0
    while limit is None or redriven < limit:
        if limit is not None:
            body["limit"] = min(limit - redriven, _MAX_REDRIVE_LIMIT)
        # A retry never moves a dead letter twice, but it could exceed the limit or make the count wrong.
        call = Call("POST", f"{path}/redrive", json_of, body=as_bytes(body), repeatable=False, wait_s=_REDRIVE_WAIT_S)
        fields = yield from policy.execute(call)
        redriven += fields["redriven"]
        failed += fields.get("failed", 0)
        if "next_cursor" in fields:
            body["cursor"] = fields["next_cursor"]
        elif not fields["more"]:
            break
        elif not fields["redriven"]:  # release 0.2.0 has no cursor and would scan the same records
            raise AyderError(f"{redriven} dead letters were redriven, but the node's release cannot examine the rest; upgrade it")
    if failed:
        raise AyderError(f"{redriven} dead letters were redriven, but {failed} could not be moved; see the node's log")
    return redriven
