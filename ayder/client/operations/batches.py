"""Builds the request that produces a batch of records, as JSON lines that each give a record's value, key and headers."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from ayder.client.requests.plans import Reply
from ayder.client.requests.retry_policy import Call

T = TypeVar("T")


def batch_call(
    path: str,
    lines: bytes,
    request_key: str,
    result: Callable[[Reply], T],
    *,
    partition: int | None = None,
    ack: str | None = None,
    timeout: float | None = None,
) -> Call[T]:
    """Return the request that appends the NDJSON ``lines`` to the topic at ``path``.

    ``request_key`` is its idempotency key.
    """
    headers = {"idempotency-key": request_key, "content-type": "application/vnd.ayder.records+ndjson"}
    parameters = {"partition": partition, "ack": ack}
    return Call("POST", f"{path}/produce-ndjson", result, parameters, lines, headers, timeout=timeout)
