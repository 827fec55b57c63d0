"""The requests that act on leases by their receipts: ``ack``, ``nack``, ``release``, ``dead-letter`` and ``extend``."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TypeAlias

from ayder.client.acks import Messages
from ayder.client.plans import Plan, Reply
from ayder.client.queue_admin import log_warning
from ayder.client.records import as_bytes
from ayder.client.retry_policy import Call, RetryPolicy, json_of

SendReceipts: TypeAlias = Callable[[str, Sequence[str], Mapping[str, object], float], Plan[Messages]]
"""``send_receipts`` without its first two arguments, or a function that has the same effect through a shared request."""


def send_receipts(
    policy: RetryPolicy, path: str, endpoint: str, receipts: Sequence[str], fields: Mapping[str, object], timeout: float
) -> Plan[Messages]:
    """Send receipts to an endpoint of the queue at ``path``, and return the rejections. Raises ``Conflict`` if none is valid."""

    def rejections(reply: Reply) -> Messages:
        if fields.get("delay_ms"):
            log_warning(reply)
        return list(dict(json_of(reply)).get("refused", ()))

    body = as_bytes({"receipts": receipts, **fields})
    return policy.execute(Call("POST", f"{path}/{endpoint}", rejections, body=body, timeout=timeout))
