// What the page of a task's job adds from the KV store: how the job ended, its result, its progress and a workflow's steps.

import { get } from "./api.js";
import { h, keyText, plural } from "./dom.js";
import { firstLine, positionText, stateBadge, taskName } from "./jobs.js";
import { jobUrl } from "./location.js";
import { errorNotice, Table } from "./parts.js";
import { isUnknownTask, readWorkers } from "./task_statistics.js";
import { fallbackId, listKeys, parseJobId, parseObject, readKey, stepsPrefix } from "./task_store.js";
import { valueView } from "./values.js";

const MAX_ID_LENGTH = 128;
const SHOWN_STEPS = 50;
const PREVIEW = 200;
const NO_RESULT = "No result is stored. The job was cancelled or redriven, or its result has expired or is not kept.";
const NO_STEP_RESULT = "A step's result is deleted when its workflow succeeds, and a cancelled step has none.";
const CANCELLING = "Cancelling a workflow here does not cancel its steps. The command ayder tasks cancel does.";
const UNKNOWN_TASK = "No live worker of this queue declares this task, so the job waits for one that does.";
const NO_ID = "This job has no id, as with any periodic task, so no result says whether it succeeded or was cancelled.";

const textOrNull = (value) => (typeof value === "string" ? value : null);
const jobLink = (job) => job && h("a", { href: jobUrl(job, job) }, `${job.topic} ${positionText(job)}`);

/**
 * Return the `task` and `state` of a job, its further `properties`, and the `parts` to show below them.
 *
 * `job` must have been fetched first. A result is stored together with the acknowledgement, so this order never misses one.
 */
export async function taskOutcome({ application, name }, job, record, signal) {
  const message = parseObject(record?.value);
  const id = textOrNull(message?.id) ?? "";
  if (!textOrNull(message?.task) || id.length > MAX_ID_LENGTH) return null;

  const resultId = `${name}:${job.partition}:${job.offset}:${id}`;
  const workflow = parseJobId(application, message.step_of?.job);
  const properties = [
    textOrNull(message.tenant) && ["Tenant", keyText(message.tenant)],
    id && ["Result id", h("code", {}, keyText(resultId))],
    workflow && ["Step of", jobLink(workflow)],
  ];
  const outcome = { task: keyText(message.task), state: job.state, properties, parts: [] };
  if (job.state !== "finished" && job.state !== "dead") {
    const { workers } = await readWorkers(application, signal);
    if (isUnknownTask(message.task, name, workers)) outcome.parts.push(h("div.notice", {}, UNKNOWN_TASK));
  }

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
    outcome.parts.push(await stepParts(store, stepsPrefix(id || fallbackId(resultId, record))));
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
  return [result.reason && h("pre.value", {}, result.reason), "value" in result && valueView(JSON.stringify(result.value))];
}

/** List a workflow's steps: first those without a result, then the failures. Return null if the job has no head. */
async function stepParts(store, prefix) {
  const { entries, after } = await listKeys(store.namespace, { prefix }, store.signal);
  const head = entries[0]?.key === prefix && parseObject(entries[0].text);
  if (!head) return null;
  const title = h("h2", {}, "Steps");
  if (head.has_ended) return [title, h("p.quiet", {}, "The results of a workflow's steps are deleted when it succeeds.")];

  const round = new Map(Object.entries(head.round ?? {}).map(([name, place]) => [prefix + name, place]));
  const ended = entries.slice(1).map(({ key, text }) => ({ job: round.get(key), ...parseResult(text), id: key }));
  ended.sort(failuresFirst);
  const endedIds = new Set(ended.map(({ id }) => id));
  const others = [...round].filter(([id]) => !endedIds.has(id));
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
  const table = new Table(
    [
      { title: "Task", kind: "wide", of: (step) => keyText(step.task) },
      { title: "State", of: (step) => stateBadge({ state: step.state ?? "unknown" }) },
      { title: "Job", of: (step) => jobLink(parseJobId(application, step.job)) },
      { title: "Result or failure reason", kind: "content", of: detail },
    ],
    { key: (step) => step.id, empty: "No step has been sent." },
  );
  table.update(steps);
  return table.element;
}
