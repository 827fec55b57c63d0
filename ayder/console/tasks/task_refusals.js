// Finds the dead workflows whose redrive the workers would refuse, by the rules of `tasks/lost_results.py` and
// `tasks/inspection/dead_runs.py` in the Python client. Only the command line can override a refusal, which rewrites the heads.

import { get } from "../shared/api.js";
import { count, h, keyText, plural } from "../shared/dom.js";
import { readStatistics } from "./task_statistics.js";
import { fallbackId, listKeys, parseObject, stepsPrefix, taskQueue } from "./task_store.js";

const MIN_KEPT_MS = 6 * 86_400_000;
const MAY_HAVE_STARTED = /\b(TaskFailed|EventTimeout|it has expired|results have expired)\b/;
const NOT_STARTED = ", and had not started";
const REFUSED = "its redrive is refused: ";
const RESULTS_HAVE_EXPIRED = `${REFUSED}its results have expired`;
const WORKFLOW_SUFFIX = ".workflow";
const RECORD_ID = /^[0-9a-f]{24}$/;
const PREVIEW_BYTES = 256;
const CONCURRENT_CHECKS = 6;
const NAMED_RUNS = 20;

/** Return the `application` and `name` of the queue at an API path, or null if it cannot be a queue of tasks. */
function queueAt(path) {
  const [topic, group] = path.slice(-2);
  return taskQueue({ topic, group, hasTasks: true });
}

/** Return elements that say which of these dead jobs the workers would refuse, and what to do. Each job needs its `task`. */
export async function describeRefusals(path, jobs) {
  let found;
  try {
    found = await findRefused(path, jobs);
  } catch (error) {
    if (!error.status) throw error;
    return [h("p", {}, `Workers refuse any workflow that could repeat its steps. That could not be checked: ${error.message}.`)];
  }
  const { expired, objected } = found;
  const queue = queueAt(path);
  return [...(expired.length ? expiredParts(queue, expired) : []), ...(objected.length ? objectedParts(queue, objected) : [])];
}

const runName = ({ task, partition, offset }) => `${keyText(task)} (${partition} : ${offset})`;

function expiredParts(queue, jobs) {
  const more = jobs.length > NAMED_RUNS ? ` and ${count(jobs.length - NAMED_RUNS)} more` : "";
  const names = jobs.slice(0, NAMED_RUNS).map(runName).join(", ") + more;
  const effect = "so workers refuse to run their steps again";
  return [
    h("p", {}, `The results of ${plural(jobs.length, "workflow")} have expired, ${effect}: ${names}.`),
    h("p", {}, "To run all their steps again, even those that have succeeded, cancel and use this command:"),
    redriveCommand(queue, jobs, "--yes"),
  ];
}

const objectedParts = (queue, jobs) => [
  h("p", {}, `Workers refuse to continue ${plural(jobs.length, "workflow")}, unless the code has changed:`),
  h("ul", {}, jobs.map((job) => h("li", {}, `${runName(job)}: ${keyText(job.objection)}`))),
  h("p", {}, "To go on anyway, which can run a step twice, cancel and use this command:"),
  redriveCommand(queue, jobs, "--force"),
];

function redriveCommand({ application, name }, jobs, option) {
  const places = jobs.map(({ partition, offset }) => `${name}:${partition}:${offset}`);
  return h("pre.value", { tabindex: 0 }, ["ayder tasks redrive", application, ...places, option].join(" "));
}

