"""The subcommands of ``ayder tasks`` that change jobs: ``redrive``, ``discard``, ``cancel`` and ``send-event``."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final

from ayder.cli.commands.data import task_redrives
from ayder.cli.exit_codes import REFUSED, CommandExit, UsageError
from ayder.cli.output.progress import counted, say, warn
from ayder.cli.remote.listing import report_result
from ayder.cli.runner import Options
from ayder.client import AyderError, Forbidden, Unavailable
from ayder.client.queues import Queue
from ayder.client.requests.plans import Blocks
from ayder.client.tasks import cancelling, events, redrives
from ayder.client.tasks.definitions import DEFAULT_QUEUE
from ayder.client.tasks.inspection.dead_runs import DeadRun
from ayder.client.tasks.inspection.discovery import deployed_queues
from ayder.client.tasks.inspection.ids import find_job, parse_job
from ayder.client.tasks.inspection.jobs import find_workflows, id_of, list_jobs, with_task
from ayder.client.tasks.messages import decode
from ayder.client.tasks.store import JobId, Store, StoredJob, in_chunks

_SHOWN_JOBS: Final = 10

_Change = Callable[[Queue[Blocks]], Callable[..., int]]
"""Selects a queue's ``redrive`` or ``discard``."""
_REDRIVE: Final[_Change] = attrgetter("redrive")
_DISCARD: Final[_Change] = attrgetter("discard")


def chosen_queues(store: Store, options: Options) -> list[str]:
    return [options.queue] if options.queue else deployed_queues(store)


def redrive(store: Store, options: Options) -> None:
    if options.force and not options.jobs:
        raise UsageError("--force needs JOB, because it can run a step twice")
    dead, others = _given_jobs(store, options)
    selection = _check_results(store, options, dead)
    task_redrives.confirm_repetition(selection.expired, options)

    if options.skip_expired:
        intact = [parse_job(job["job"]) for job in selection.intact]
        places = {job.place for job in intact}
        dead = {job: stored for job, stored in dead.items() if job.place in places}
        counts = _change_given(store, intact, _REDRIVE)
    else:
        counts = _change_dead(store, options, list(dead), _REDRIVE)
    expired = {"expired": [run.job["job"] for run in selection.expired]} if selection.expired else {}
    runs = selection.runs if options.skip_expired else selection.runs + selection.expired
    for run in runs:
        if run.has_expired or not run.has_head:
            redrives.allow_repetition(store, run.prefix)

    forced = find_workflows(store, dead) if options.force else {}
    try:
        for prefix in forced.values():
            redrives.force(store, prefix)
        redriven = _report_total(options, counts, "redriven", **expired)
    except AyderError:
        if forced:
            say("--force may have been stored before this error; if so, it applies to the next redrive of these workflows")
        raise

    may_be_step = (options.task and not redriven and not expired) or any(map(_is_step, others.values()))
    if may_be_step and not options.quiet:
        say(f"to repeat a step that died, redrive its workflow; `ayder tasks jobs {store.name} --state dead` lists the dead jobs")
    has_refusals = bool(redriven) and not options.force and _report_refusals(store, [run for run in runs if run.objection])
    _exit_if_unchanged(dict.fromkeys(others, "only dead jobs can be redriven"))
    if has_refusals:
        raise CommandExit(REFUSED)


def _report_refusals(store: Store, runs: Sequence[DeadRun]) -> bool:
    queues = {run.job["queue"] for run in runs}
    try:
        return task_redrives.report_refusals(store, runs, [name for name in queues if _is_running(store.queue(name).info())])
    except AyderError:  # the jobs have been redriven, so this is no failure of the command
        return task_redrives.report_refusals(store, runs, [])


def _check_results(store: Store, options: Options, given: Mapping[JobId, StoredJob]) -> task_redrives.Selection:
    """Examine the chosen workflows. A plain redrive needs no scope for that, and goes on without it."""
    queues = [] if options.jobs else chosen_queues(store, options)
    try:
        if options.jobs:
            jobs = [with_task(store, job.queue, stored.info) for job, stored in given.items()]
        else:
            jobs = task_redrives.matching_jobs(store, queues, options)
        return task_redrives.select(store, jobs, options)
    except (Forbidden, Unavailable, ValueError, LookupError) as error:  # the last two for keys that no worker has written
        if options.skip_expired:
            raise CommandExit(REFUSED, f"--skip-expired cannot check the results, so nothing was redriven: {error}") from None
        warn(f"workers may refuse to continue workflows, and that could not be checked: {error}")
        return task_redrives.Selection([], [], [])


def discard(store: Store, options: Options) -> None:
    has_selection = bool(options.jobs or options.task or options.reason)
    if has_selection == options.all:
        raise UsageError("choose the dead jobs by JOB, --task or --reason, or else discard all of them with --all")
    dead, others = _given_jobs(store, options)
    _report_total(options, _change_dead(store, options, list(dead), _DISCARD, all=options.all), "discarded")
    _exit_if_unchanged(dict.fromkeys(others, "only dead jobs can be discarded"))


def _given_jobs(store: Store, options: Options) -> tuple[dict[JobId, StoredJob], dict[JobId, StoredJob]]:
    """Return the dead jobs among the command's arguments, and the others."""
    if options.jobs and (options.task or options.queue or options.reason or options.count):
        raise UsageError("JOB cannot be combined with --task, --queue, --reason or --count")
    found = _find_current_jobs(store, options)
    others = {job: stored for job, stored in found.items() if stored.info["state"] != "dead"}
    return {job: stored for job, stored in found.items() if job not in others}, others


