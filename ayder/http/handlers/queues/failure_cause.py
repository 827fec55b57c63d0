"""The header in which a worker says whether a full disk made an attempt fail. Older nodes would reject a field of the body."""

from __future__ import annotations

from typing import Final

from ayder.http.messages import Request
from ayder.http.parsing.parameter_types import Header
from ayder.model.failures import Failure

FAILURE_CAUSE: Final = Header(
    "Ayder-Failure-Cause", "`disk_full`, `unavailable` or `other`. It decides whether an attempt counts on a full disk"
)


def failure_of(request: Request, reason: str) -> Failure:
    cause = FAILURE_CAUSE.read(request) or b""
    return Failure(reason, cause.decode("latin-1"))
