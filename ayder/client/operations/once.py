"""Seeks, purges and deletions, which an idempotency key makes safe to retry. An older cluster gets them only once."""

from __future__ import annotations

import uuid
from collections.abc import Mapping
from typing import Any

from ayder.client.records import as_bytes
from ayder.client.requests.plans import Plan, Reply
from ayder.client.requests.retry_policy import Call, RetryPolicy


def send_once(
    policy: RetryPolicy,
    method: str,
    path: str,
    fields: Mapping[str, object] | None = None,
    *,
    force: bool = False,
    **options: Any,
) -> Plan[Any]:
    """Return the response's fields. After a lost response, they only have ``duplicate``, and ``deleted`` if it applies."""
    deadline = policy.now() + policy.timeout
    node = yield from policy.execute(Call("GET", "/ready", Reply.json, changes=False))
    body = b"" if fields is None else as_bytes(fields)
    request = Call(method, path, Reply.json, body=body, headers={"idempotency-key": uuid.uuid4().hex}, **options)
    request.parameters = {"force": 1} if force else {}
    request.repeatable = bool(node.get("once"))
    request.timeout = deadline - policy.now()
    response = yield from policy.execute(request)
    return {"deleted": True, **response} if method == "DELETE" else response
