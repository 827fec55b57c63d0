// Decides what is a problem, by the rules that `inspection/problems.py` in the Python client explains. Change both together.

import { isLater } from "./task_statistics.js";

const FAILING_SHARE = 0.1;
const IDLE_LAG_S = 5;
const OVERRUN_OCCURRENCES = 10;
const RECENTLY_POSTPONED_MS = 600_000;
export const RETAINING = "retaining";

/** Return each problem's `kind`, with its `queue` or the row of its `task` if it has one. */
export function findProblems({ statistics, queues, tasks }) {
  const hasUnnamedDeadJobs = queues.some((queue) => queue.deadJobs.jobs.some(({ task }) => task === null));
  return [
    ...queues.flatMap((queue) => [...queueProblems(queue, statistics.workers)]),
    ...unreadableParts(statistics, queues, tasks),
    ...tasks.flatMap((task) => [...taskProblems(task)]),
    ...(hasUnnamedDeadJobs ? [{ kind: "dead_jobs" }] : []),
  ];
}

function* queueProblems(queue, workers) {
  for (const { kind, message } of queue.problems ?? []) {
    if (kind !== RETAINING) yield { kind, queue, message };
  }
  if (hasNoWorker(queue)) yield { kind: "no_worker", queue };
  if (workersHaveStopped(queue, workers)) yield { kind: "worker_stopped", queue };
}

export function hasNoWorker(queue) {
  const hasWaitingJobs = queue.states?.waiting > queue.states?.unchecked; // unchecked jobs may be delayed
  const hasDueJobs = hasWaitingJobs || queue.due > 0 || queue.lag_seconds > 0;
  return hasDueJobs && !queue.paused && !queue.recent_workers.length;
}

/** The node lists a worker for 5 minutes after its last poll, so `hasNoWorker` is late to notice one that has stopped. */
export function workersHaveStopped(queue, liveWorkers) {
  const isIdle = !queue.states?.leased && !queue.paused && !queue.limited && queue.lag_seconds >= IDLE_LAG_S;
  const hasLiveWorker = liveWorkers.some(({ queues }) => queues.includes(queue.name));
  return isIdle && !hasLiveWorker && queue.recent_workers.length > 0;
}

function* unreadableParts(statistics, queues, tasks) {
  const lacksJobs = queues.some((queue) => queue.unfinished.error || queue.deadJobs.error);
  if (statistics.isForbidden && tasks.some((task) => task.schedule)) yield { kind: "periodic_unreadable" };
  else if (statistics.isForbidden || lacksJobs) yield { kind: "unreadable" };
}

function* taskProblems(task) {
  if (task.lastRun?.outcome === "dead") yield { kind: "periodic_dead", task };
  else if (isFailing(task)) yield { kind: "failing", task };
  else if (task.deadJobs > 0) yield { kind: "dead_jobs", task };

  if (task.schedule?.problem) yield { kind: "cannot_fire", task };
  if (task.currentRun?.occurrences >= OVERRUN_OCCURRENCES) yield { kind: "periodic_overrun", task };
  if (isExpiring(task)) yield { kind: "expiring", task };
  if (task.hasJobs && task.last_postponed_ms > Date.now() - RECENTLY_POSTPONED_MS) yield { kind: "postponed", task };
  for (const { queue, jobs } of task.unknownIn) yield { kind: "unknown_task", task, queue, jobs };
}

function isFailing(task) {
  const failures = task.retried + task.dead;
  const failedLast = isLater(task.last_failure_ms, task.last_success_ms);
  const failsOften = failures / (failures + task.succeeded) >= FAILING_SHARE;
  return failedLast || failsOften;
}

function isExpiring(task) {
  const expired = task.skipped.expired ?? 0;
  return !task.is_workflow && expired / (expired + task.succeeded + task.dead) >= FAILING_SHARE;
}
