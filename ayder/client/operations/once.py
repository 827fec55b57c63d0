"""Seeks, purges and deletions, which an idempotency key makes safe to retry. An older cluster gets them only once."""

from __future__ import annotations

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
    body = b"" if fields is None else as_bytes(fields)
    return policy.execute(Call(method, path, Reply.json, {"force": 1} if force else {}, body, is_administrative=True, **options))
