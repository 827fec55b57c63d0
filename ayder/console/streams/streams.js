// Continuous query views: state, progress, pause and resume.

import { action, askToConfirm, form, sheet } from "../shared/actions.js";
import { get, nullIfMissing, write } from "../shared/api.js";
import { count, dateTime, duration, h, plural, show, sum } from "../shared/dom.js";
import { fieldRow, TextField } from "../shared/fields.js";
import { notify } from "../shared/notifications.js";
import { properties, Table } from "../shared/parts.js";
import { poll } from "../shared/polling.js";
import { valueView } from "../shared/values.js";

export const streamsView = (route) => (route.path.length ? streamView(route) : listView(route));

/** Labels for the counters of records that a query dropped. */
const DROPPED = {
  undecodable: "Undecodable",
  late: "Too late",
  partly_late: "Too late for some windows",
  without_time: "Missing time",
  without_key: "Missing key",
};

function badge({ state, waits_for: obstacle }) {
  if (state === "running" && obstacle) return h("span.badge.warn", {}, "waiting");
  return h("span.badge", { class: { running: "good", failed: "bad" }[state] }, state);
}

function listView({ page, signal }) {
  const table = new Table(
    [
      { title: "Query", kind: "wide", of: ({ stream }) => h("a", { href: `#/streams/${encodeURIComponent(stream)}` }, stream) },
      { title: "State", of: badge },
      { title: "Problem", kind: "wide", of: ({ problem, waits_for: obstacle }) => problem ?? obstacle ?? "" },
      { title: "Lag", kind: "number", of: ({ lag }) => count(lag), by: ({ lag }) => lag },
    ],
    { key: (input) => input.stream, empty: "No continuous queries yet. Choose New query to create one." },
  );
  page.append(
    h("div.title", {}, h("h1", {}, "Continuous queries"), h("a.button", { href: "#/query" }, "New query")),
    table.element,
    newTable(),
  );
  poll(2000, signal, async () => table.update((await get(["streams"], { signal })).streams));
}

/** Create the form that starts a table of each key's latest record. The query is named after its namespace. */
function newTable() {
  const topic = new TextField("Topic", { required: true });
  const namespace = new TextField("KV namespace", { hint: "By default, the topic's name" });
  const hint = h("p.quiet", {}, "The table holds the latest value of each record key. A tombstone deletes its key.");
  const create = form([hint, fieldRow(topic, namespace)], "Create", () => {
    const name = namespace.value ?? topic.value;
    return startQuery(name, { source: { topic: topic.value }, into: { kv: name, by_record_key: true } });
  });
  return sheet("New table", create);
}

/** Create a continuous query, and open its page. */
export async function startQuery(name, body) {
  const { created } = await write("PUT", ["streams", name], { body });
  notify(created ? `${name} was started.` : `${name} already exists.`);
  location.hash = `#/streams/${encodeURIComponent(name)}`;
}

/** Return the number of records that were deleted before a query read them. */
async function countLost({ inputs }, signal) {
  const lostIn = async ([topic, read]) => {
    const info = await get(["broker", "topics", topic], { signal }).catch(nullIfMissing);
    const start = ({ partition }) => info?.partitions[partition]?.log_start_offset ?? 0;
    return sum(read, (input) => Math.max(0, start(input) - input.next_offset));
  };
  return sum(await Promise.all([...Map.groupBy(inputs, ({ topic }) => topic)].map(lostIn)), Number);
}

