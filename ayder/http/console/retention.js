// Retention fields, and the form that sets a topic's retention after saying how much it would delete.

import { call, fetchHistory, get } from "./api.js";
import { bytes, count, duration, h, plural, sum } from "./dom.js";
import { askToConfirm, field, form, notify } from "./parts.js";
import { offsetAtTime } from "./reading.js";

export const retentionText = ({ ttl_ms: age, max_bytes: size, keep_unfinished: keeps }) =>
  [age ? duration(age) + (keeps ? " once finished" : "") : "", size ? bytes(size) : ""].filter(Boolean).join(", ") || "forever";

/** Create the retention fields: age in hours and size in MiB. 0 means no limit, and an empty field gives undefined. */
export function retentionFields(empty, { ttl_ms: age = 0, max_bytes: size = 0 } = {}) {
  const limit = (label, unit, value) => {
    const input = h("input", { type: "number", min: 0, step: "any", value: value ? value / unit : "", placeholder: empty });
    return { field: field(label, input), value: () => (input.value ? Math.round(Number(input.value) * unit) : undefined) };
  };
  return [limit("Retention (hours)", 3_600_000, age), limit("Retention (MiB per partition)", 1 << 20, size)];
}

export function retentionForm(topic, current, signal) {
  const [age, size] = retentionFields("no limit", current);
  const keep = h("input", { type: "checkbox", checked: Boolean(current?.keep_unfinished) });
  const fields = h("div.fields", {}, age.field, size.field, field("Keep unfinished jobs", keep));
  return form([h("h2", {}, "Retention"), fields], "Set retention", async () => {
    const limits = { ttl_ms: age.value() ?? 0, max_bytes: size.value() ?? 0 };
    const { partitions } = await get(["broker", "topics", topic], { signal });
    const wasKept = Boolean(partitions[0].retention.keep_unfinished);
    if (partitions.some(({ retention }) => isStricter(limits, retention)) || (wasKept && !keep.checked && limits.ttl_ms)) {
      const spared = keep.checked ? " The age limit spares any of them that a queue has not finished." : "";
      const consequence = (await describeLoss(topic, partitions, limits, signal)) + spared;
      if (!(await askToConfirm(`Limit ${topic} to ${retentionText(limits)}?`, consequence, "Set retention"))) return;
    }
    const changed = keep.checked === wasKept ? {} : { keep_unfinished: keep.checked };
    await call("POST", ["broker", "retention"], { body: { topic, ...limits, ...changed } });
    notify("Retention updated.");
  });
}

const isStricter = (limits, before) =>
  Object.keys(limits).some((name) => (limits[name] || Infinity) < (before[name] || Infinity));
const recordCount = (partition) => partition.high_watermark - partition.log_start_offset;

/** Say how much the limits would delete now. Within a partition, the estimate assumes that all records have the same size. */
async function describeLoss(topic, partitions, { ttl_ms: age, max_bytes: size }, signal) {
  const filled = partitions.filter(recordCount);
  const total = sum(filled, recordCount);
  const now = age ? (await fetchHistory(signal)).now_ms : 0; // the browser's clock may differ from the node's
  const lostShare = async (partition) => {
    const start = age ? await offsetAtTime(topic, partition, Math.max(0, now - age), signal) : partition.log_start_offset;
    const byAge = (start - partition.log_start_offset) / recordCount(partition);
    const bySize = size && partition.bytes > size ? 1 - size / partition.bytes : 0;
    return Math.min(1, Math.max(byAge, bySize));
  };
  let shares;
  try {
    shares = await Promise.all(filled.map(lostShare));
  } catch (error) {
    if (error.status !== 403) throw error;
    return `Up to ${plural(total, "record")} will be deleted permanently. This token cannot read them to check their age.`;
  }
  const records = sum(filled, (partition, at) => Math.ceil(shares[at] * recordCount(partition) - 1e-6));
  if (!records) return "No record exceeds these limits now. Records will be deleted permanently as soon as they do.";
  const lostBytes = sum(filled, (partition, at) => shares[at] * partition.bytes);
  return `About ${count(records)} of ${plural(total, "record")} (${bytes(lostBytes)}) will be deleted at once, and permanently.`;
}
