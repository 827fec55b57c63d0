"""Decides whether the result of a one-off query or join is complete, and says so in the response.

``truncated`` means that a limit ended the request early, which is normal if the caller reads in pages. ``incomplete`` is a
message, and is present whenever the result is not what the caller asked for: a limit stopped a request that cannot be paged, or
retention deleted input. The client, the CLI and the console show that message and do not decide for themselves.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, NotRequired, TypedDict

from msgspec import Meta

from ayder.streams.queries.query_machine import QueryMachine
from ayder.streams.spec import MAX_ROWS, MAX_SCAN_MS, JoinRequest, QueryRequest

_StopReason = Annotated[
    str | None, Meta(extra_json_schema={"enum": ["limit", "emit_rows", "max_rows", "max_bytes", "max_ms", "memory", None]})
]


class Completeness(TypedDict):
    truncated: Annotated[bool, "Whether a limit ended the query early; continue from the next offsets"]
    stopped_by: _StopReason
    deleted: NotRequired[Annotated[int, Meta(ge=1), "Number of records that were deleted before the query or join had read them"]]
    incomplete: NotRequired[
        Annotated[str, "Why the result lacks input, such as a limit or retention, and how to get the complete result"]
    ]


def completeness(*, has_more: bool, stopped_by: str | None, shortfall: str | None, deleted: Mapping[str, int]) -> Completeness:
    """Return the response fields that describe completeness.

    ``has_more`` is whether a limit stopped the query, and ``stopped_by`` names that limit. ``shortfall`` is a message about it,
    or ``None`` if the client can fetch the rest as pages. ``deleted`` counts, by source, the unread records lost to retention.
    """
    fields: Completeness = {"truncated": has_more, "stopped_by": None}
    if has_more:
        fields["stopped_by"] = stopped_by or "limit"  # if nothing stopped the query, its input ended at ``source.limit``
    reasons = []
    if has_more and shortfall:
        reasons.append(shortfall)
    if total := sum(deleted.values()):
        fields["deleted"] = total
        reasons.append(f"retention deleted {total:,} records before they were read; repeat the request to cover the rest")
    if reasons:
        fields["incomplete"] = f"the result is incomplete: {'. Also, '.join(reasons)}"
    return fields


def query_shortfall(request: QueryRequest, machine: QueryMachine, records: int) -> str:
    """Return a message that names the limit that stopped a query and says how to get the complete result.

    ``records`` is the number of records that the query should have read.
    """
    match machine.stopped_by:
        case "emit_rows":
            limit = f"the limit of {request.transform.emit_rows:,} rows (emit_rows)"
            advice = "omit transform.emit_rows" if request.is_grouped else "add a filter or a limit"
        case "max_bytes":
            limit = f"the response size limit of {request.max_bytes:,} bytes (max_bytes)"
            advice = "raise max_bytes, add a filter or a limit"
        case "max_ms":
            limit = f"the time limit of {request.max_ms:,} ms (max_ms)"
            advice = "raise max_ms" if request.max_ms < MAX_SCAN_MS else "create a continuous query"
        case "memory":
            limit = f"the memory limit of {machine.memory_limit >> 20} MiB"
            advice = "add a filter, use approximate measures such as approx_distinct and approx_p95"
        case _:
            limit = "source.limit"
            advice = "name only the topic in source to cover all of it"
    return f"the query reached {limit} after {machine.scanned:,} of {records:,} records; {advice}, or use `ayder sql`"


def join_shortfall(request: JoinRequest, stopped_by: str | None, memory_limit: int) -> str:
    """Return a message that names the limit that stopped a join and says how to get the complete result."""
    if stopped_by == "memory":
        side_in_memory = "left" if request.join.type == "right" else "right"
        return (
            f"the records within one window exceed the join's memory limit of {memory_limit >> 20} MiB; use a smaller window, "
            f"select fewer fields, put the smaller topic on the {side_in_memory}, or use `ayder sql`"
        )
    if stopped_by == "max_bytes":
        limit = f"the response size limit of {request.max_bytes:,} bytes (max_bytes)"
    elif stopped_by == "max_ms":
        limit = f"the time limit of {request.max_ms:,} ms (max_ms)"
    else:
        limit = f"the limit of {MAX_ROWS:,} rows"
    return f"the join reached {limit}; `ayder query` prints all rows, and POST /broker/join returns them in pages"
