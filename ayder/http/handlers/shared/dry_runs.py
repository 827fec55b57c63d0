"""The parameter ``dry_run``, with which an administrative request reports what it would do, and changes nothing.

The console and the command line show these figures, and work none out themselves. A node that does not know the parameter
rejects the request (guarantee H-14), so asking for a figure never carries out the action.
"""

from __future__ import annotations

from typing import Final

from ayder.http.messages import Request
from ayder.http.parsing.parameter_types import Flag
from ayder.http.parsing.params import Query

DRY_RUN: Final = Flag("dry_run", "1: change nothing, and report the `effect` that the request would have now")


def take_dry_run(request: Request) -> bool:
    """Return whether a request is a dry run. If so, keep it out of the audit log, where it would read as the real thing."""
    is_dry_run = DRY_RUN.read(Query(request.query))
    if is_dry_run:
        request.audit = None
    return is_dry_run
