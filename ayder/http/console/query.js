// Form for a query or a join, run once or created as a continuous query.

import { ApiError, call, get } from "./api.js";
import { count, h, plural } from "./dom.js";
import { curlDetails, field, form, notify, Table } from "./parts.js";
import { parse, valueView } from "./values.js";

const STORAGE_KEY = "ayder.query";
const LONG = 30;
const HINT = "The JSON body for POST /broker/query, or for POST /broker/join if it has left and right. Press Ctrl+Enter to run.";

export async function queryView({ page, query, signal }) {
  const text = h("textarea.code", { rows: 14, spellcheck: "false", "aria-label": "Query", required: true });
  const result = h("section", { "aria-live": "polite" });
  const queryForm = form([field("Query", text, HINT)], "Run", async () => {
    result.replaceChildren(); // do not leave a stale result on screen if this query fails
    sessionStorage.setItem(STORAGE_KEY, text.value);
    const started = performance.now();
    const body = parsed(text.value);
    const request = ["POST", ["broker", "left" in body ? "join" : "query"], { body: text.value, signal }];
    const response = await call(...request);
    result.replaceChildren(...resultView(response, performance.now() - started), curlDetails(...request));
  });
  page.append(h("h1", {}, "Query"), queryForm, result, continuous(text, result));
  const topic = query.get("topic");
  text.value = (topic ? null : sessionStorage.getItem(STORAGE_KEY)) ?? example(topic ?? (await anyTopic(signal)));
  text.focus();
}

const anyTopic = (signal) =>
  get(["broker", "topics"], { query: { limit: 1 }, signal }).then(
    ({ topics }) => topics[0]?.topic,
    () => null,
  );

/** Return an example query that runs without editing. */
function example(topic) {
  const source = { topic: topic ?? "orders", partitions: "all", limit: 1000 };
  return JSON.stringify({ source, filter: [], transform: { emit_rows: 100 } }, null, 2);
}

function parsed(text) {
  try {
    return Object(parse(text));
  } catch (error) {
    const message = `the query is not JSON: ${error.message}`;
    throw new ApiError(400, { message, error: "invalid_json", outcome: "not_applied" });
  }
}

function resultView(response, milliseconds) {
  const { rows = [], aggregates = [], stats = {}, truncated, stopped_by: bound } = response;
  const read = stats.scanned ?? stats.left_scanned + stats.right_scanned;
  const summary = `${plural(rows.length + aggregates.length, "row")} from ${plural(read, "record")} in ${count(milliseconds)} ms`;
  return [
    h("h2", {}, "Result"),
    h("p.quiet", {}, summary, truncated ? ` · the result is incomplete (limit reached: ${bound})` : "", "."),
    aggregates.length ? rowTable(aggregates.map(flat)) : null,
    rows.length ? rowTable(rows) : null,
    h("details", {}, h("summary", {}, "Full response"), valueView(JSON.stringify(response))),
  ].filter(Boolean);
}

/** Flatten an aggregate into one column per grouping field, unless a measure has the same name as a field. */
function flat(row) {
  const { key, group, ...measures } = row;
  const isPlain = typeof group === "object" && group && !Object.keys(group).some((name) => name in measures);
  return isPlain ? { ...group, ...measures } : row;
}

/** Create a table with one column per field, in order of first appearance. */
function rowTable(rows) {
  const names = [...new Set(rows.flatMap((row) => Object.keys(row)))];
  const cell = (value) =>
    value === undefined ? "" : ["string", "number"].includes(typeof value) ? String(value) : h("code", {}, JSON.stringify(value));
  const isNumber = (name) => rows.every((row) => ["number", "undefined"].includes(typeof row[name]));
  const plain = (value) => (typeof value === "object" ? JSON.stringify(value) : value);
  const long = (name) => rows.some((row) => JSON.stringify(row[name])?.length > LONG);
  const columns = names.map((name) => ({
    title: name,
    kind: isNumber(name) ? "number" : long(name) ? "text long" : "text",
    of: (row) => cell(row[name]),
    by: (row) => plain(row[name]),
  }));
  const table = new Table(columns, { key: (row) => row });
  table.update(rows);
  return table.element;
}

/** Create the form that starts the query as a continuous query, writing to a topic or a KV namespace. */
function continuous(text, result) {
  const name = h("input", { required: true, autocomplete: "off", spellcheck: "false" });
  const topic = h("input", { autocomplete: "off", spellcheck: "false" });
  const keys = h("input", { autocomplete: "off", spellcheck: "false" });
  const dry = h("input", { type: "checkbox", checked: true });
  const parts = h(
    "div.fields",
    {},
    field("Name", name),
    field("Output topic", topic),
    field("Output KV namespace", keys),
    h("label.switch", {}, dry, "Dry run (preview the output only)"),
  );
  const sheet = form([parts], "Create", async () => {
    result.replaceChildren();
    const into = { ...(topic.value && { topic: topic.value }), ...(keys.value && { kv: keys.value }) };
    const body = { ...parsed(text.value), ...(Object.keys(into).length > 0 && { into }) };
    const response = await call("PUT", ["streams", name.value], { body, query: { dry_run: dry.checked ? 1 : null } });
    if (dry.checked) result.replaceChildren(h("h2", {}, "Dry run output"), valueView(JSON.stringify(response)));
    else {
      notify(response.created ? `${name.value} was started.` : `${name.value} already exists.`);
      location.hash = `#/streams/${encodeURIComponent(name.value)}`;
    }
  });
  return h("details.sheet", {}, h("summary.button", {}, "Run continuously"), sheet);
}
