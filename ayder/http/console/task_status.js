// Combines an application's queues, jobs, schedules and statistics, by the same rules as `ayder tasks status`.

import { get, nullIfMissing } from "./api.js";
import { positionText, taskField } from "./jobs.js";
import { unfinishedCount } from "./queue_backlog.js";
import { isLater, isUnknownTask, noFigures, readStatistics } from "./task_statistics.js";
import { periodicTask, taskQueue, recognise } from "./task_store.js";

const PAGE = 1000;
const MAX_POSTPONED_READS = 20;
const MAX_DEAD_PAGES = 10;
const REREAD_DEAD_MS = 60_000;
const FAILING_SHARE = 0.1;
const IDLE_LAG_S = 5;
const EXCEPTION = /^[A-Za-z_][\w.]*(?=:|$)/;
const NO_JOBS = { jobs: [] };

export const queuePath = ({ topic, group }) => ["broker", "queue", topic, group];

/** Return the applications that the token can see, each with its `name`, `queues` and the `schedules` of periodic tasks. */
export async function listApplications(signal) {
  const [listed, schedules] = await Promise.all([listAll(["broker", "queues"], signal), listAll(["schedules"], signal)]);
  const queues = await Promise.all(listed.map((queue) => recognise(queue, signal)));
  const byApplication = Map.groupBy(queues.filter(taskQueue), (queue) => taskQueue(queue).application);
  return [...byApplication.keys()].sort().map((name) => ({
    name,
    queues: byApplication.get(name),
    schedules: schedules.filter((schedule) => periodicTask(schedule)?.application === name),
  }));
}

async function listAll(path, signal) {
  const items = [];
  let page = {};
  do {
    page = await get(path, { query: { limit: PAGE, after: page.next_after }, signal });
    items.push(...page[path.at(-1)]);
  } while (page.next_after);
  return items;
}

/** Return an application's `statistics`, `queues`, `tasks` and `deadGroups`. `previous` is the last result, or null. */
export async function readStatus(application, previous, signal) {
  const earlier = ({ topic }) => previous?.queues.find((queue) => queue.topic === topic);
  const [statistics, ...described] = await Promise.all([
    readStatistics(application.name, signal),
    ...application.queues.map((queue) => readQueue(queue, earlier(queue), signal).catch(nullIfMissing)),
  ]);
  const queues = described.filter(Boolean);
  const tasks = taskRows(statistics, queues, application.schedules);
  return { statistics, queues, tasks, deadGroups: queues.flatMap(groupDead) };
}

async function readQueue(listed, earlier, signal) {
  const info = await get(queuePath(listed), { query: { limit: PAGE, states: 1 }, signal });
  const [unfinished, leased, deadJobs] = await Promise.all([
    unfinishedCount(info) ? readUnfinishedJobs(info, signal) : NO_JOBS,
    info.in_flight ? readJobs(info, "leased", 1, signal) : NO_JOBS,
    readDeadJobs(info, earlier, signal),
  ]);
  return { ...info, name: taskQueue(listed).name, unfinished, leased, deadJobs };
}

/** A worker postpones a task that it does not know, so some such jobs are read even if a backlog fills the first page. */
async function readUnfinishedJobs(info, signal) {
  const first = await readJobs(info, "", 1, signal);
  if (!first.isPartial || first.error) return first;
  const listed = new Set(first.jobs.map(positionText));
  const postponed = info.records.filter((record) => record.attempt === 0 && !listed.has(positionText(record)));
  const read = ({ partition, offset }) => get([...queuePath(info), "jobs", partition, offset], { signal });
  const more = await Promise.all(postponed.slice(0, MAX_POSTPONED_READS).map(read));
  return { ...first, jobs: [...first.jobs, ...more.map(withTask)] };
}

const withTask = (job) => ({ ...job, task: taskField(job) });

