// Dead-letter section of the queue view: recent dead letters with their reasons, and the redrive form.

import { call, get } from "./api.js";
import { count, dateTime, h, plural } from "./dom.js";
import { curlDetails, field, form, Table } from "./parts.js";
import { MergedRecords } from "./reading.js";

const SHOWN = 10;
const MAX_SCANNED = 200;

/**
 * Return the section's elements (`parts`) and a `follow` function that refreshes them when the dead-letter count changes. `path`
 * is the queue's API path, and `load` reloads the queue's statistics.
 */
export function deadLetters(path, { dead_letter: letters }, load, signal) {
  const title = h("h2", {}, "Dead letters");
  if (!letters) {
    const why = "This queue has no dead-letter topic, so records are redelivered until acknowledged. Add one in Settings.";
    return { parts: [title, h("p.quiet", {}, why)], follow: () => {} };
  }
  const table = new Table(
    [
      { title: "Record", kind: "wide", of: (item) => h("a", { href: recordUrl(letters, item) }, item.key || valueOf(item)) },
      { title: "Reason", kind: "content", of: ({ headers }) => headers["ayder-dead-reason"] || "–" },
      { title: "Attempts", kind: "number", of: ({ headers }) => headers["ayder-dead-attempts"] },
      { title: "Time", of: (item) => dateTime(item.timestamp_ms).slice(0, 19) },
    ],
    { key: (item) => `${item.partition} ${item.offset}`, empty: "No recent dead letters." },
  );
  const reason = h("input", { placeholder: "any", autocomplete: "off" });
  const limit = h("input", { type: "number", min: 1, max: 10_000, value: 1000, required: true });
  const redrive = form(
    [h("div.fields", {}, field("Reason prefix", reason), field("Maximum records", limit))],
    "Redrive",
    async (_form, outcome) => {
      const filter = reason.value ? { filter: { field: "reason", op: "prefix", value: reason.value } } : {};
      const requestFor = (fields) => ["POST", [...path, "redrive"], { body: JSON.stringify({ ...filter, ...fields }) }];
      const maximum = Number(limit.value);
      let [redriven, failed, done] = [0, 0, {}];
      do {
        done = await call(...requestFor({ limit: maximum - redriven, cursor: done.next_cursor }));
        redriven += done.redriven;
        failed += done.failed ?? 0;
      } while (done.next_cursor && redriven < maximum && !signal.aborted);
      const text = [
        `${plural(redriven, "record")} sent back to the queue.`,
        failed ? ` ${plural(failed, "record")} could not be moved.` : "",
        done.more ? " More may remain; redrive again to continue." : "",
      ];
      outcome.replaceChildren(h("div.notice.done", {}, text.join(""), curlDetails(...requestFor({ limit: maximum }))));
      await load();
    },
  );
  const all = h("a", { href: `#/topics/${encodeURIComponent(letters)}` }, letters);
  let seen = null;
  const follow = async (total) => {
    if (seen !== total) table.update(total ? await recentDeadLetters(path, letters, signal) : []);
    seen = total;
  };
  const kept = h("p", {}, "Dead letters are stored in ", all, ". Redrive sends them back to this queue.");
  return { parts: [title, table.element, kept, h("div.box", {}, redrive)], follow };
}

const recordUrl = (topic, { partition, offset }) =>
  `#/topics/${encodeURIComponent(topic)}?partition=${partition}&from=offset&offset=${offset}`;
const valueOf = ({ value, value_b64: encoded }) => value?.slice(0, 60) || `${count(encoded?.length ?? 0)} characters of base64`;

/** Return this queue's newest dead letters. Other queues may share the dead-letter topic. */
async function recentDeadLetters([, , topic, group], letters, signal) {
  const { partitions } = await get(["broker", "topics", letters], { signal });
  const reader = new MergedRecords(letters, partitions, { from: "latest" });
  const found = [];
  for (let scanned = 0; found.length < SHOWN && scanned < MAX_SCANNED; scanned += 1) {
    const record = await reader.next(signal);
    if (record === null) break;
    const { "ayder-dead-topic": from, "ayder-dead-group": by } = record.headers ?? {};
    if (from === topic && by === group) found.push(record);
  }
  return found;
}