/** Return the workflows whose results have `expired`, and those to which the workers have `objected`, with that `objection`. */
export async function findRefused(path, jobs) {
  const queue = queueAt(path);
  if (!queue) return { expired: [], objected: [] };
  const workflows = new Workflows(path, queue);
  const examine = async (job) => {
    const prefix = await workflows.prefixOf(job);
    if (prefix === null) return job;
    const run = await readRun(`${queue.application}.results`, prefix, job.reason ?? "");
    const lastRefusal = run.reason.startsWith(RESULTS_HAVE_EXPIRED) ? "" : run.reason.split(REFUSED)[1];
    const objection = lastRefusal || storedObjection(run);
    return { ...job, hasExpired: hasLostResults(run, Date.now() - job.timestamp_ms), objection };
  };
  const examined = [];
  for (let start = 0; start < jobs.length; start += CONCURRENT_CHECKS) {
    examined.push(...(await Promise.all(jobs.slice(start, start + CONCURRENT_CHECKS).map(examine))));
  }
  return { expired: examined.filter((job) => job.hasExpired), objected: examined.filter((job) => job.objection) };
}

/** Return a run's `head` and `outcomes`, and the `failed` runs in it, which a redrive continues. */
async function readRun(namespace, prefix, reason) {
  const outcomes = await readKeys(namespace, prefix);
  const head = outcomes.get(prefix) ?? {};
  outcomes.delete(prefix);
  const failed = [];
  for (const [id, outcome] of outcomes) {
    const isFailedWorkflow = id.endsWith(WORKFLOW_SUFFIX) && outcome.state !== "succeeded";
    if (isFailedWorkflow) failed.push(await readRun(namespace, stepsPrefix(id), String(outcome.reason)));
  }
  return { prefix, reason, head, outcomes, failed };
}

const storedObjection = ({ head, failed }) => String(head.objection || (failed.map(storedObjection).find(Boolean) ?? ""));

function hasLostResults({ prefix, reason, head, outcomes, failed }, deadForMs) {
  if (head.has_ended) return false;
  if (!head.job) return outcomes.size > 0 || mayHaveHadResults(reason, deadForMs);

  const round = new Set(Object.keys(head.round ?? {}).map((name) => prefix + name));
  const ofEarlierRounds = [...outcomes.keys()].filter((id) => !round.has(id));
  return ofEarlierRounds.length < head.enqueued - round.size || failed.some((run) => hasLostResults(run, deadForMs));
}

function mayHaveHadResults(reason, deadForMs) {
  if (reason.endsWith(NOT_STARTED)) return false;
  return deadForMs > MIN_KEPT_MS || MAY_HAVE_STARTED.test(reason);
}

async function readKeys(namespace, prefix) {
  const values = new Map();
  let page = { after: null };
  do {
    page = await listKeys(namespace, { prefix, after: page.after });
    for (const { key, text } of page.entries) values.set(key, parseObject(text, JSON.parse) ?? {});
  } while (page.after !== null);
  return values;
}

/** Recognises the workflows among jobs without their heads, which may have expired. */
class Workflows {
  #plainTasks = new Set();
  #statistics = null;

  constructor(path, queue) {
    this.path = path;
    this.queue = queue;
  }

  /** Return the prefix of a workflow's keys, or null for any other job. */
  async prefixOf(job) {
    const isLong = job.value_bytes > PREVIEW_BYTES;
    if (isLong && this.#plainTasks.has(job.task)) return null;
    const message = parseObject(isLong ? (await this.#recordOf(job)).value : job.preview, JSON.parse);
    const id = message?.id ?? "";
    if (typeof message?.task !== "string" || typeof id !== "string") return null;
    if (id.endsWith(WORKFLOW_SUFFIX)) return stepsPrefix(id);
    if (RECORD_ID.test(id)) {
      this.#plainTasks.add(message.task);
      return null;
    }

    const isWorkflow = message.workflow === true || (await this.#isRecentWorkflow(message.task));
    if (!isWorkflow) return null;
    return stepsPrefix(id || fallbackId(`${this.queue.name}:${job.partition}:${job.offset}:`, await this.#recordOf(job)));
  }

  async #recordOf({ partition, offset }) {
    const { record } = await get([...this.path, "jobs", partition, offset], { query: { details: 1 } });
    return record ?? {};
  }

  async #isRecentWorkflow(task) {
    this.#statistics ??= readStatistics(this.queue.application);
    return Boolean((await this.#statistics).tasks.get(task)?.is_workflow);
  }
}
