"""Requests for queries and joins."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from ayder.client.errors import AyderError
from ayder.client.plans import Plan
from ayder.client.records import as_bytes
from ayder.client.retry_policy import Call, RetryPolicy, json_of

__all__ = ["Incomplete", "run_query", "time_limit_s"]

_PAGE_S = 60.0
_SCAN_S = 600.0
_PAGING_FIELDS = ("limit", "partition", "offset", "offsets", "group")

logger = logging.getLogger("ayder.client")


class Incomplete(AyderError):
    """One of the node's limits stopped a query before it had covered the whole topic. ``details`` is the partial response."""


def _covers_whole_topic(query: Any) -> bool:
    if not isinstance(query, Mapping):
        return False
    source = query.get("source")
    if not isinstance(source, Mapping):
        return "query" in query
    is_paged = isinstance(source.get("partitions"), list) or any(source.get(name) is not None for name in _PAGING_FIELDS)
    return not is_paged and bool(query.get("aggregate") or query.get("window"))


def time_limit_s(query: Any) -> float:
    """Return the maximum time, in seconds, that a node may spend on a query or join."""
    return _SCAN_S if _covers_whole_topic(query) else _PAGE_S


def run_query(policy: RetryPolicy, query: str | Mapping[str, Any], timeout: float | None) -> Plan[Mapping[str, Any]]:
    """Send a query, given in the one-line syntax or as JSON, and check that its result is complete."""
    is_text = isinstance(query, str) and not query.lstrip().startswith("{")
    body: Any = {"query": query} if is_text else query
    wait_s = time_limit_s(body) if isinstance(body, Mapping) else _SCAN_S
    call = Call("POST", "/broker/query", json_of, body=as_bytes(body), changes=False, timeout=timeout, wait_s=wait_s)
    response: Mapping[str, Any] = yield from policy.execute(call)
    if response and response.get("truncated") and _covers_whole_topic(body):
        limit = response["stopped_by"]
        message = response.get("incomplete", f"the result is incomplete, because the query reached its {limit}")
        # A JSON query that sets its own limits may be paging through the topic, as may one sent to an older node.
        if "query" in body or (limit in ("memory", "max_ms") and limit not in body):
            raise Incomplete(message, code=limit, status=200, details=response)
        logger.warning("%s", message)
    return response
