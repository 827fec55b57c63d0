"""The check before ``ayder tasks redrive``, for workflows that would run their steps again because the results have expired."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ayder.cli.exit_codes import REFUSED, CommandExit
from ayder.cli.output.progress import counted, say, warn
from ayder.cli.output.questions import agrees, can_ask
from ayder.cli.runner import Options
from ayder.client.tasks.inspection.expired_runs import find_expired
from ayder.client.tasks.inspection.jobs import Document, list_jobs
from ayder.client.tasks.store import Store


class Selection(NamedTuple):
    """The dead jobs that a redrive covers."""

    intact: list[Document]
    expired: list[Document]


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
    expired = list(find_expired(store, jobs))
    places = {job["job"] for job in expired}
    intact = [job for job in jobs if job["job"] not in places]
    return Selection(intact[: options.count], expired)


def warn_and_confirm(expired: Sequence[Document], options: Options) -> None:
    """Name the runs. Raise ``CommandExit`` unless they are skipped or the user agrees, as with ``--yes``."""
    if not expired:
        return
    runs = counted(len(expired), "workflow")
    if options.skip_expired:
        say(f"skipping {runs} whose results have expired:")
    else:
        warn(f"the results of {runs} have expired, so a redrive runs the steps again, even those that have succeeded:")
    for job in expired:
        say(f"  {job['job']} {job['task']}")
    if options.skip_expired:
        return

    say("--skip-expired leaves such workflows dead")
    if not (options.yes or options.force) and not (can_ask() and agrees("Redrive them anyway?")):
        raise CommandExit(REFUSED, "nothing was redriven; --yes runs their steps again")
