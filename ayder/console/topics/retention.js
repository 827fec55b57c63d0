// Retention fields, and the form that sets a topic's retention after saying how much it would delete.

import { askToConfirm } from "../shared/actions.js";
import { write } from "../shared/api.js";
import { bytes, count, duration, h, plural } from "../shared/dom.js";
import { EditForm } from "../shared/edit_form.js";
import { fetchEffect, UNCOUNTED } from "../shared/effects.js";
import { fieldRow, NumberField, SwitchField } from "../shared/fields.js";

export const retentionText = ({ ttl_ms: age, max_bytes: size, keep_unfinished: keeps }) =>
  [age ? duration(age) + (keeps ? " once finished" : "") : "", size ? bytes(size) : ""].filter(Boolean).join(", ") || "forever";

const VARIES = "varies by partition";

export function topicRetentionText({ partitions }) {
  const texts = new Set(partitions.map(({ retention }) => retentionText(retention)));
  return texts.size > 1 ? VARIES : [...texts][0];
}

/** A limit, which is shown as empty if there is none or if the partitions differ. */
class LimitField extends NumberField {
  format(value) {
    return super.format(value || null);
  }

  set(value) {
    this.control.placeholder = value === VARIES ? VARIES : "no limit";
    super.set(value);
  }

  describe(value) {
    return this.format(value) || value || "no limit";
  }
}

export const retentionFields = (options) => ({
  ttl_ms: new LimitField("Retention (hours)", { unit: 3_600_000, ...options }),
  max_bytes: new LimitField("Retention (MiB per partition)", { unit: 1 << 20, ...options }),
});

function valuesOf({ partitions }) {
  const common = (name) => {
    const values = new Set(partitions.map(({ retention }) => retention[name]));
    return values.size > 1 ? VARIES : [...values][0];
  };
  return { ttl_ms: common("ttl_ms"), max_bytes: common("max_bytes"), keep_unfinished: Boolean(common("keep_unfinished")) };
}

/** A limit that the user has emptied is removed. */
const settingsOf = (changes) => Object.fromEntries(Object.entries(changes).map(([name, value]) => [name, value ?? 0]));

export function retentionForm(topic) {
  const fields = { ...retentionFields(), keep_unfinished: new SwitchField("Keep unfinished jobs") };
  const scope = h("p.quiet", {}, "A limit that you edit applies to every partition. 0 removes it.");
  const editor = new EditForm([h("h2", {}, "Retention"), scope, fieldRow(Object.values(fields))], "Set retention", {
    fields,
    read: async () => valuesOf(await topic.read()),
    confirm: (changes) => confirmLoss(topic, settingsOf(changes)),
    save: async (changes) => {
      await write("POST", ["broker", "retention"], { body: { topic: topic.name, ...settingsOf(changes) } });
      return "Retention updated.";
    },
  });
  topic.follow((info) => editor.refresh(valuesOf(info)));
  return editor.element;
}

/** Ask before settings that can delete records sooner. */
async function confirmLoss({ name, info }, settings) {
  const partitions = info.partitions.map((item) => ({ ...item, retention: { ...item.retention, ...settings } }));
  if (!partitions.some(({ retention }, at) => isStricter(retention, info.partitions[at].retention))) return true;
  const consequence = describeLoss(await fetchEffect(["broker", "retention"], { topic: name, ...settings }));
  const limits = topicRetentionText({ partitions });
  const question = limits === VARIES ? `Shorten the retention of ${name}?` : `Limit ${name} to ${limits}?`;
  return askToConfirm(question, consequence, "Set retention");
}

function isStricter(after, before) {
  const isLower = (name) => (after[name] || Infinity) < (before[name] || Infinity);
  return isLower("ttl_ms") || isLower("max_bytes") || (after.ttl_ms > 0 && before.keep_unfinished && !after.keep_unfinished);
}

function describeLoss(effect) {
  if (!effect) return `The records that exceed these limits will be deleted at once, and permanently. ${UNCOUNTED}`;
  if (!effect.deleted) return "No record exceeds these limits now. Records will be deleted permanently as soon as they do.";
  const deleted = `${effect.is_upper_bound ? "Up to " : ""}${count(effect.deleted)} of ${plural(effect.retained, "record")}`;
  return `${deleted} will be deleted at once, and permanently.`;
}
