// The forms that change a queue's settings, limits and filter.

import { askToConfirm, sheet } from "../shared/actions.js";
import { get, write } from "../shared/api.js";
import { plural } from "../shared/dom.js";
import { EditForm } from "../shared/edit_form.js";
import { ChoiceField, fieldRow, NumberField, SecondsListField, TextField, withoutNulls } from "../shared/fields.js";
import { writeOrForce } from "../shared/forcing.js";
import { warn } from "../shared/notifications.js";

const ORDERS = [
  ["none", "none: any record to any worker"],
  ["key", "by key: one record at a time per key"],
  ["partition", "by partition: one worker per partition"],
];
const HINTS = { max_attempts: "Requires a dead-letter topic", backoff_ms: "One per attempt, separated by commas" };
const TASK_HINTS = {
  max_attempts: "Each task decides with its max_attempts, which this setting can only lower",
  backoff_ms: "Each task decides with its backoff, which this setting does not change",
};

/** Return whether a queue has no workers, and only tracks the dead letters of its group's consumers. */
export const isForConsumers = (info) => Boolean(info.dead_letter) && !info.max_attempts;

/** Return the forms' `elements`, and `refresh`, which takes the queue's description. */
export function queueSettings(queue) {
  const forms = [settingsForm(queue), limitsForm(queue), filterForm(queue)];
  const refresh = (info) => {
    for (const { editor, valuesOf } of forms) editor.refresh(valuesOf(info));
    for (const { element } of forms.slice(1)) element.hidden = isForConsumers(info); // the node refuses these
  };
  return { elements: forms.map(({ element }) => element), refresh };
}

/** `valuesOf` picks the form's values from the queue's description. `save` returns false if the user has declined. */
function queueForm({ path, signal }, title, { fields, valuesOf, confirm, save }) {
  const editor = new EditForm(fieldRow(Object.values(fields)), `Save ${title.toLowerCase()}`, {
    fields,
    read: async () => valuesOf(await get(path, { query: { limit: 1 }, signal })),
    confirm,
    save: async (changes, current) => {
      const isDeclined = (await save(changes, current)) === false;
      return isDeclined ? null : `${title} saved.`;
    },
  });
  return { editor, valuesOf, element: sheet(title, editor.element) };
}

function settingsForm(queue) {
  const { topic, group, path, hasTasks } = queue;
  const hints = hasTasks ? TASK_HINTS : HINTS;
  const fields = {
    order: new ChoiceField("Ordering", ORDERS),
    dead_letter: new TextField("Dead-letter topic", { placeholder: "none" }),
    max_attempts: new NumberField("Maximum attempts", { min: 1, max: 10_000, placeholder: "default", hint: hints.max_attempts }),
    backoff_ms: new SecondsListField("Retry delays (seconds)", { placeholder: "none", hint: hints.backoff_ms }),
  };
  const save = async (changes, current) => {
    const { dead_letter: letters } = { ...current, ...changes };
    const agrees = (refusal) => confirmHiding(refusal.dead_letters, current.dead_letter);
    if (changes.max_attempts && !letters) throw fields.max_attempts.refuse("this needs a dead-letter topic");
    if (isForConsumers(current) && !changes.max_attempts) {
      const unused = ["order", "backoff_ms"].find((name) => name in changes);
      if (unused) throw fields[unused].refuse("the group's consumers decide this themselves");
      if (!letters) throw fields.dead_letter.refuse("to stop using one, delete this queue, which keeps the group's offsets");
      return writeOrForce("PUT", ["broker", "groups", group, "topics", topic], { dead_letter: letters }, agrees);
    }
    const body = changes.dead_letter === null ? { ...changes, max_attempts: null } : changes;
    if (!(await writeOrForce("PATCH", path, body, agrees))) return false;
    if (hasTasks && Object.keys(changes).some((name) => name in TASK_HINTS)) {
      warn("each task decides its own attempts and retry delays");
    }
    return true;
  };
  return queueForm(queue, "Settings", { fields, valuesOf: (info) => info, save });
}

/** `pending` is the node's count of the dead letters, or null if it has not counted them yet. */
function confirmHiding(pending, topic) {
  const letters = pending === null ? "any dead letters" : plural(pending, "dead letter");
  const consequence =
    `The records stay in ${topic}, but this queue will no longer list or redrive them, and their jobs will read as finished. ` +
    "To avoid that, redrive or discard them first.";
  return askToConfirm(`Give up ${letters}?`, consequence, "Change anyway");
}

const defaultBurst = ({ rate, period_ms: period }) => Math.max(1, Math.floor((rate * 100) / period));

function limitsForm(queue) {
  const limit = (label, placeholder, hint) => new NumberField(label, { min: 1, placeholder, hint });
  const fields = {
    concurrency: limit("Concurrency", "no limit", "Jobs leased at once, to all workers"),
    rate: limit("Rate", "no limit", "Deliveries in each period"),
    period_ms: new NumberField("Period (seconds)", { unit: 1000, min: 0.001, placeholder: "1" }),
    burst: limit("Burst", "0.1 s of the rate", "Deliveries at once after an idle time"),
  };
  const save = (changes, current) => {
    // A burst that has its default follows a change of the rate.
    const kept = current.burst === defaultBurst(current) ? { ...current, burst: null } : current;
    const limits = { ...kept, ...changes };
    if (!limits.rate) {
      const unused = ["period_ms", "burst"].find((name) => changes[name]);
      if (unused) throw fields[unused].refuse("this needs a rate");
      Object.assign(limits, { period_ms: null, burst: null });
    }
    return write("PUT", [...queue.path, "limits"], { body: withoutNulls(limits) });
  };
  return queueForm(queue, "Limits", { fields, valuesOf: (info) => info.limits ?? {}, save });
}

function filterForm(queue) {
  const fields = {
    key_prefix: new TextField("Key prefix", { placeholder: "any", hint: "Records that do not match are skipped for good" }),
    header: new TextField("Header", { placeholder: "any", hint: "Such as type:order.*,refund.made" }),
  };
  fields.header.isConverted = true; // the node removes spaces
  const save = (changes, current) =>
    write("PUT", [...queue.path, "filter"], { query: { force: 1 }, body: withoutNulls({ ...current, ...changes }) });
  const confirm = (changes) => {
    if (Object.values(changes).every((condition) => condition === null)) return true;
    const consequence = "This queue will skip the records that do not match, including those that it has not read yet.";
    return askToConfirm(`Filter ${queue.title}?`, consequence, "Save filter");
  };
  return queueForm(queue, "Filter", { fields, valuesOf: (info) => info.filter ?? {}, confirm, save });
}
