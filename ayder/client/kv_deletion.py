"""Deletes a KV key, even from a store that has no space for the deletion's idempotency key.

Such a store still accepts a deletion without one. The client then makes it conditional on the key's version, so that a retry
cannot delete a later value. It learns that version from a deletion with ``cas=0``, which never changes anything.

Without an idempotency key, a retry cannot tell whether its first attempt caused a version mismatch. If the key is gone and the
caller set no condition, the deletion has succeeded. Otherwise its outcome is unknown.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TypeVar

from ayder.client.errors import AyderError, Conflict, OutcomeUnknown, Unavailable
from ayder.client.records import seconds_of
from ayder.client.requests.plans import Plan
from ayder.client.requests.retry_policy import Call, RetryPolicy

T = TypeVar("T")


def delete_key(policy: RetryPolicy, call: Call[T], if_gone: T) -> Plan[T]:
    """Send a deletion whose idempotency key the client chose. Return ``if_gone`` if it succeeded, but the response was lost."""
    deadline = policy.now() + (policy.timeout if call.timeout is None else seconds_of("timeout", call.timeout))
    is_conditional = call.parameters["cas"] is not None
    may_have_happened = False

    def note_unknown() -> None:
        nonlocal may_have_happened
        may_have_happened = True

    try:
        return (yield from policy.execute(replace(call, on_unknown=note_unknown)))
    except Unavailable as error:
        if error.code != "kv_full":
            raise
        if may_have_happened and not is_conditional:  # that attempt could still arrive, and delete a later value
            raise _unknown(call) from error

    version = call.parameters["cas"] or 0
    while True:
        attempt = replace(call, parameters={"cas": version}, headers={}, timeout=max(0.0, deadline - policy.now()))
        attempt.changes = version != 0
        attempt.on_unknown = note_unknown if attempt.changes else None
        try:
            return (yield from policy.execute(attempt))
        except AyderError as error:
            needs_other_version = isinstance(error, Conflict) and error.code == "cas_mismatch" and not is_conditional
            if may_have_happened and needs_other_version and error.details["current"] == 0:
                return if_gone
            if may_have_happened:
                raise _unknown(call) from error
            if not needs_other_version:
                raise
            version = error.details["current"]


def _unknown(call: Call[T]) -> OutcomeUnknown:
    reason = "a response was lost, and the KV store is too full for an idempotency key; read the key to find out"
    return OutcomeUnknown(f"DELETE {call.path} may have happened: {reason}", code="kv_full")
