// Decides what is a problem, by the rules that `inspection/problems.py` in the Python client explains. Change both together.

import { isLater, percentile } from "./task_statistics.js";

const FAILING_SHARE = 0.1;
const IDLE_LAG_S = 5;
const STALLED_MS = 600_000;
const OVERRUN_OCCURRENCES = 10;
const RECENTLY_POSTPONED_MS = 600_000;
const NO_SPACE_WARNINGS = ["the KV store is full", "KV puts can only reuse", "the disk is full"];
const UNKNOWN_TASKS = "(unknown)";
export const RETAINING = "retaining";

/** Return each problem's `kind`, with its `queue` or the row of its `task` if it has one. */
export function findProblems({ statistics, queues, tasks, nodeWarnings }) {
  const hasUnnamedDeadJobs = queues.some((queue) => queue.deadJobs.jobs.some(({ task }) => task === null));
  const lackOfSpace = nodeWarnings.find((warning) => NO_SPACE_WARNINGS.some((part) => warning.includes(part)));
  return [
    ...(lackOfSpace ? [{ kind: "no_space", message: lackOfSpace }] : []),
    ...queues.flatMap((queue) => [...queueProblems(queue, statistics.workers)]),
    ...queues.filter((queue) => isStalled(queue, tasks)).map((queue) => ({ kind: "stalled", queue })),
    ...unreadableParts(statistics, queues, tasks),
    ...tasks.flatMap((task) => [...taskProblems(task)]),
    ...tasks.filter((task) => isPostponed(task, queues, tasks, statistics.workers)).map((task) => ({ kind: "postponed", task })),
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

/** Return the time since a worker last had a free slot, and so asked for a job. */
export const busyTime = (queue) => Math.min(...queue.recent_workers.map((worker) => worker.polled_ms_ago));

function isStalled(queue, tasks) {
  if (queue.paused || queue.limited || !queue.recent_workers.length) return false;
  const itsTasks = tasks.filter((task) => task.queues.includes(queue.name) && !task.is_workflow);
  const usualMs = Math.max(0, ...itsTasks.map((task) => percentile(task.duration, 95) ?? 0));
  return busyTime(queue) >= Math.max(STALLED_MS, 2 * usualMs) && queue.lag_seconds * 1000 >= STALLED_MS;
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
  for (const { queue, jobs } of task.unknownIn) yield { kind: "unknown_task", task, queue, jobs };
}

function isFailing(task) {
  const failures = task.retried + task.dead;
  const failedLast = isLater(task.last_failure_ms, task.last_success_ms);
  const failsOften = failures / (failures + task.succeeded) >= FAILING_SHARE;
  return failedLast || failsOften;
}

function isPostponed(task, queues, tasks, workers) {
  const isRecent = task.last_postponed_ms > Date.now() - RECENTLY_POSTPONED_MS;
  if (!isRecent) return false;
  if (task.name === UNKNOWN_TASKS) {
    const isReportedByName = tasks.some(({ unknownIn }) => unknownIn.length > 0);
    if (isReportedByName) return false;
    const isKnown = (other) => other.queues.length > 0 || workers.some((worker) => worker.tasks.includes(other.name));
    if (tasks.some((other) => other.hasJobs && !isKnown(other))) return true;
  }
  const mayHaveIt = ({ name }) => task.queues.includes(name) || !task.queues.length;
  const mayBeMissed = queues.some((queue) => queue.unfinished.isPartial && mayHaveIt(queue));
  return Boolean(task.hasJobs) || mayBeMissed;
}

function isExpiring(task) {
  const expired = task.skipped.expired ?? 0;
  return !task.is_workflow && expired / (expired + task.succeeded + task.dead) >= FAILING_SHARE;
}