def _is_step(job: StoredJob) -> bool:
    message = decode(job.value)
    return message is not None and message.parent is not None


def _change_dead(store: Store, options: Options, given: Sequence[JobId], change: _Change, **flags: bool) -> Iterator[int]:
    """Change the given dead jobs, or else those that the options select. Yield how many each call has changed."""
    if options.jobs:
        yield from _change_given(store, given, change)
        return

    condition = None if options.task is None else {"field": "value.task", "op": "eq", "value": options.task}
    remaining = options.count
    for queue in chosen_queues(store, options):
        count = change(store.queue(queue))(filter=condition, reason=options.reason, limit=remaining, **flags)
        yield count
        if remaining is not None:
            remaining -= count


def _change_given(store: Store, jobs: Sequence[JobId], change: _Change) -> Iterator[int]:
    for queue in sorted({job.queue for job in jobs}):
        for chunk in in_chunks([job.position for job in jobs if job.queue == queue]):
            yield change(store.queue(queue))(jobs=chunk)


def _report_total(options: Options, counts: Iterator[int], outcome: str, **fields: object) -> int:
    total = 0
    try:
        for count in counts:
            total += count
    except AyderError:
        if total:
            say(f"{counted(total, 'job')} {outcome} before this error")
        raise
    report_result(options, {outcome: total, **fields}, f"{counted(total, 'job')} {outcome}")
    return total


def cancel(store: Store, options: Options) -> None:
    if bool(options.jobs) == bool(options.task) or (options.jobs and options.queue):
        raise UsageError("choose the jobs either by JOB, or with --task and optionally --queue")
    given = _find_current_jobs(store, options)
    jobs = list(given)
    if options.task:
        for queue in chosen_queues(store, options):
            jobs += [id_of(store, job) for job in list_jobs(store, queue, None, options.task)]

    try:
        refused = cancelling.try_to_cancel(store, jobs, running=options.running, workflows=find_workflows(store, jobs))
    except AyderError:
        if len(jobs) > 1:
            say("some jobs may have been cancelled before this error; the command can be repeated")
        raise
    cancelled = sum(job not in refused for job in jobs)
    report_result(options, {"cancelled": cancelled}, f"{counted(cancelled, 'job')} cancelled")

    explanations = {job: _why_not_cancelled(reason, given.get(job)) for job, reason in refused.items()}
    _exit_if_unchanged(explanations)


def _why_not_cancelled(reason: str, job: StoredJob | None) -> str:
    if reason == "leased":
        return "a running job needs --running"
    if job is not None and job.info["state"] == "dead":
        return "a dead job has ended, and can only be redriven or discarded"
    if reason == "finished":
        return "a job that has ended cannot be cancelled"
    return cancelling.explain(reason)


def _find_current_jobs(store: Store, options: Options) -> dict[JobId, StoredJob]:
    """Find the jobs in the arguments. An application knows only the first id of a run, so that leads to its current job."""
    jobs = dict(find_job(store, job) for job in options.jobs)
    finished = [job for job, stored in jobs.items() if stored.info["state"] == "finished"]
    try:
        heads = {job: store.head(prefix) for job, prefix in find_workflows(store, finished).items()}
    except Forbidden:
        return jobs

    for job, head in heads.items():
        if head.first_job == str(job):
            current, stored = find_job(store, JobId.parse(head.job))
            del jobs[job]
            jobs[current] = stored
            if not options.quiet:
                say(f"{job.place}: it was redriven as {current.place}, so the command applies to that job")
    return jobs


def _exit_if_unchanged(explanations: Mapping[JobId, str]) -> None:
    places: dict[str, list[str]] = {}
    for job, explanation in explanations.items():
        places.setdefault(explanation, []).append(job.place)
    for explanation, jobs in places.items():
        more = f" and {len(jobs) - _SHOWN_JOBS} more" if len(jobs) > _SHOWN_JOBS else ""
        say(f"not changed: {', '.join(jobs[:_SHOWN_JOBS])}{more}; {explanation}")
    if places:
        raise CommandExit(REFUSED)


def send_event(store: Store, options: Options) -> None:
    value = _value_to_store(store, options)
    candidates = sorted(chosen_queues(store, options), key=lambda name: name != DEFAULT_QUEUE)
    running = next((name for name in candidates if _is_running(store.queue(name).info())), None)
    queue = running or candidates[0]

    keep_s = None if options.keep is None else options.keep / 1000
    if not events.send(store, options.name, value, queue=queue, key=options.key, keep_s=keep_s):
        advice = "If workflows still wait for it, omit the JSON, and add --wake-only and a --queue that has workers"
        raise CommandExit(REFUSED, f"event {options.name} already exists, and keeps its value; nothing was sent. {advice}")
    subject = f"a wake job for event {options.name}" if options.wake_only else f"event {options.name}"
    report_result(options, {"event": options.name, "queue": queue}, f"{subject} sent through queue {queue}")
    if running is None:
        say(f"warning: no worker is running queue {queue}, so waiting workflows are not woken until one does")


def _value_to_store(store: Store, options: Options) -> bytes | None:
    if not options.wake_only:
        return options.value or b"null"
    if options.value is not None:
        raise UsageError("--wake-only takes no JSON, because an event keeps its value")
    if events.read(store, options.name) is None:
        raise CommandExit(REFUSED, f"there is no event {options.name}; nothing was sent")
    return None


def _is_running(queue: Mapping[str, Any]) -> bool:
    return bool(queue["recent_workers"]) and not queue["paused"]
