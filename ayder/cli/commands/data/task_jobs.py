"""Prints the jobs of tasks, for ``ayder tasks`` and ``ayder queue job``."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

from ayder.cli.parsing.values import age_text, rfc3339
from ayder.cli.remote.listing import print_table
from ayder.formats.printable import printable

_SHOWN_CHARACTERS: Final = 60
_LABEL_WIDTH: Final = 13
_NO_RESULT: Final = "finished without a result: it was cancelled or redriven, or its result has expired or is not kept"
_NO_STEP_RESULT: Final = "finished; a step's result is deleted when its workflow succeeds, and a cancelled step has none"

Job = Mapping[str, Any]


def shortened(text: str | None) -> str | None:
    if text is not None and len(text) > _SHOWN_CHARACTERS:
        return text[: _SHOWN_CHARACTERS - 3] + "..."
    return text


def print_jobs(jobs: Sequence[Job]) -> None:
    rows = [
        (job["job"], shortened(job["task"]), job["state"], job.get("attempt"), _timing(job) or None, shortened(job.get("reason")))
        for job in jobs
    ]
    print_table(("JOB", "TASK", "STATE", "ATTEMPT", "TIME", "REASON"), rows)


def print_job(job: Job) -> None:
    record = job.get("record", {})
    time_label = "died" if job["state"] == "dead" else "enqueued"  # a dead job's record is its dead letter
    _print_fields(
        {
            "id": job["id"],
            "task": job["task"],
            "args": _json_of(job, "args"),
            "kwargs": _json_of(job, "kwargs"),
            "value": record.get("value") if job["task"] is None else None,
            "key": record.get("key") or None,
            "tenant": job.get("tenant"),
            time_label: rfc3339(record["timestamp_ms"] / 1000) if "timestamp_ms" in record else None,
            "attempt": job.get("attempt") or None,
            "worker": job.get("worker"),
            "reason": job.get("reason") or (job.get("last_failure") or {}).get("reason"),
        }
    )
    print_outcome(job)


def print_outcome(job: Job) -> None:
    """Print what only the task layer knows about a job."""
    is_unexplained = job["state"] == "finished" and not job.get("reason") and not job.keys() & {"note", "result", "redriven_as"}
    explanation = _NO_STEP_RESULT if "step_of" in job else _NO_RESULT
    timing = "" if "waits_for" in job else _timing(job)  # the job's delay is only the time until a worker looks at it again
    state = explanation if is_unexplained else f"{job['state']}, {timing}".removesuffix(", ")
    if successor := job.get("dead_again"):
        queue, _, _ = job["id"].partition(":")
        state = f"redriven, and dead again as {queue}:{successor['partition']}:{successor['offset']}"
    _print_fields(
        {
            "state": state,
            "waits for": _wait_text(job),
            "version": job.get("version"),
            "redriven as": job.get("redriven_as"),
            "step of": job.get("step_of"),
            "replaced by": job.get("replaced_by"),
            "progress": _json_of(job, "progress"),
            "result": _json_of(job, "result"),
            "warning": _uncovered_text(job),
            "note": job.get("note"),
        }
    )
    if steps := job.get("steps"):
        print()
        rows = [(step["job"] or step.get("event"), step["task"], step["state"], _step_detail(step)) for step in steps]
        print_table(("STEP", "TASK", "STATE", "RESULT OR REASON"), rows)


def _step_detail(step: Job) -> str | None:
    return shortened(step.get("reason") or _json_of(step, "result"))


def _wait_text(job: Job) -> str | None:
    if (wait := job.get("waits_for")) is None:
        return None
    if wait["has_arrived"]:
        return f"a worker that can continue it; the event {wait['event']} has arrived"
    until = rfc3339(wait["until_ms"] / 1000)
    return f"the event {wait['event']}, until {until}" if wait["event"] else f"the end of a sleep, at {until}"


def _uncovered_text(job: Job) -> str | None:
    tasks = ", ".join(job.get("uncovered_failures", ()))
    return f"steps of {tasks} failed, and the workflow succeeded without reading their failures" if tasks else None


def _timing(job: Job) -> str:
    if job["state"] == "leased":
        return f"running for {age_text(job['running_ms'])}" if "running_ms" in job else ""
    return f"due in {age_text(job['ends_in_ms'])}" if job.get("ends_in_ms") else ""


def _json_of(job: Job, field: str) -> str | None:
    return json.dumps(job[field], ensure_ascii=False) if field in job else None


def _print_fields(fields: Mapping[str, object]) -> None:
    for label, value in fields.items():
        if value is not None:
            lines = map(printable, str(value).split("\n"))  # a reason can have the frames of a traceback
            print(label.ljust(_LABEL_WIDTH) + ("\n" + " " * _LABEL_WIDTH).join(lines))
