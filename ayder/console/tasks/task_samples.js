// Reads bounded samples of a queue's jobs, as `inspection/samples.py` and `periodic_runs.py` in the Python client do.

import { positionText, STATES, taskField } from "../queues/jobs.js";
import { unfinishedCount } from "../queues/queue_backlog.js";
import { get, nullIfMissing } from "../shared/api.js";
import { periodicTask } from "./task_store.js";

export const PAGE = 1000;
const UNFINISHED = "unfinished";
const MAX_PAGES = 10;
const MAX_SINGLE_READS = 20;
const PREVIEW_BYTES = 256;
const PERIODIC_MARK = '"unique":"periodic"';

export const queuePath = ({ topic, group }) => ["broker", "queue", topic, group];

const readJob = (queue, { partition, offset }, options) => get([...queuePath(queue), "jobs", partition, offset], options);

/** One list cannot miss a job that changes its state, but only separate ones reach the jobs behind a long backlog. */
export function readUnfinishedSamples(queue, signal) {
  const states = unfinishedCount(queue) <= PAGE ? [UNFINISHED] : Object.keys(STATES);
  return Promise.all(states.map((state) => readSample(queue, state, signal)));
}

/**
 * Return the `jobs` in a state with their tasks, and whether the sample `isPartial`. An `error` affects only this sample.
 *
 * It `isCostly` if it took more than one request.
 */
export async function readSample(queue, state, signal) {
  const sample = { state, jobs: [], isPartial: false };
  const counts = { ...queue.states, [UNFINISHED]: unfinishedCount(queue), dead: queue.dead_letters };
  if (counts[state] === 0) return sample;
  try {
    const listed = await list(queue, sample, signal);
    if (state === "delayed" && sample.isPartial) listed.push(...(await postponedJobs(queue, listed, signal)));

    const jobs = listed.map((job) => ({ ...job, task: taskField(job) }));
    const unnamed = jobs.filter(needsRecord).slice(0, MAX_SINGLE_READS);
    const fromRecords = await Promise.all(unnamed.map((job) => withTaskFromRecord(queue, job, signal)));
    sample.jobs = [...jobs.filter((job) => !needsRecord(job)), ...fromRecords];
    sample.isPartial ||= sample.jobs.length < listed.length;
    sample.isCostly ||= unnamed.length > 0;
    return sample;
  } catch (error) {
    if (!error.status) throw error;
    return { ...sample, isPartial: true, error };
  }
}

async function list(queue, sample, signal) {
  const isDead = sample.state === "dead";
  const state = sample.state === UNFINISHED ? null : sample.state;
  const jobs = [];
  let page = {};
  for (let pages = 0; pages < MAX_PAGES; pages += 1) {
    const query = { state, limit: PAGE, cursor: page.next_cursor, newest_first: isDead ? 1 : null };
    page = await get([...queuePath(queue), "jobs"], { query, signal });
    jobs.push(...page.jobs);
    if (page.next_cursor === null) return jobs;
    sample.isCostly = true;
  }
  sample.isPartial = true;
  return jobs;
}

/** A worker postpones a task that it does not know, so read some such jobs even if a backlog hides them from the list. */
async function postponedJobs(queue, listed, signal) {
  const known = new Set(listed.map(positionText));
  const missing = queue.records.filter((record) => record.attempt === 0 && !known.has(positionText(record)));
  const jobs = await Promise.all(missing.slice(0, MAX_SINGLE_READS).map((record) => readJob(queue, record, { signal })));
  return jobs.filter(({ state }) => state === "delayed");
}

const needsRecord = (job) => job.task === null && job.value_bytes > PREVIEW_BYTES;

async function withTaskFromRecord(queue, job, signal) {
  const { record } = await readJob(queue, job, { query: { details: 1 }, signal });
  return { ...job, task: taskField({ preview: record?.value ?? "" }) };
}

/** Return each periodic task's oldest run among unfinished jobs: its `job`, and the `occurrences` since. */
export function currentRuns(jobs, schedules, signal) {
  const runs = jobs.filter((job) => job.state !== "waiting" && job.preview.includes(PERIODIC_MARK));
  const runsByTask = Map.groupBy(runs, ({ task }) => task);
  const runsOf = (schedule) => runsByTask.get(periodicTask(schedule).task);
  const describe = async (schedule) => {
    const [job] = runsOf(schedule).sort((one, other) => startedAt(one, schedule) - startedAt(other, schedule));
    return { job, occurrences: await occurrencesSince(schedule, startedAt(job, schedule), signal) };
  };
  return Promise.all(schedules.filter(runsOf).map(describe));
}

/** Return when a job was sent, unless it is known to have waited. The latest occurrence stands in for the node's clock. */
function startedAt(job, schedule) {
  const isFirstAttempt = job.attempt === 1 && "running_ms" in job;
  return isFirstAttempt ? Math.max(job.timestamp_ms, (schedule.last_at_ms ?? 0) - job.running_ms) : job.timestamp_ms;
}

async function occurrencesSince(schedule, time, signal) {
  const elapsed = (schedule.last_at_ms ?? 0) - time;
  if (elapsed <= 0) return 0;
  if (schedule.every_ms) return Math.ceil(elapsed / schedule.every_ms);
  const counted = await get(["schedules", schedule.schedule], { query: { since_ms: time }, signal }).catch(nullIfMissing);
  return counted ? counted.occurrences_since : 0;
}
