// Finds the dead workflows whose results have expired, by the rules of `tasks/lost_results.py` in the Python client.

import { get } from "./api.js";
import { count, keyText, plural } from "./dom.js";
import { readStatistics } from "./task_statistics.js";
import { fallbackId, listKeys, parseObject, stepsPrefix, taskQueue } from "./task_store.js";

const MIN_KEPT_MS = 6 * 86_400_000;
const MAY_HAVE_STARTED = /\b(TaskFailed|EventTimeout|it has expired|results have expired)\b/;
const NOT_STARTED = ", and had not started";
const WORKFLOW_SUFFIX = ".workflow";
const RECORD_ID = /^[0-9a-f]{24}$/;
const PREVIEW_BYTES = 256;
const CONCURRENT_CHECKS = 6;
const NAMED_RUNS = 20;

/** Return the `application` and `name` of the queue at an API path, or null if it cannot be a queue of tasks. */
export function queueAt(path) {
  const [topic, group] = path.slice(-2);
  return taskQueue({ topic, group, hasTasks: true });
}

/** Return what to say before these dead jobs are redriven, or null if that repeats no step. Each job needs its `task`. */
export async function expiryWarning(path, jobs) {
  let expired;
  try {
    expired = await findExpired(path, jobs);
  } catch (error) {
    if (!error.status) throw error;
    return `Workers refuse any workflow whose results have expired. That could not be checked: ${error.message}.`;
  }
  if (!expired.length) return null;
  const names = expired.slice(0, NAMED_RUNS).map(({ task, partition, offset }) => `${keyText(task)} (${partition} : ${offset})`);
  const more = expired.length > NAMED_RUNS ? ` and ${count(expired.length - NAMED_RUNS)} more` : "";
  const effect = "so workers refuse to run their steps again";
  const advice = "The command ayder tasks redrive runs them again with --yes, or leaves them dead with --skip-expired.";
  return `The results of ${plural(expired.length, "workflow")} have expired, ${effect}: ${names.join(", ")}${more}. ${advice}`;
}

export async function findExpired(path, jobs) {
  const queue = queueAt(path);
  if (!queue) return [];
  const workflows = new Workflows(path, queue);
  const isExpired = async (job) => {
    const prefix = await workflows.prefixOf(job);
    const deadForMs = Date.now() - job.timestamp_ms;
    return prefix !== null && hasLostResults(`${queue.application}.results`, prefix, job.reason ?? "", deadForMs);
  };
  const expired = [];
  for (let start = 0; start < jobs.length; start += CONCURRENT_CHECKS) {
    const batch = jobs.slice(start, start + CONCURRENT_CHECKS);
    const verdicts = await Promise.all(batch.map(isExpired));
    expired.push(...batch.filter((_, index) => verdicts[index]));
  }
  return expired;
}

async function hasLostResults(namespace, prefix, reason, deadForMs) {
  const outcomes = await readKeys(namespace, prefix);
  const head = outcomes.get(prefix) ?? {};
  outcomes.delete(prefix);
  if (head.has_ended) return false;
  if (!head.job) return outcomes.size > 0 || mayHaveHadResults(reason, deadForMs);

  const round = new Set(Object.keys(head.round ?? {}).map((name) => prefix + name));
  const ofEarlierRounds = [...outcomes.keys()].filter((id) => !round.has(id));
  if (ofEarlierRounds.length < head.enqueued - round.size) return true;
  for (const [id, outcome] of outcomes) {
    const isFailedWorkflow = id.endsWith(WORKFLOW_SUFFIX) && outcome.state !== "succeeded";
    if (isFailedWorkflow && (await hasLostResults(namespace, stepsPrefix(id), String(outcome.reason), deadForMs))) return true;
  }
  return false;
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
