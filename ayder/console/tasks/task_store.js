// Where an application's tasks are stored. The node knows nothing of tasks, so this follows `ayder/client/tasks/store.py`.

import { get, nullIfMissing } from "../shared/api.js";
import { fromBase64, parseExact, textOf } from "../shared/values.js";
import { sha256 } from "./sha256.js";

export const WAKE_TASK = "ayder.wake";
const GROUP = "workers";
const MAX_ATTEMPTS = 10_000;
const PRIORITIES = 16;
const TOPIC = /^([A-Za-z0-9][\w-]{0,63})\.([A-Za-z0-9][\w-]{0,63})$/;
const JOB_ID = /^([\w-]+):(\d+):(\d+)(?::(.*))?$/s;

/** Return the `application` and `name` of a queue that looks as `deploy` creates it, or else null. See `recognise`. */
export function taskQueue({ topic, group, max_attempts: maxAttempts, hasTasks }) {
  const match = group === GROUP && TOPIC.exec(topic);
  const isDeployed = maxAttempts === MAX_ATTEMPTS || hasTasks;
  return match && isDeployed ? { application: match[1], name: match[2] } : null;
}

/** Add `hasTasks` to a queue's description, if it may be a queue of tasks whose `max_attempts` was changed. */
export async function recognise(info, signal) {
  const hasTheNames = info.group === GROUP && TOPIC.test(info.topic) && info.dead_letter === `${info.topic}.dead`;
  if (!hasTheNames || taskQueue(info)) return info;
  const topic = await get(["broker", "topics", info.topic], { signal }).catch(nullIfMissing);
  const [application] = info.topic.split(".");
  // A fair queue has no priorities.
  const hasTasks = topic?.priorities === PRIORITIES || (await hasStatistics(application, signal));
  return { ...info, hasTasks };
}

async function hasStatistics(application, signal) {
  try {
    return (await get(["kv", `${application}.statistics`], { query: { prefix: "v1/", limit: 1 }, signal })).count > 0;
  } catch (error) {
    if (error.status !== 403) throw error;
    return false;
  }
}

/** Return a worker's tasks without the one that ayder adds for events. */
export const declaredTasks = ({ tasks }) => tasks.filter((task) => task !== WAKE_TASK);

/** Say what a queue of tasks does with its `max_attempts`. */
export const attemptsText = ({ max_attempts: limit }) =>
  limit === MAX_ATTEMPTS ? "each task decides" : `each task decides, up to ${limit} attempts`;

/** Return the name to show for a queue. All queues of tasks have the same group, so their topic names them. */
export const queueTitle = (info) => (taskQueue(info) ? info.topic : info.group);

/** Return the `application` and `task` of a periodic task's schedule, or null for any other schedule. */
export function periodicTask({ schedule, topic }) {
  const application = TOPIC.exec(topic)?.[1];
  const prefix = `${application}.periodic.`;
  return application && schedule.startsWith(prefix) ? { application, task: schedule.slice(prefix.length) } : null;
}

/** Parse `queue:partition:offset`, or a whole `Result.id`, which also has a `resultKey`. Return null if invalid. */
export function parseJobId(application, text) {
  const match = typeof text === "string" && JOB_ID.exec(text);
  if (!match) return null;
  const [, queue, partition, offset, resultKey] = match;
  return { topic: `${application}.${queue}`, group: GROUP, partition, offset, resultKey };
}

/** Return the KV key of a workflow's head, which is also the prefix of its steps' results. */
export const stepsPrefix = (workflowId) => `${sha256(workflowId).slice(0, 24)}.`;

/** Return what identifies a workflow whose record has no id. A redrive keeps the headers of a periodic one. */
export function fallbackId(resultId, { headers, timestamp_ms: time }) {
  const occurrence = [headers?.["ayder-schedule"], headers?.["ayder-scheduled-at"]];
  return occurrence.includes(undefined) ? `${resultId}${time}` : occurrence.join(" ");
}

/** Parse a JSON object, or return null. Anyone with the scope can write to these topics and namespaces. */
export function parseObject(text, parse = parseExact) {
  try {
    const value = parse(text);
    return Object.getPrototypeOf(value) === Object.prototype ? value : null;
  } catch {
    return null;
  }
}

/** Fetch a page of keys. Return `entries` with their `text`, and `after`, which is null on the last page. */
export async function listKeys(namespace, query, signal) {
  const page = await get(["kv", namespace], { query: { values: 1, limit: 1000, ...query }, signal });
  const entries = page.items.filter(({ key }) => key).map((entry) => ({ ...entry, text: textOf(fromBase64(entry.value)) }));
  return { entries, after: page.next_after ?? null };
}

/** Return the text of a key, or null. A listing works for every key, even `..`, which a browser cannot put in a path. */
export async function readKey(namespace, key, signal) {
  const [entry] = (await listKeys(namespace, { prefix: key, limit: 1 }, signal)).entries;
  return entry?.key === key ? entry.text : null;
}
