// Dead-letter tab of the queue view: the dead letters that can be redriven, and the form that redrives many at once.

import { call, get } from "./api.js";
import { h, plural } from "./dom.js";
import { confirmRedrive, deadJobs, taskField } from "./jobs.js";
import { fragment, topicLink } from "./location.js";
import { curlDetails, field, form } from "./parts.js";

/** Return the tab's `element` and its `load` function. `letters` is the queue's dead-letter topic, or null. */
export function deadLetters(queue, letters) {
  if (!letters) {
    const why = "This queue has no dead-letter topic, so records are redelivered until acknowledged. Add one in Settings.";
    return { element: h("p.quiet", {}, why), load: () => {} };
  }
  const list = deadJobs(queue);
  const about = h("p.quiet", {}, "Dead letters are stored in ", topicLink(letters), ". To redrive many at once:");
  return { element: h("div", {}, list.element, about, h("div.box", {}, redriveForm(queue))), load: () => list.load() };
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

function redriveForm({ path, reload, signal, hasTasks }) {
  const task = h("input", { placeholder: "any", autocomplete: "off", value: fragment().query.get("task") });
  const reason = h("input", { placeholder: "any", autocomplete: "off" });
  const limit = h("input", { type: "number", min: 1, max: 10_000, value: 1000, required: true });
  const force = h("input", { type: "checkbox" });
  const taskInput = hasTasks || task.value ? field("Task", task) : null;
  const forceInput = hasTasks ? null : h("label.switch", {}, force, "Include records whose key has since been deleted");
  return form(
    [h("div.fields", {}, taskInput, field("Reason prefix", reason), field("Maximum records", limit)), forceInput],
    "Redrive",
    async (_form, outcome) => {
      const conditions = [
        task.value && { field: "value.task", op: "eq", value: task.value },
        reason.value && { field: "reason", op: "prefix", value: reason.value },
      ].filter(Boolean);
      const filter = conditions.length ? { filter: { all: conditions } } : {};
      const selection = force.checked ? { ...filter, force: true } : filter;
      const requestFor = (fields) => ["POST", [...path, "redrive"], { body: JSON.stringify({ ...selection, ...fields }) }];
      const maximum = Number(limit.value);
      if (hasTasks) {
        const chosen = await oldestDeadJobs(path, task.value, reason.value, maximum, signal);
        if (!(await confirmRedrive(path, chosen))) return;
      }
      let [redriven, failed, mismatches, skipped, done, warning] = [0, 0, 0, 0, {}, null];
      do {
        done = await call(...requestFor({ limit: maximum - redriven, cursor: done.next_cursor }));
        redriven += done.redriven;
        failed += done.failed ?? 0;
        mismatches += done.schema_mismatches ?? 0;
        skipped += done.skipped ?? 0;
        warning ??= done.warning;
      } while (done.next_cursor && redriven < maximum && !signal.aborted);
      const text = [
        `${plural(redriven, "record")} sent back to the queue.`,
        failed ? ` ${plural(failed, "record")} could not be moved.` : "",
        mismatches ? ` The topic's schema rejects ${plural(mismatches, "record")}.` : "",
        skipped ? ` ${plural(skipped, "record")} skipped.` : "",
        warning ? ` Warning: ${warning}.` : "",
        done.more ? " More may remain; redrive again to continue." : "",
      ];
      outcome.replaceChildren(h("div.notice.done", {}, text.join(""), curlDetails(...requestFor({ limit: maximum }))));
      await reload();
    },
  );
}
