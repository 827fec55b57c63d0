// What the page of a task's job adds from the KV store: how the job ended, its result, its progress and a workflow's steps.

import { firstLine, positionText, stateBadge, taskName } from "../queues/jobs.js";
import { get } from "../shared/api.js";
import { dateTime, h, keyText, plural } from "../shared/dom.js";
import { jobUrl } from "../shared/location.js";
import { errorNotice, Table } from "../shared/parts.js";
import { valueView } from "../shared/values.js";
import { isUnknownTask, readWorkers } from "./task_statistics.js";
import { fallbackId, listKeys, parseJobId, parseObject, readKey, stepsPrefix, WAKE_TASK } from "./task_store.js";

const MAX_ID_LENGTH = 128;
const SHOWN_STEPS = 50;
const PREVIEW = 200;
const SLEEP_STEP = "ayder.sleep";
const EVENT_STEP = "ayder.wait_for_event";
const NO_RESULT = "No result is stored. The job was cancelled or redriven, or its result has expired or is not kept.";
const NO_STEP_RESULT = "A step's result is deleted when its workflow succeeds, and a cancelled step has none.";
const CANCELLING = "Cancelling a workflow here does not cancel its steps. The command ayder tasks cancel does.";
const UNKNOWN_TASK = "No live worker of this queue declares this task, so the job waits for one that does.";
const NO_ID = "This job has no id, as with any periodic task, so no result says whether it succeeded or was cancelled.";

const textOrNull = (value) => (typeof value === "string" ? value : null);
const hasEnded = ({ state }) => state === "finished" || state === "dead";
const jobLink = (job) => job && h("a", { href: jobUrl(job, job) }, `${job.topic} ${positionText(job)}`);

/**
 * Return the `task` and `state` of a job, its further `properties`, and the `parts` to show below them.
 *
 * `job` must have been fetched first. A result is stored together with the acknowledgement, so this order never misses one.
 */
export async function taskOutcome({ application, name }, job, record, signal) {
  const message = parseObject(record?.value);
  const id = textOrNull(message?.id) ?? "";
  if (!textOrNull(message?.task) || [...id].length > MAX_ID_LENGTH) return null;

  const resultId = `${name}:${job.partition}:${job.offset}:${id}`;
  const workflow = parseJobId(application, message.step_of?.job);
  const properties = [
    textOrNull(message.tenant) && ["Tenant", keyText(message.tenant)],
    id && ["Result id", h("code", {}, keyText(resultId))],
    workflow && ["Step of", jobLink(workflow)],
  ];
  const outcome = { task: keyText(message.task), state: job.state, properties, parts: [] };
  if (!hasEnded(job)) {
    const { workers } = await readWorkers(application, signal);
    if (isUnknownTask(message.task, name, workers)) outcome.parts.push(h("div.notice", {}, UNKNOWN_TASK));
  }
  if (message.task === WAKE_TASK) return outcome; // its key holds its event, not a result

  const store = { application, namespace: `${application}.results`, signal };
  try {
    if (job.state === "finished") {
      const result = id ? await readResult(store, id) : null;
      outcome.state = result?.state ?? job.state;
      const explanation = workflow ? NO_STEP_RESULT : NO_RESULT;
      outcome.parts.push(h("h2", {}, "Result"), result ? resultParts(store, result) : h("p.quiet", {}, id ? explanation : NO_ID));
    }
    const progress = id && (await readKey(store.namespace, `progress:${id}`, signal));
    if (progress) outcome.parts.push(h("h2", {}, "Progress"), valueView(progress));
    const run = await readRun(store, stepsPrefix(id || fallbackId(resultId, record)));
    if (run) {
      outcome.isWaiting = !hasEnded(job) && hasOpenWait(run);
      const event = outcome.isWaiting && textOrNull(run.head.event);
      const hasArrived = Boolean(event && (await readKey(store.namespace, `event:${event}`, signal)));
      const isRedriven = run.head.first_job === resultId;
      properties.push(...runProperties(application, run.head, { isWaiting: outcome.isWaiting, hasArrived, isRedriven }));
      outcome.parts.unshift(uncoveredNotice(run.head));
      outcome.parts.push(await stepParts(store, run));
    }
  } catch (error) {
    if (error.status !== 403) throw error;
    outcome.parts.push(h("h2", {}, "Result and progress"), errorNotice(error));
  }
  return outcome;
}

function parseResult(text) {
  const result = parseObject(text);
  return textOrNull(result?.state) ? { ...result, reason: textOrNull(result.reason), task: textOrNull(result.task) } : null;
}

const readResult = async ({ namespace, signal }, id) => parseResult(await readKey(namespace, id, signal));

function resultParts({ application }, result) {
  if (result.state === "replaced") {
    const other = jobLink(parseJobId(application, result.by)) ?? "a later job";
    return h("p", {}, "This job did not run, because ", other, " has the same name.");
  }
  const reason = result.reason && h("pre.value", { tabindex: 0 }, result.reason);
  return [reason, "value" in result && valueView(JSON.stringify(result.value))];
}

