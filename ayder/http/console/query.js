// Form for a query or a join, run once or created as a continuous query.

import { ApiError, call, get } from "./api.js";
import { count, h, plural } from "./dom.js";
import { setParameters } from "./location.js";
import { curlDetails, field, form, notify, Table } from "./parts.js";
import { Digits, parseExact, valueView } from "./values.js";

const STORAGE_KEY = "ayder.query";
const LONG = 30;
const ANY_TIME_MS = 10 * 366 * 86_400_000; // the window of a one-line join without `within`
const MAX_SHOWN_ROWS = 2000;
const HINT =
  "One line, such as: orders group by item select sum(n) as total order by total desc limit 10. " +
  "Or the JSON body for POST /broker/query or /broker/join. Press Ctrl+Enter to run.";

export async function queryView({ page, query, signal }) {
  const text = h("textarea.code", { rows: 6, spellcheck: "false", "aria-label": "Query", required: true });
  const result = h("section", { "aria-live": "polite" });
  const queryForm = form([field("Query", text, HINT)], "Run", async () => {
    result.replaceChildren(); // do not leave a stale result on screen if this query fails
    sessionStorage.setItem(STORAGE_KEY, text.value);
    setParameters({ q: text.value, topic: null });
    const started = performance.now();
    const body = isJson(text.value) ? text.value : JSON.stringify({ query: text.value });
    const request = ["POST", ["broker", "left" in parsed(body) ? "join" : "query"], { body, signal, exact: true }];
    const response = await call(...request);
    result.replaceChildren(...resultView(response, performance.now() - started), curlDetails(...request));
  });
  page.append(h("h1", {}, "Query"), queryForm, result, continuous(text, result));
  const topic = query.get("topic");
  const remembered = topic ? null : sessionStorage.getItem(STORAGE_KEY);
  text.value = query.get("q") ?? remembered ?? example(topic ?? (await anyTopic(signal)));
  text.focus();
  if (query.get("q")) queryForm.requestSubmit();
}

const anyTopic = (signal) =>
  get(["broker", "topics"], { query: { limit: 1 }, signal }).then(
    ({ topics }) => topics[0]?.topic,
    () => null,
  );

/** Return an example query that runs without editing. */
const example = (topic) => `select * from "${topic ?? "orders"}" limit 100`;

