// Combines an application's queues, jobs, schedules and statistics, by the same rules as `ayder tasks status`.

import { get, listAll, nullIfMissing } from "../shared/api.js";
import { findProblems, hasNoWorker, workersHaveStopped } from "./task_problems.js";
import { currentRuns, PAGE, queuePath, readSample, readUnfinishedSamples } from "./task_samples.js";
import { isUnknownTask, noFigures, readStatistics } from "./task_statistics.js";
import { declaredTasks, periodicTask, recognise, taskQueue } from "./task_store.js";

const REREAD_MS = 60_000;
const BACKLOG_STATES = ["waiting", "retrying", "delayed"];
const EXCEPTION = /^[A-Za-z_][\w.]*(?=:|$)/;

/** Return the applications that the token can see, each with its `name`, `queues` and the `schedules` of periodic tasks. */
export async function listApplications(signal) {
  const [listed, schedules] = await Promise.all([listAll(["broker", "queues"], signal), listAll(["schedules"], signal)]);
  const queues = await Promise.all(listed.map((queue) => recognise(queue, signal)));
  const names = new Set(queues.filter(taskQueue).map((queue) => taskQueue(queue).application));
  // Once an application is known, all queues with its name are its own, whatever their settings.
  const candidates = queues.map((queue) => ({ ...queue, hasTasks: true }));
  return [...names].sort().map((name) => ({
    name,
    queues: candidates.filter((queue) => taskQueue(queue)?.application === name),
    schedules: schedules.filter((schedule) => periodicTask(schedule)?.application === name),
  }));
}

/** Return `statistics`, `queues`, `tasks`, `problems`, `backlog` and `deadGroups`. `previous` is the last result, or null. */
export async function readStatus(application, previous, signal) {
  const earlier = ({ topic }) => previous?.queues.find((queue) => queue.topic === topic);
  const [nodeWarnings, statistics, ...described] = await Promise.all([
    readNodeWarnings(signal),
    readStatistics(application.name, signal),
    ...application.queues.map((queue) => readQueue(queue, application.schedules, earlier(queue), signal).catch(nullIfMissing)),
  ]);
  const queues = described.filter(Boolean);
  const tasks = taskRows(statistics, queues, application.schedules);
  const problems = findProblems({ statistics, queues, tasks, nodeWarnings });
  return { statistics, queues, tasks, problems, backlog: backlogOf(queues), deadGroups: queues.flatMap(groupDead) };
}

/** A follower's warnings include the leader's. A proxy may hide `/ready`, which must not cost the rest of the status. */
async function readNodeWarnings(signal) {
  try {
    return (await get(["ready"], { signal })).warnings ?? [];
  } catch (error) {
    if (!error.status) throw error;
    return error.payload.warnings ?? [];
  }
}

async function readQueue(listed, schedules, earlier, signal) {
  const info = await get(queuePath(listed), { query: { limit: PAGE, states: 1 }, signal });
  const [unfinished, deadJobs] = await Promise.all([
    readUnfinishedJobs(info, schedules, earlier, signal),
    readDeadJobs(info, earlier, signal),
  ]);
  return { ...info, name: taskQueue(listed).name, unfinished, deadJobs };
}

const isRecent = ({ readAt, error }) => !error && performance.now() - readAt < REREAD_MS;

/** Samples that took many requests are used again for a while, so that an open page does not burden a busy node. */
async function readUnfinishedJobs(info, schedules, earlier, signal) {
  const wasCostly = earlier?.unfinished.samples.some(({ isCostly }) => isCostly);
  if (wasCostly && isRecent(earlier.unfinished)) return earlier.unfinished;

  const samples = await readUnfinishedSamples(info, signal);
  const jobs = samples.flatMap((sample) => sample.jobs);
  return {
    samples,
    jobs,
    periodicRuns: await currentRuns(jobs, schedules, signal),
    isPartial: samples.some(({ isPartial }) => isPartial),
    error: samples.find(({ error }) => error)?.error,
    readAt: performance.now(),
  };
}

/** Dead jobs can be many and seldom change, so a recent list is used again if the queue's counts are the same. */
async function readDeadJobs(info, earlier, signal) {
  const hasSameCounts = earlier?.dead === info.dead && earlier.dead_letters === info.dead_letters;
  if (hasSameCounts && isRecent(earlier.deadJobs)) return earlier.deadJobs;
  return { ...(await readSample(info, "dead", signal)), readAt: performance.now() };
}

/** Return a row for each task that has figures, a worker, a schedule or a job. */
function taskRows(statistics, queues, schedules) {
  const rows = new Map();
  const row = (name) => {
    if (!rows.has(name)) rows.set(name, { name, ...(statistics.tasks.get(name) ?? noFigures()), deadJobs: 0, unknownIn: [] });
    return rows.get(name);
  };
  for (const name of [...statistics.tasks.keys(), ...statistics.workers.flatMap(declaredTasks)]) row(name);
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
    row(name).hasJobs = true;
    row(name).lacksWorker ||= lacksWorker;
    if (isUnknownTask(name, queue.name, workers)) row(name).unknownIn.push({ queue, jobs });
  }
  for (const run of queue.unfinished.periodicRuns) {
    const task = row(run.job.task);
    if (!task.currentRun || run.occurrences > task.currentRun.occurrences) task.currentRun = { ...run, queue };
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
    jobs.sort((one, other) => one.timestamp_ms - other.timestamp_ms || one.offset - other.offset); // the order of a redrive
    const latest = jobs.at(-1);
    return { key, queue, jobs, latest, task: latest.task, exception: exceptionOf(latest) };
  });
}

/** Count the unfinished jobs that no worker holds, by queue, task and state. The most waiting jobs come first. */
function backlogOf(queues) {
  const groupsOf = (queue, state) =>
    queue.unfinished.samples.flatMap(({ jobs, isPartial }) => {
      const inState = jobs.filter((job) => job.state === state);
      const byTask = Map.groupBy(inState, ({ task }) => task);
      return [...byTask].map(([task, { length }]) => ({ queue, task, state, count: length, isPartial }));
    });
  const largestFirst = (one, other) => other.count - one.count;
  return BACKLOG_STATES.flatMap((state) => queues.flatMap((queue) => groupsOf(queue, state)).sort(largestFirst));
}
