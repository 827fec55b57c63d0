// Reads the statistics that workers record in `{application}.statistics`, as `ayder/client/tasks/statistics/stored.py` does.

import { sum } from "../shared/dom.js";
import { listKeys, parseObject } from "./task_store.js";

export const OUTCOMES = ["succeeded", "retried", "dead"];
export const HOUR_MS = 3_600_000;
export const HOURS = 25; // the current hour, and the day before it
const KEY = /^v1\/(hour|worker|periodic)\/(.+)$/s;
const BUCKETS_PER_DOUBLING = 4;
const MAX_BUCKET = 128;

const isText = (value) => typeof value === "string";
const isCount = (value) => Number.isSafeInteger(value) && value >= 0;
const isObject = (value) => typeof value === "object" && value !== null && !Array.isArray(value);
const isTextList = (value) => Array.isArray(value) && value.every(isText);
const isBucket = ([bucket, number]) => /^\d+$/.test(bucket) && Number(bucket) <= MAX_BUCKET && isCount(number);
const isHistogram = (value) => isObject(value) && Object.entries(value).every(isBucket);
const orNull = (isValid) => (value) => value === null || isValid(value);
const optional = (isValid) => (value) => value === undefined || isValid(value);
const isCounts = (value) => isObject(value) && Object.values(value).every(isCount);
const hasFields = (fields) => (value) =>
  isObject(value) && Object.entries(fields).every(([name, isValid]) => isValid(value[name]));

const isFigures = hasFields({
  queues: isTextList,
  is_workflow: (value) => typeof value === "boolean",
  succeeded: isCount,
  retried: isCount,
  dead: isCount,
  duration: isHistogram,
  wait: isHistogram,
  last_success_ms: orNull(isCount),
  last_failure_ms: orNull(isCount),
  last_exception: orNull(isText),
  skipped: optional(isCounts),
  postponed: optional(isCounts),
  last_postponed_ms: optional(isCount),
});
const isHour = hasFields({ tasks: (tasks) => isObject(tasks) && Object.values(tasks).every(isFigures) });
const isWorker = hasFields({ queues: isTextList, slots: isCount, tasks: isTextList, started_ms: isCount });
const isLastRun = hasFields({ outcome: isText, at_ms: isCount, exception: orNull(isText) });

export const noFigures = () => ({
  queues: [],
  is_workflow: false,
  succeeded: 0,
  retried: 0,
  dead: 0,
  duration: {},
  wait: {},
  last_success_ms: null,
  last_failure_ms: null,
  last_exception: null,
  skipped: Object.create(null), // a cause can have any name
  postponed: Object.create(null),
  last_postponed_ms: 0,
});

/**
 * Return the day's figures by task (`tasks`), the totals of the `hours`, the live `workers`, and the `lastRuns` of periodic
 * tasks. Malformed keys are skipped. If the token may not read the namespace, all are empty and `isForbidden` is true.
 */
export async function readStatistics(application, signal, prefix = "v1/") {
  const statistics = { tasks: new Map(), hours: [], workers: [], lastRuns: new Map(), isForbidden: false };
  let page = { after: null };
  try {
    do {
      page = await listKeys(`${application}.statistics`, { prefix, after: page.after }, signal);
      for (const entry of page.entries) addEntry(statistics, entry);
    } while (page.after !== null);
  } catch (error) {
    if (error.status !== 403) throw error;
    statistics.isForbidden = true;
  }
  return statistics;
}

/** Like `readStatistics`, but read only `lastRuns`. */
export const readLastRuns = (application, signal) => readStatistics(application, signal, "v1/periodic/");

/** Like `readStatistics`, but read only `workers`. */
export const readWorkers = (application, signal) => readStatistics(application, signal, "v1/worker/");

/** Return whether a queue has live workers, and none of them declares the task. */
export function isUnknownTask(task, queueName, liveWorkers) {
  const workers = liveWorkers.filter(({ queues }) => queues.includes(queueName));
  return workers.length > 0 && !workers.some(({ tasks }) => tasks.includes(task));
}

function addEntry(statistics, { key, text }) {
  const [, kind, name] = KEY.exec(key) ?? [];
  const value = parseObject(text, JSON.parse);
  if (kind === "hour" && isHour(value)) addHour(statistics, Number(name), value.tasks);
  else if (kind === "worker" && isWorker(value)) statistics.workers.push({ ...value, name });
  else if (kind === "periodic" && isLastRun(value)) statistics.lastRuns.set(name, value);
}

/** An hour has many keys, each of which is named by a time within it. */
function addHour({ tasks, hours }, time, figuresByTask) {
  const start = time - (time % HOUR_MS);
  const isInLastDay = start > Date.now() - HOURS * HOUR_MS; // keys expire late after a restore
  if (!isInLastDay) return;
  for (const [name, figures] of Object.entries(figuresByTask)) {
    if (!tasks.has(name)) tasks.set(name, noFigures());
    addFigures(tasks.get(name), figures);
  }
  let hour = hours.find((other) => other.start === start);
  if (!hour) {
    hour = { start, succeeded: 0, retried: 0, dead: 0 };
    hours.push(hour);
  }
  for (const outcome of OUTCOMES) hour[outcome] += sum(Object.values(figuresByTask), (figures) => figures[outcome]);
}

function addFigures(total, more) {
  total.queues = [...new Set([...total.queues, ...more.queues])].sort();
  total.is_workflow ||= more.is_workflow;
  for (const outcome of OUTCOMES) total[outcome] += more[outcome];
  for (const field of ["duration", "wait", "skipped", "postponed"]) addCounts(total[field], more[field] ?? {});
  total.last_postponed_ms = Math.max(total.last_postponed_ms, more.last_postponed_ms ?? 0);
  if (isLater(more.last_success_ms, total.last_success_ms)) total.last_success_ms = more.last_success_ms;
  if (!isLater(total.last_failure_ms, more.last_failure_ms)) {
    total.last_failure_ms = more.last_failure_ms;
    total.last_exception = more.last_exception;
  }
}

/** Compare two times, of which null means never. */
export const isLater = (time, other) => (time ?? -1) > (other ?? -1);

function addCounts(total, more) {
  for (const [key, number] of Object.entries(more)) total[key] = (total[key] ?? 0) + number;
}

/** Return a percentile of a histogram in milliseconds, or null if it is empty. */
export function percentile(histogram, percent) {
  const buckets = Object.entries(histogram); // integer keys are always in ascending order
  const rank = Math.ceil((sum(buckets, ([, number]) => number) * percent) / 100);
  let seen = 0;
  for (const [bucket, number] of buckets) {
    seen += number;
    if (seen > 0 && seen >= rank) return Math.round(2 ** (Number(bucket) / BUCKETS_PER_DOUBLING));
  }
  return null;
}