/** Return a workflow's `head`, the places of its current `round` and a page of its `ended` steps, or null if it has no head. */
async function readRun({ namespace, signal }, prefix) {
  const { entries, after } = await listKeys(namespace, { prefix }, signal);
  const head = entries[0]?.key === prefix && parseObject(entries[0].text, JSON.parse);
  if (!head) return null;
  const round = new Map(Object.entries(head.round ?? {}).map(([name, place]) => [prefix + name, place]));
  const ended = entries.slice(1).map(({ key, text }) => ({ job: round.get(key), ...parseStep(text), id: key }));
  return { head, round, ended, after };
}

/** The stored value of a wait is a list, which holds the event's value if one arrived. */
function parseStep(text) {
  const result = parseResult(text);
  if (![SLEEP_STEP, EVENT_STEP].includes(result?.task)) return result;
  const { value, ...wait } = result;
  if (value?.length) return { ...wait, value: value[0] };
  return wait.task === EVENT_STEP ? { ...wait, state: "timed out" } : wait;
}

const hasOpenWait = ({ head, round, ended }) => head.until > 0 && !head.has_ended && !ended.some(({ id }) => round.has(id));

function runProperties(application, head, { isWaiting, hasArrived, isRedriven }) {
  if (head.has_ended) return [];
  const event = textOrNull(head.event);
  const successor = isRedriven && jobLink(parseJobId(application, head.job));
  const awaited = event ? ["the event ", h("code", {}, keyText(event))] : ["the end of a sleep"];
  return [
    isWaiting && ["Waits for", hasArrived ? ["a worker that can continue it; ", ...awaited, " has arrived"] : awaited],
    isWaiting && !hasArrived && ["Until", dateTime(head.until * 1000)],
    ["Version", String(head.code_version ?? 1)],
    successor && ["Redriven as", successor],
  ];
}

function uncoveredNotice({ uncovered_failures: tasks }) {
  if (!Array.isArray(tasks) || !tasks.length) return null;
  const names = keyText(tasks.join(", "));
  return h("div.notice", {}, `Steps of ${names} failed, and the workflow succeeded without reading their failures.`);
}

/** List a workflow's steps: first those without a result, then the failures. A wait is listed only once it has ended. */
async function stepParts(store, { head, round, ended, after }) {
  const title = h("h2", {}, "Steps");
  if (head.has_ended) return [title, h("p.quiet", {}, "The results of a workflow's steps are deleted when it succeeds.")];

  ended.sort(failuresFirst);
  const endedIds = new Set(ended.map(({ id }) => id));
  const others = head.until ? [] : [...round].filter(([id]) => !endedIds.has(id));
  const fetched = await Promise.all(others.slice(0, SHOWN_STEPS).map(([id, place]) => fetchStep(store, id, place)));
  const steps = [...fetched, ...ended.slice(0, SHOWN_STEPS)];
  const omitted = others.length + ended.length - steps.length;
  const note = `And ${after ? "at least " : ""}${plural(omitted, "more step")}.`;
  const notes = [(omitted > 0 || after) && note, others.length > 0 && CANCELLING].filter(Boolean);
  return [title, stepTable(store, steps), notes.map((text) => h("p.quiet", {}, text))];
}

function failuresFirst(one, other) {
  const byState = (one.state === "succeeded") - (other.state === "succeeded");
  return byState || (textOrNull(one.job) ?? "").localeCompare(textOrNull(other.job) ?? "", "en", { numeric: true });
}

/** Look up a step in its queue. It has no state if its position is not stored yet, or the token may not read that queue. */
async function fetchStep(store, id, place) {
  const step = { id, job: place };
  const position = parseJobId(store.application, place);
  if (!position) return step;
  const { topic, group, partition, offset } = position;
  try {
    const job = await get(["broker", "queue", topic, group, "jobs", partition, offset], { signal: store.signal });
    const result = job.state === "finished" ? await readResult(store, id) : null;
    return { task: taskName(job), state: job.state, reason: job.reason, ...result, ...step };
  } catch (error) {
    if (error.status !== 403 && error.status !== 404) throw error;
    return step;
  }
}

function stepTable({ application }, steps) {
  const detail = (step) =>
    "value" in step ? h("span.preview", {}, JSON.stringify(step.value).slice(0, PREVIEW)) : firstLine(step.reason);
  const event = (step) => textOrNull(step.event) && [" ", h("code", {}, keyText(step.event))];
  const table = new Table(
    [
      { title: "Task", kind: "wide", of: (step) => [keyText(step.task), event(step)] },
      { title: "State", of: (step) => stateBadge({ state: step.state ?? "unknown" }) },
      { title: "Job", of: (step) => jobLink(parseJobId(application, step.job)) },
      { title: "Result or failure reason", kind: "content", of: detail },
    ],
    { key: (step) => step.id, empty: "No step has been sent." },
  );
  table.update(steps);
  return table.element;
}
