"""What ``ayder tasks redrive`` can tell about workflows whose redrive the workers would refuse.

It knows whether results have expired, and then redrives nothing. Any other refusal depends on the workers' code, which may have
changed since the run died. So it warns of those, redrives the runs, and waits briefly for the workers' decision.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from ayder.cli.exit_codes import REFUSED, CommandExit
from ayder.cli.output.progress import counted, say, warn
from ayder.cli.output.questions import agrees, can_ask
from ayder.cli.runner import Options
from ayder.client.tasks import redrives
from ayder.client.tasks.inspection.dead_runs import DeadRun, examine, prefixes_of
from ayder.client.tasks.inspection.jobs import Document, list_jobs
from ayder.client.tasks.store import Store

DECISION_WAIT_S: Final = 3.0
_POLL_S: Final = 0.25


class Selection(NamedTuple):
    """The dead jobs that a redrive covers."""

    intact: list[Document]
    expired: list[DeadRun]
    runs: list[DeadRun]
    """The workflows among ``intact``."""


def matching_jobs(store: Store, queues: Sequence[str], options: Options) -> list[Document]:
    """Return the dead jobs that ``--task`` and ``--reason`` select, in the order in which a redrive takes them."""
    jobs = []
    for queue in queues:
        listed = list_jobs(store, queue, "dead", options.task)
        matching = [job for job in listed if (options.reason or "") in (job["reason"] or "")]
        jobs += sorted(matching, key=lambda job: job["timestamp_ms"])
    return jobs


def select(store: Store, jobs: Sequence[Document], options: Options) -> Selection:
    """Divide the jobs, up to ``--count`` of them. A job that is skipped does not count."""
    if not options.skip_expired:
        jobs = jobs[: options.count]
    runs = {run.job["job"]: run for run in examine(store, jobs)}
    expired = {place: run for place, run in runs.items() if run.has_expired}
    intact = [job for job in jobs if job["job"] not in expired][: options.count]
    return Selection(intact, list(expired.values()), [runs[job["job"]] for job in intact if job["job"] in runs])


def confirm_repetition(expired: Sequence[DeadRun], options: Options) -> None:
    """Name the runs. Raise ``CommandExit`` unless they are skipped or the user agrees, as with ``--yes``."""
    if not expired:
        return
    runs = counted(len(expired), "workflow")
    if options.skip_expired:
        say(f"skipping {runs} whose results have expired:")
    else:
        warn(f"the results of {runs} have expired, so a redrive runs the steps again, even those that have succeeded:")
    for run in expired:
        say(f"  {run.job['job']} {run.job['task']}")
    if options.skip_expired or options.yes:
        return

    say("--skip-expired leaves such workflows dead")
    has_consent = agrees("Redrive them anyway?") if can_ask() else options.force
    if not has_consent:
        raise CommandExit(REFUSED, "nothing was redriven; --yes runs their steps again")


def report_refusals(store: Store, runs: Sequence[DeadRun], running_queues: Sequence[str]) -> bool:
    """Report on redriven runs that have an ``objection``, and return whether a worker has refused any."""
    refused = _wait_for_refusals(store, [run for run in runs if run.job["queue"] in running_queues])
    undecided = [run for run in runs if run.prefix not in refused]
    if undecided:
        warn(f"workers refuse to continue {counted(len(undecided), 'workflow')}, unless the code has changed:")
    for run in undecided:
        say(f"  {run.job['job']} {run.job['task']}: {run.objection}")

    for job in refused.values():
        say(f"{job['job']} {job['task']} is dead again: {job['reason']}")
    return bool(refused)


def _wait_for_refusals(store: Store, runs: Sequence[DeadRun]) -> dict[str, Document]:
    """Return the new dead jobs of the runs, by their prefixes."""
    prefixes = {run.prefix for run in runs}
    queues = {run.job["queue"] for run in runs}
    seen = {run.job["job"] for run in runs}
    refused: dict[str, Document] = {}
    deadline = time.monotonic() + DECISION_WAIT_S
    while len(refused) < len(prefixes) and time.monotonic() < deadline:
        time.sleep(_POLL_S)
        dead = [job for queue in queues for job in list_jobs(store, queue, "dead") if job["job"] not in seen]
        seen.update(job["job"] for job in dead)
        candidates = [job for job in dead if redrives.REFUSED in (job["reason"] or "")]
        refused |= {prefix: job for job, prefix in prefixes_of(store, candidates) if prefix in prefixes}
    return refused