/** Dead jobs can be many and seldom change, so a recent list is used again if the queue's counts are the same. */
function readDeadJobs(info, earlier, signal) {
  if (info.dead_letters === 0) return NO_JOBS;
  const hasSameCounts = earlier?.dead === info.dead && earlier.dead_letters === info.dead_letters;
  const isCurrent = hasSameCounts && performance.now() - earlier.deadJobs.readAt < REREAD_DEAD_MS;
  return isCurrent ? earlier.deadJobs : readJobs(info, "dead", MAX_DEAD_PAGES, signal);
}

/** Return the first `jobs` in a state, and whether the list `isPartial`. An `error` affects only this list. */
async function readJobs(queue, state, maxPages, signal) {
  const jobs = [];
  let cursor = null;
  try {
    for (let pages = 0; pages < maxPages; pages += 1) {
      const page = await get([...queuePath(queue), "jobs"], { query: { state, limit: PAGE, cursor }, signal });
      jobs.push(...page.jobs.map(withTask));
      cursor = page.next_cursor;
      if (cursor === null) break;
    }
  } catch (error) {
    if (!error.status) throw error;
    return { jobs, isPartial: true, error };
  }
  return { jobs, isPartial: cursor !== null, readAt: performance.now() };
}

/** Return a row for each task that has figures, a worker, a schedule or a job. */
function taskRows(statistics, queues, schedules) {
  const rows = new Map();
  const row = (name) => {
    if (!rows.has(name)) rows.set(name, { name, ...(statistics.tasks.get(name) ?? noFigures()), deadJobs: 0, unknownIn: [] });
    return rows.get(name);
  };
  for (const name of [...statistics.tasks.keys(), ...statistics.workers.flatMap(({ tasks }) => tasks)]) row(name);
  for (const schedule of schedules) {
    const { task } = periodicTask(schedule);
    Object.assign(row(task), { schedule, lastRun: statistics.lastRuns.get(task) });
  }
  for (const queue of queues) addJobs(queue, row, statistics.workers);
  for (const task of rows.values()) task.queue ??= queues.find(({ name }) => task.queues.includes(name));
  return [...rows.values()].sort((one, other) => one.name.localeCompare(other.name, "en"));
}

function addJobs(queue, row, workers) {
  const byTask = ({ jobs }) => [...Map.groupBy(jobs, ({ task }) => task)].filter(([name]) => name !== null);
  const lacksWorker = hasNoWorker(queue) || workersHaveStopped(queue, workers);
  for (const [name, jobs] of byTask(queue.unfinished)) {
    row(name).queue ??= queue;
    row(name).lacksWorker ||= lacksWorker;
    if (isUnknownTask(name, queue.name, workers)) row(name).unknownIn.push({ queue, jobs });
  }
  for (const [name, jobs] of byTask(queue.deadJobs)) {
    row(name).queue = queue;
    row(name).deadJobs += jobs.length;
  }
}

/** Group by the start of the reason, which is the exception's type if there was one. */
function groupDead(queue) {
  const exceptionOf = ({ reason }) => EXCEPTION.exec(reason ?? "")?.[0] ?? null;
  const causeOf = ({ reason }) => (reason ?? "").split(":")[0];
  const groups = Map.groupBy(queue.deadJobs.jobs, (job) => JSON.stringify([queue.topic, job.task, causeOf(job)]));
  return [...groups].map(([key, jobs]) => {
    const latest = jobs.reduce((best, job) => (job.timestamp_ms >= best.timestamp_ms ? job : best));
    return { key, queue, jobs, latest, task: latest.task, exception: exceptionOf(latest) };
  });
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

export const lastRunDied = (task) => task.lastRun?.outcome === "dead";

export function isFailing(task) {
  const failures = task.retried + task.dead;
  const failedLast = isLater(task.last_failure_ms, task.last_success_ms);
  const failsOften = failures / (failures + task.succeeded) >= FAILING_SHARE;
  return task.deadJobs > 0 || (failures > 0 && (failedLast || failsOften));
}
