// The form that creates a schedule, or edits the one whose name is entered.

import { askToConfirm, sheet } from "../shared/actions.js";
import { get, nullIfMissing, write } from "../shared/api.js";
import { h } from "../shared/dom.js";
import { EditForm } from "../shared/edit_form.js";
import {
  dropdown, Field, field, fieldRow, NumberField, TextAreaField, TextField, wholeUnits, withoutNulls,
} from "../shared/fields.js";
import { decodedValue, decodeMessages, valueField } from "../topics/schema_values.js";
import { ruleText, timeText } from "./timing.js";

const UNITS = [
  [1000, "seconds"],
  [60_000, "minutes"],
  [3_600_000, "hours"],
  [86_400_000, "days"],
];
const KINDS = [
  ["interval", "at an interval"],
  ["cron", "by a cron expression"],
];
const LOCAL_ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone;

/** The fields of a schedule's request that each field of the form replaces. */
const REPLACED = {
  topic: ["topic"],
  key: ["key", "key_b64"],
  priority: ["priority", "partition"],
  timing: ["every_ms", "cron", "time_zone"],
  value: ["value", "value_b64"],
};
const DEFINITION = [...Object.values(REPLACED).flat(), "headers", "catch_up_ms"];

/** Create the sheet "New schedule", whose form is empty again after each save. */
export function scheduleSheet(signal) {
  const element = sheet("New schedule");
  const renew = () => {
    element.open = false;
    element.replaceChildren(element.firstChild, scheduleForm(renew, signal));
  };
  renew();
  return element;
}

function scheduleForm(onSaved, signal) {
  const name = new TextField("Name", { required: true, hint: "An existing name loads that schedule" });
  const fields = {
    topic: new TextField("Topic", { required: true }),
    key: new TextField("Key", { placeholder: "none" }),
    priority: new NumberField("Priority", { max: 15, placeholder: "none" }),
    timing: new TimingField(),
    value: new TextAreaField("Value", { rows: 3, hint: "If the topic has a schema, enter JSON." }),
  };
  fields.value.isConverted = true;
  let loadedName = null;
  const read = async () => {
    const wanted = name.value;
    const values = await readSchedule(wanted, signal);
    if (values && wanted === name.value && wanted !== loadedName) editor.rebase(values);
    loadedName = values && wanted;
    return values;
  };
  const confirm = (changes, { stored }) => {
    const labels = Object.keys(changes).map((item) => fields[item].label.toLowerCase());
    const existing = `A schedule with this name produces to ${stored.topic} (${ruleText(stored)}).`;
    return askToConfirm(`Replace ${name.value}?`, `${existing} This changes only its ${labels.join(" and ")}.`, "Replace");
  };
  const save = async (changes, current) => {
    // The stored value could mean something else in another topic's encoding.
    const moved = "topic" in changes && current?.hasText && { value: current.value };
    const body = await definitionWith({ ...moved, ...changes }, current?.stored ?? {});
    const done = await write("PUT", ["schedules", name.value], { body });
    onSaved();
    return `${done.schedule} was saved. It ${done.paused ? "is paused" : `next fires at ${timeText(done.next_at_ms)}`}.`;
  };
  const parts = [fieldRow(name, fields.topic, fields.key, fields.priority), fields.timing.element, fields.value.element];
  const editor = new EditForm(parts, "Create schedule", { fields, read, confirm, save });
  // Saving reads the schedule again, and reports any error.
  name.control.addEventListener("change", () => name.value && read().catch(() => {}));
  return editor.element;
}

/** Return the form's values of a schedule, with its description as `stored`, or null if there is none. */
async function readSchedule(name, signal) {
  const stored = await get(["schedules", name], { signal }).catch(nullIfMissing);
  if (!stored) return null;
  const info = await get(["broker", "topics", stored.topic], { signal }).catch(nullIfMissing);
  if (info) await decodeMessages(info, [stored], signal);
  const { topic, key, priority, cron, time_zone: zone, every_ms: every } = stored;
  const timing = cron ? { cron, time_zone: zone } : { every_ms: every };
  const text = decodedValue(stored)?.json ?? stored.value;
  return { stored, topic, key: key || null, priority, timing, value: text ?? "", hasText: text !== undefined };
}

/** Return the body that makes these changes to a stored schedule, and keeps the rest of it. */
async function definitionWith(changes, stored) {
  const replaced = Object.keys(changes).flatMap((name) => REPLACED[name]);
  const kept = DEFINITION.filter((name) => name in stored && !replaced.includes(name)).map((name) => [name, stored[name]]);
  const { timing, value, ...others } = changes;
  const body = withoutNulls({ ...Object.fromEntries(kept), ...others, ...timing });
  if (!body.cron) delete body.time_zone;
  if ("priority" in body) delete body.partition;
  if (value === undefined) return body;
  const info = await get(["broker", "topics", body.topic]).catch(nullIfMissing);
  return { ...body, ...(await valueField(info, value, body.headers)) };
}

/** An interval or a cron expression. Its text has the values of all its controls, because none has a meaning alone. */
class TimingField extends Field {
  constructor() {
    const kind = dropdown(KINDS, "interval");
    const every = h("input", { type: "number", min: 0, step: "any", value: 1, required: true });
    const unit = dropdown(UNITS, 60_000);
    const cron = h("input", { required: true, placeholder: "0 9 * * mon-fri", autocomplete: "off", spellcheck: "false" });
    const zone = h("input", { required: true, value: LOCAL_ZONE, spellcheck: "false" });
    const element = fieldRow(
      field("Repeat", kind),
      field("Every", every),
      field("Unit", unit),
      field("Cron expression", cron),
      field("Time zone", zone),
    );
    super("Timing", [kind, every, unit, cron, zone], element);
    kind.addEventListener("change", () => this.#showControls());
    this.#showControls();
  }

  #showControls() {
    const [kind, every, unit, ...ofCron] = this.control;
    for (const control of [every, unit, ...ofCron]) {
      control.disabled = ofCron.includes(control) !== (kind.value === "cron");
      control.parentElement.hidden = control.disabled;
    }
  }

  get text() {
    return JSON.stringify(this.control.map(({ value }) => value));
  }

  set text(text) {
    JSON.parse(text).forEach((value, at) => {
      this.control[at].value = value;
    });
    this.#showControls();
  }

  format({ every_ms: every, cron, time_zone: zone }) {
    if (cron) return JSON.stringify(["cron", "1", "60000", cron, zone]);
    const [unit] = UNITS.findLast(([size]) => every % size === 0) ?? UNITS[0];
    return JSON.stringify(["interval", String(every / unit), String(unit), "", LOCAL_ZONE]);
  }

  parse(text) {
    const [kind, every, unit, cron, zone] = JSON.parse(text);
    return kind === "cron" ? { cron, time_zone: zone } : { every_ms: wholeUnits(every, Number(unit), this) };
  }

  describe(timing) {
    return ruleText(timing);
  }
}
