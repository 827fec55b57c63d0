// Dead-letter tab of the queue view: the dead letters that can be redriven, and the form that redrives many at once.

import { form } from "../shared/actions.js";
import { get, nullIfForbidden, write } from "../shared/api.js";
import { h, plural, show, sum } from "../shared/dom.js";
import { fieldRow, NumberField, SwitchField, TextField } from "../shared/fields.js";
import { fragment, topicLink } from "../shared/location.js";
import { resultNotice } from "../shared/notifications.js";
import { curlDetails, errorNotice } from "../shared/parts.js";
import { confirmRedrive, deadJobs, taskField } from "./jobs.js";

const MAX_RECORDS = 10_000;

/** Return the tab's `element` and its `load` function. `letters` is the queue's dead-letter topic, or null. */
export function deadLetters(queue, letters) {
  if (!letters) {
    const why = "This queue has no dead-letter topic, so records are redelivered until acknowledged. Add one in Settings.";
    return { element: h("p.quiet", {}, why), load: () => {} };
  }
  const list = deadJobs(queue);
  const use = "Redrive the selected ones, or else all that match:";
  const about = h("p.quiet", {}, "Dead letters are stored in ", topicLink(letters), ". ", use);
  const element = h("div", {}, list.element, about, h("div.box", {}, redriveForm(queue, list)));
  return { element, load: () => list.load() };
}

/** Return the jobs that the form's redrive takes. A job whose preview does not name its task may be one of them. */
async function oldestDeadJobs(path, task, reason, maximum, signal) {
  const matches = (job) => (!task || (taskField(job) ?? task) === task) && (job.reason ?? "").startsWith(reason);
  const jobs = [];
  let page = {};
  do {
    page = await get([...path, "jobs"], { query: { state: "dead", limit: 1000, cursor: page.next_cursor }, signal });
    jobs.push(...page.jobs.filter(matches));
  } while (page.next_cursor !== null);
  return jobs.sort((one, other) => one.timestamp_ms - other.timestamp_ms).slice(0, maximum);
}

function redriveForm(queue, list) {
  const task = new TextField("Task", { placeholder: "any", value: fragment().query.get("task") });
  const reason = new TextField("Reason prefix", { placeholder: "any" });
  const limit = new NumberField("Maximum records", { min: 1, max: MAX_RECORDS, value: 1000, required: true });
  const force = new SwitchField("Include records whose key has since been deleted");
  const parts = [fieldRow((queue.hasTasks || task.value) && task, reason, limit), !queue.hasTasks && force.element];
  return form(parts, "Redrive", async (outcome) => {
    const jobs = list.selected("redrive");
    if (jobs.length) {
      const selection = { jobs, maximum: MAX_RECORDS, force: force.value };
      if (await confirmRedrive(queue.path, jobs)) await redrive(queue, selection, outcome);
      return;
    }
    const choice = { task: task.value, reason: reason.value, maximum: limit.value, force: force.value };
    const { chosen, most } = await findMatches(queue, choice);
    if (!most) show(outcome, h("p.quiet", {}, "No dead letter matches, so nothing was redriven."));
    else if (await confirmMatches(queue, choice, chosen, most)) await redrive(queue, { ...choice, maximum: most }, outcome);
  });
}

/** Return the `most` dead letters that a redrive takes, and the `chosen` jobs if they had to be listed. */
async function findMatches({ path, signal, hasTasks }, { task, reason, maximum }) {
  const isListed = hasTasks || task || reason;
  const chosen = isListed && (await oldestDeadJobs(path, task, reason ?? "", maximum, signal).catch(nullIfForbidden));
  if (chosen) return { chosen, most: chosen.length };
  const { dead_letters: pending } = await get(path, { query: { limit: 1 }, signal });
  return { chosen: [], most: Math.min(maximum, pending ?? maximum) };
}

function confirmMatches({ topic, path }, { task, reason, force }, chosen, most) {
  const consequence = [
    task || reason ? "Those that match the form" : "None is selected, so all of them, oldest first,",
    `go back to ${topic}, and run again with new attempts.`,
    force && "That brings back keys that have since been deleted.",
  ];
  const question = `Redrive up to ${plural(most, "dead letter")}?`;
  return confirmRedrive(path, chosen, { question, consequence: consequence.filter(Boolean).join(" ") });
}

async function redrive({ path, signal }, { task, reason, maximum, force, jobs = [] }, outcome) {
  const conditions = [
    task && { field: "value.task", op: "eq", value: task },
    reason && { field: "reason", op: "prefix", value: reason },
  ].filter(Boolean);
  const selection = {
    ...(jobs.length > 0 && { jobs: jobs.map(({ partition, offset }) => ({ partition, offset })) }),
    ...(conditions.length > 0 && { filter: { all: conditions } }),
    ...(force && { force }),
  };
  const requestFor = (fields) => ["POST", [...path, "redrive"], { body: JSON.stringify({ ...selection, ...fields }) }];
  const responses = [];
  const total = (name) => sum(responses, (response) => response[name] ?? 0);
  let failure = null;
  try {
    do {
      responses.push(await write(...requestFor({ limit: maximum - total("redriven"), cursor: responses.at(-1)?.next_cursor })));
    } while (responses.at(-1).next_cursor && total("redriven") < maximum && !signal.aborted);
  } catch (error) {
    if (!total("redriven")) throw error;
    failure = errorNotice(error, "The request for the remaining records failed");
  }
  const problems = [
    total("failed") > 0 && ` ${plural(total("failed"), "record")} could not be moved.`,
    total("schema_mismatches") > 0 && ` The topic's schema rejects ${plural(total("schema_mismatches"), "record")}.`,
    total("skipped") > 0 && ` ${plural(total("skipped"), "record")} skipped.`,
    responses.at(-1).more && " More may remain; redrive again to continue.",
  ].filter(Boolean);
  const curl = curlDetails(...requestFor({ limit: maximum }));
  const content = [`${plural(total("redriven"), "record")} sent back to the queue.`, problems, curl];
  show(outcome, resultNotice(content, { isPartial: problems.length > 0 || failure !== null }), failure);
}