const isJson = (text) => /^\s*[{[]/.test(text);

function parsed(text) {
  try {
    return Object(parseExact(text));
  } catch (error) {
    const message = `the query is not JSON: ${error.message}`;
    throw new ApiError(400, { message, error: "invalid_json", outcome: "not_applied" });
  }
}

/** Return the JSON definition of a continuous query. The node translates the one-line syntax. */
async function definition(text) {
  if (isJson(text)) return parsed(text);
  const options = { body: { query: text }, query: { dry_run: 1 }, exact: true };
  const { request, limit, warnings, undecided_words: [word] = [] } = await call("POST", ["broker", "query"], options);
  const refuse = (message) => new ApiError(400, { message, error: "invalid_request", outcome: "not_applied" });
  if (word) throw refuse(`no record shows what ${word} means; write '${word}' for the text, or \`${word}\` for the field`);
  if (limit !== null) throw refuse("a continuous query never ends, so it cannot use limit");
  if (request.left && request.window.size_ms === ANY_TIME_MS) throw refuse("a continuous join needs a clause such as within 1h");
  if (request.aggregate?.order_by?.every(({ column }) => column === "window")) delete request.aggregate.order_by;
  for (const warning of warnings) notify(warning);
  return request;
}

const notice = (kind, role, title, text) => h(`div.notice.${kind}`, { role }, h("strong", {}, title), h("p", {}, text));

function resultView(response, milliseconds) {
  const { rows = [], aggregates = [], stats = {}, warnings = [], truncated, stopped_by: bound } = response;
  const incomplete =
    response.incomplete ?? `the result is incomplete: the query reached its ${bound}; raise that limit, or use \`ayder sql\``;
  const isLarge = Math.max(rows.length, aggregates.length) > MAX_SHOWN_ROWS;
  const read = stats.scanned ?? stats.left_scanned + stats.right_scanned;
  const summary = `${plural(rows.length + aggregates.length, "row")} from ${plural(read, "record")} in ${count(milliseconds)} ms`;
  return [
    h("h2", {}, "Result"),
    truncated || response.incomplete ? notice("failed", "alert", "Incomplete result", incomplete) : null,
    ...warnings.map((warning) => notice("forbidden", "status", "Warning", warning)),
    h("p.quiet", {}, summary, "."),
    isLarge ? notice("forbidden", "status", `First ${count(MAX_SHOWN_ROWS)} rows only`, "`ayder query` prints all.") : null,
    aggregates.length ? rowTable(aggregates.slice(0, MAX_SHOWN_ROWS).map(flat)) : null,
    rows.length ? rowTable(rows.slice(0, MAX_SHOWN_ROWS)) : null,
    isLarge ? null : h("details", {}, h("summary", {}, "Full response"), valueView(JSON.stringify(response))),
  ].filter(Boolean);
}

/** Flatten an aggregate into one column per grouping field, unless a measure has the same name as a field. */
function flat(row) {
  const { group, ...measures } = row;
  delete measures.key;
  const isPlain = typeof group === "object" && group && !Object.keys(group).some((name) => name in measures);
  return isPlain ? { ...group, ...measures } : row;
}

/** Create a table with one column per field, in order of first appearance. */
function rowTable(rows) {
  const names = [...new Set(rows.flatMap((row) => Object.keys(row)))];
  const isNumeric = (value) => typeof value === "number" || value instanceof Digits;
  const cell = (value = "") =>
    typeof value === "string" || isNumeric(value) ? String(value) : h("code", {}, JSON.stringify(value));
  const isNumber = (name) => rows.every((row) => row[name] === undefined || isNumeric(row[name]));
  const plain = (value) => {
    if (isNumeric(value)) return Number(value);
    return typeof value === "object" ? JSON.stringify(value) : value;
  };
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
  const late = h("input", { autocomplete: "off", spellcheck: "false" });
  const maxAhead = h("input", { type: "number", min: 0, step: 1 });
  const futureTimes = h("input", { type: "checkbox" });
  const dry = h("input", { type: "checkbox", checked: true });
  const parts = h(
    "div.fields",
    {},
    field("Name", name),
    field("Output topic", topic),
    field("Output KV namespace", keys),
    field("Topic for late records", late, "Only with windows or a join"),
    field("Maximum time ahead (ms)", maxAhead, "A time further ahead is ignored. Default: one day"),
    h("label.switch", {}, futureTimes, "Let future times close windows"),
    h("label.switch", {}, dry, "Dry run (preview the output only)"),
  );
  const sheet = form([parts], "Create", async () => {
    result.replaceChildren();
    const into = { ...(topic.value && { topic: topic.value }), ...(keys.value && { kv: keys.value }) };
    const body = { ...(await definition(text.value)), ...(Object.keys(into).length > 0 && { into }) };
    if (late.value) body.into = { ...body.into, late: late.value };
    if (maxAhead.value) body.max_ahead_ms = Number(maxAhead.value);
    if (futureTimes.checked) body.future_times = true;
    const options = { body, query: { dry_run: dry.checked ? 1 : null }, exact: true };
    const response = await call("PUT", ["streams", name.value], options);
    if (dry.checked) {
      const warnings = (response.warnings ?? []).map((warning) => notice("forbidden", "status", "Warning", warning));
      result.replaceChildren(h("h2", {}, "Dry run output"), ...warnings, valueView(JSON.stringify(response)));
    } else {
      for (const warning of response.warnings ?? []) notify(warning);
      notify(response.created ? `${name.value} was started.` : `${name.value} already exists.`);
      location.hash = `#/streams/${encodeURIComponent(name.value)}`;
    }
  });
  return h("details.sheet", {}, h("summary.button", {}, "Run continuously"), sheet);
}
