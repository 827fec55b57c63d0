// Continuous query views: state, progress, pause and resume.

import { call, get, poll } from "./api.js";
import { count, dateTime, h, plural, show } from "./dom.js";
import { action, askToConfirm, field, form, notify, properties, Table } from "./parts.js";
import { valueView } from "./values.js";

export const streamsView = (route) => (route.path.length ? streamView(route) : listView(route));

/** Labels for the counters of records that a query dropped. */
const DROPPED = {
  undecodable: "Undecodable",
  late: "Too late",
  partly_late: "Too late for some windows",
  without_time: "Missing time",
  without_key: "Missing key",
};

const badge = (state) => h("span.badge", { class: { running: "good", failed: "bad" }[state] }, state);

async function listView({ page, signal }) {
  const table = new Table(
    [
      { title: "Query", kind: "wide", of: ({ stream }) => h("a", { href: `#/streams/${encodeURIComponent(stream)}` }, stream) },
      { title: "State", of: ({ state }) => badge(state) },
      { title: "Problem", kind: "wide", of: ({ problem }) => problem ?? "" },
      { title: "Lag", kind: "number", of: ({ lag }) => count(lag), by: ({ lag }) => lag },
    ],
    { key: (input) => input.stream, empty: "No continuous queries yet. Choose New query to create one." },
  );
  page.append(
    h("div.title", {}, h("h1", {}, "Continuous queries"), h("a.button", { href: "#/query" }, "New query")),
    table.element,
    newTable(),
  );
  await poll(2000, signal, async () => table.update((await get(["streams"], { signal })).streams));
}

/** Create the form that starts a table of each key's latest record. The query is named after its namespace. */
function newTable() {
  const topic = h("input", { required: true, autocomplete: "off", spellcheck: "false" });
  const namespace = h("input", { autocomplete: "off", spellcheck: "false" });
  const fields = h("div.fields", {}, field("Topic", topic), field("KV namespace", namespace, "By default, the topic's name"));
  const hint = h("p.quiet", {}, "The table holds the latest value of each record key. A tombstone deletes its key.");
  const sheet = form([hint, fields], "Create", async () => {
    const name = namespace.value || topic.value;
    const body = { source: { topic: topic.value }, into: { kv: name, by_record_key: true } };
    const response = await call("PUT", ["streams", name], { body });
    for (const warning of response.warnings ?? []) notify(warning);
    notify(response.created ? `${name} was started.` : `${name} already exists.`);
    location.hash = `#/streams/${encodeURIComponent(name)}`;
  });
  return h("details.sheet", {}, h("summary.button", {}, "New table"), sheet);
}

async function streamView({ page, path: [name], signal }) {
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
  const change = (verb, text, query) =>
    action(
      text,
      async () => {
        await call("POST", ["streams", name, verb], { query });
        await load();
      },
      { where: outcome },
    );
  const [pause, resume] = [change("pause", "Pause"), change("resume", "Resume")];
  const skip = change("resume", "Resume and skip lost records", { skip_lost: 1 });
  const remove = action(
    "Delete",
    async () => {
      const { records_in: read } = await get(["streams", name], { signal });
      const lost = `The query and its state, built from ${plural(read, "record")}, will be deleted. Its output is kept.`;
      if (!(await askToConfirm(`Delete ${name}?`, lost, "Delete"))) return;
      await call("DELETE", ["streams", name]);
      notify(`${name} was deleted.`);
      location.hash = "#/streams";
    },
    { kind: "danger", where: outcome },
  );
  const load = async () => {
    const info = await get(["streams", name], { signal, exact: true });
    inputs.update(info.inputs);
    show(head, progress(info));
    show(definition, h("h2", {}, "Definition"), valueView(JSON.stringify(info.definition)));
    show(buttons, ...(info.state === "running" ? [pause] : info.state === "failed" ? [resume, skip] : [resume]), remove);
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
  await poll(2000, signal, load);
}

function progress(info) {
  const into = info.definition.into ?? {};
  const table = typeof into.kv === "string" ? into.kv : into.kv?.namespace;
  const dropped = into.by_record_key ? { ...DROPPED, without_key: "Key missing or too long" } : DROPPED;
  const maxAhead = info.definition.max_ahead_ms ?? null;
  const topicLink = (topic) => h("a", { href: `#/topics/${encodeURIComponent(topic)}` }, topic);
  return [
    properties([
      ["State", badge(info.state)],
      into.by_record_key && ["Keeps", "The latest record of each key"],
      ["Lag", plural(info.lag, "record")],
      ["Records in", plural(info.records_in, "record")],
      ["Rows out", plural(info.rows_out, "row")],
      into.topic && ["Output topic", topicLink(into.topic)],
      into.late && ["Topic for late records", topicLink(into.late)],
      table && ["Output KV namespace", h("a", { href: `#/keys/${encodeURIComponent(table)}` }, table)],
      info.watermark_ms !== null && ["Watermark", dateTime(info.watermark_ms, { exact: true })],
      maxAhead !== null && ["Ignores times ahead by more than", `${count(maxAhead)} ms`],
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