function streamView({ page, path: [name], signal }) {
  const [head, definition, buttons, outcome] = [h("div"), h("div"), h("div.buttons"), h("div.outcome")];
  const inputs = new Table(
    [
      { title: "Input topic", kind: "wide", of: ({ topic }) => h("a", { href: `#/topics/${encodeURIComponent(topic)}` }, topic) },
      { title: "Partition", kind: "number", of: (input) => input.partition },
      { title: "Next offset", kind: "number", of: (input) => count(input.next_offset) },
      { title: "Lag", kind: "number", of: (input) => count(input.lag) },
    ],
    { key: (input) => `${input.topic} ${input.partition}` },
  );
  const control = (verb, query) => write("POST", ["streams", name, verb], { query });
  const pause = action("Pause", () => control("pause"), { where: outcome });
  const resume = action("Resume", () => control("resume"), { where: outcome });
  let lost = 0;
  const skipLost = async () => {
    const consequence =
      "They were deleted before the query read them, so its results will lack them for good. " +
      "Until it is next paused or fails, it also skips any records that it loses later.";
    if (!(await askToConfirm(`Skip ${plural(lost, "lost record")}?`, consequence, "Skip"))) return;
    await control("resume", { skip_lost: 1 });
  };
  const skip = action("Resume and skip lost records", skipLost, { kind: "danger", where: outcome });
  const remove = action(
    "Delete",
    async () => {
      const { records_in: read } = await get(["streams", name], { signal });
      const consequence = `The query and its state, built from ${plural(read, "record")}, will be deleted. Its output is kept.`;
      if (!(await askToConfirm(`Delete ${name}?`, consequence, "Delete"))) return;
      await write("DELETE", ["streams", name]);
      notify(`${name} was deleted.`);
      location.hash = "#/streams";
    },
    { kind: "danger", where: outcome },
  );
  const load = async () => {
    const info = await get(["streams", name], { signal, exact: true });
    lost = info.state === "running" ? 0 : await countLost(info, signal);
    inputs.update(info.inputs);
    show(head, progress(info));
    show(definition, h("h2", {}, "Definition"), valueView(JSON.stringify(info.definition)));
    show(buttons, info.state === "running" ? pause : resume, lost > 0 && skip, remove);
  };
  page.append(
    h("p.breadcrumbs", {}, h("a", { href: "#/streams" }, "Continuous queries"), " /"),
    h("h1", {}, name),
    head,
    buttons,
    outcome,
    inputs.element,
    definition,
  );
  poll(2000, signal, load);
}

function progress(info) {
  const into = info.definition.into ?? {};
  const table = typeof into.kv === "string" ? into.kv : into.kv?.namespace;
  const dropped = into.by_record_key ? { ...DROPPED, without_key: "Key missing or too long" } : DROPPED;
  const maxAhead = info.definition.max_ahead_ms ?? null;
  const topicLink = (topic) => h("a", { href: `#/topics/${encodeURIComponent(topic)}` }, topic);
  return [
    properties([
      ["State", badge(info)],
      into.by_record_key && ["Keeps", "The latest record of each key"],
      ["Lag", plural(info.lag, "record")],
      ["Records in", plural(info.records_in, "record")],
      ["Rows out", plural(info.rows_out, "row")],
      into.topic && ["Output topic", topicLink(into.topic)],
      into.late && ["Topic for late records", topicLink(into.late)],
      table && ["Output KV namespace", h("a", { href: `#/keys/${encodeURIComponent(table)}` }, table)],
      info.person && ["Fields with people's keys", info.person.join(", ") || "None"],
      info.undeclared && ["Undeclared for erasures", `${info.undeclared.join(", ")}: an erasure that reaches this is refused`],
      info.watermark_ms !== null && ["Watermark", dateTime(info.watermark_ms, { exact: true })],
      maxAhead !== null && ["Times that close no window", `Over ${duration(maxAhead)} ahead`],
      info.definition.future_times && ["Future times", "Close windows"],
      info.stepped_at_ms > 0 && ["Last step", dateTime(info.stepped_at_ms)],
      ...Object.entries(dropped)
        .filter(([kind]) => info[kind])
        .map(([kind, name]) => [name, count(info[kind])]),
    ]),
    info.state === "failed" && h("div.notice.failed", {}, h("strong", {}, "Query failed: "), info.reason),
    info.dropping &&
      h("div.notice.forbidden", {}, h("strong", {}, "Query is dropping records: "), "they are missing from its results."),
    ...(info.warnings ?? []).map((warning) => h("div.notice.forbidden", {}, h("strong", {}, "Warning: "), warning)),
    info.waits_for && h("div.notice.forbidden", {}, h("strong", {}, "Query is waiting: "), info.waits_for),
  ];
}
