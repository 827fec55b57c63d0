"""The header in which a worker says whether a full disk made an attempt fail."""

from __future__ import annotations

from typing import Final

from ayder.http.messages import Request
from ayder.http.parsing.parameter_types import Header
from ayder.model.failures import DISK_FULL, OTHER, UNAVAILABLE, FailureReport

FAILURE_CAUSE: Final = Header(
    "Ayder-Failure-Cause", "`disk_full`, `unavailable` or `other`. It decides whether an attempt counts on a full disk"
)
_CAUSES: Final = frozenset(cause.encode() for cause in (DISK_FULL, UNAVAILABLE, OTHER))


def warn_of_unknown_cause(request: Request) -> None:
    """The request is not rejected, because a newer worker may know further causes."""
    if (cause := FAILURE_CAUSE.read(request)) and cause not in _CAUSES:
        request.warn(b"Ayder-Failure-Cause is not disk_full, unavailable or other, so it counts as other")


def failure_of(request: Request, reason: str) -> FailureReport:
    cause = FAILURE_CAUSE.read(request) or b""
    return FailureReport(reason, cause.decode("latin-1"))
