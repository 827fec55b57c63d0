"""The call that stores many records at once: a typed batch (docs/http/produce.md).

Owns: its form. Must not know: who collects the records.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from ayder.client.plans import Reply
from ayder.client.rules import Call

__all__ = ["batch_call"]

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
    """A typed batch for the topic at ``path``."""
    headers = {"idempotency-key": request_key, "content-type": "application/vnd.ayder.records+ndjson"}
    parameters = {"partition": partition, "ack": ack}
    return Call("POST", f"{path}/produce-ndjson", result, parameters, lines, headers, timeout=timeout)
