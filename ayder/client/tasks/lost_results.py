"""Decides whether a dead run's results have expired, so that a redrive would repeat steps that have succeeded.

The console's ``task_refusals.js`` has the same rules. When you change one, change both.

A run with a head has lost results if it has fewer than the head counts. A run without one has either lost them all, or never
sent a step. Only the time and the reason of its death can tell which, and in doubt its results count as expired.

A redriven job shows neither of those. So whoever knows that a run has sent no step says so in a head, with ``may_repeat``: the
worker in which it dies, or else ``ayder tasks redrive``.
"""

from __future__ import annotations

import json
import re

from ayder.client.tasks.runs import RENEWAL_MARGIN_S, WorkflowRun, failed_workflows
from ayder.client.tasks.store import NOT_STARTED, REDRIVE_WINDOW_S, Store, steps_prefix

MIN_KEPT_S = REDRIVE_WINDOW_S - RENEWAL_MARGIN_S
"""For how long the keys outlast a run that has died before its ``expires``."""
_MAY_HAVE_STARTED = re.compile(r"\b(TaskFailed|EventTimeout|it has expired|results have expired)\b")


def read_run(store: Store, prefix: str) -> WorkflowRun:
    run = WorkflowRun(store, prefix)
    run.read_head()
    run.read_outcomes()
    return run


def has_lost_results(store: Store, run: WorkflowRun, reason: str = "", dead_for_s: float = 0) -> bool:
    """This includes the run's failed workflows, because a redrive continues those. All its outcomes must have been read."""
    if run.head.has_ended:
        return False
    if not run.head.job:
        return bool(run.outcomes) or _may_have_had_results(reason, dead_for_s)

    of_earlier_rounds = run.outcomes.keys() - run.head.steps(run.prefix).keys()
    if len(of_earlier_rounds) < run.head.enqueued - len(run.head.round):
        return True
    for step_id in failed_workflows(run.outcomes):
        step_reason = json.loads(run.outcomes[step_id]).get("reason", "")
        if has_lost_results(store, read_run(store, steps_prefix(step_id)), step_reason, dead_for_s):
            return True
    return False


def _may_have_had_results(reason: str, dead_for_s: float) -> bool:
    if reason.endswith(NOT_STARTED):
        return False
    return dead_for_s > MIN_KEPT_S or _MAY_HAVE_STARTED.search(reason) is not None
