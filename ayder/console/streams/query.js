// Form for a query or a join, run once or created as a continuous query.

import { form, sheet } from "../shared/actions.js";
import { dryRun, get, InputError, post, SCAN_TIMEOUT_MS } from "../shared/api.js";
import { clock, count, dateTime, h, plural } from "../shared/dom.js";
import { field, fieldRow, filledValues, NumberField, SwitchField, TextField } from "../shared/fields.js";
import { setParameters } from "../shared/location.js";
import { resultNotice } from "../shared/notifications.js";
import { curlDetails, Table } from "../shared/parts.js";
import { Digits, parseExact, valueView } from "../shared/values.js";
import { startQuery } from "./streams.js";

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
    const path = ["broker", "left" in parsed(body) ? "join" : "query"];
    const response = await post(path, { body, signal, exact: true, showsWarnings: true, timeout: SCAN_TIMEOUT_MS });
    result.replaceChildren(...resultParts(response, performance.now() - started), curlDetails("POST", path, { body }));
  });
  page.append(h("h1", {}, "Query"), queryForm, result, continuous(text, result));
  const topic = query.get("topic");
  const remembered = topic ? null : sessionStorage.getItem(STORAGE_KEY);
  const initial = query.get("q") ?? remembered ?? example(topic ?? (await anyTopic(signal)));
  if (text.value) return; // the user has begun to type
  text.value = initial;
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
    throw new InputError(`the query is not JSON: ${error.message}`);
  }
}

/** Return the JSON definition of a continuous query. The node translates the one-line syntax. */
async function definition(text) {
  if (isJson(text)) return parsed(text);
  const options = { body: { query: text }, query: { dry_run: 1 }, exact: true };
  const { request, limit, undecided_words: [word] = [] } = await post(["broker", "query"], options);
  const refuse = (message) => new InputError(message);
  if (word) throw refuse(`no record shows what ${word} means; write '${word}' for the text, or \`${word}\` for the field`);
  if (limit !== null) throw refuse("a continuous query never ends, so it cannot use limit");
  if (request.left && request.window.size_ms === ANY_TIME_MS) throw refuse("a continuous join needs a clause such as within 1h");
  if (request.aggregate?.order_by?.every(({ column }) => column === "window")) delete request.aggregate.order_by;
  return request;
}

const notice = (kind, role, title, text) => h(`div.notice.${kind}`, { role }, h("strong", {}, title), h("p", {}, text));

function resultParts(response, milliseconds) {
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
    h("p.quiet", {}, `${summary}, at ${clock(Date.now())}.`),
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

const isWindow = (value) =>
  Number.isInteger(value?.start_ms) && Number.isInteger(value.end_ms) && Object.keys(value).length === 2;

function windowText({ start_ms: start, end_ms: end }) {
  const exact = start % 1000 !== 0 || end % 1000 !== 0;
  return h("time", { title: `${start} to ${end}` }, `${dateTime(start, { exact })} to ${dateTime(end, { exact })}`);
}

/** Create a table with one column per field, in order of first appearance. */
function rowTable(rows) {
  const names = [...new Set(rows.flatMap((row) => Object.keys(row)))];
  const isNumeric = (value) => typeof value === "number" || value instanceof Digits;
  const cell = (value = "") => {
    if (isWindow(value)) return windowText(value);
    return typeof value === "string" || isNumeric(value) ? String(value) : h("code", {}, JSON.stringify(value));
  };
  const isNumber = (name) => rows.every((row) => row[name] === undefined || isNumeric(row[name]));
  const plain = (value) => {
    if (isNumeric(value)) return Number(value);
    if (isWindow(value)) return value.start_ms;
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
  const name = new TextField("Name", { required: true });
  const outputs = {
    topic: new TextField("Output topic"),
    kv: new TextField("Output KV namespace"),
    late: new TextField("Topic for late records", { hint: "Only with windows or a join" }),
  };
  const maxAhead = new NumberField("Maximum time ahead (ms)", { hint: "A time further ahead closes no window. Default: a day" });
  const futureTimes = new SwitchField("Let future times close windows");
  const dry = new SwitchField("Dry run (preview the output only)", { checked: true });
  const create = form(fieldRow(name, Object.values(outputs), maxAhead, futureTimes, dry), "Create", async () => {
    result.replaceChildren();
    const body = await definition(text.value);
    const into = filledValues(outputs);
    if (Object.keys(into).length) body.into = { ...body.into, ...into };
    if (maxAhead.value !== null) body.max_ahead_ms = maxAhead.value;
    if (futureTimes.value) body.future_times = true;
    if (!dry.value) return startQuery(name.value, body);

    const response = await dryRun(["streams", name.value], { body, exact: true, timeout: SCAN_TIMEOUT_MS });
    const note = resultNotice("Nothing was created. Turn off Dry run to start the query.");
    result.replaceChildren(h("h2", {}, "Dry run output"), note, valueView(JSON.stringify(response)));
    result.scrollIntoView({ block: "nearest" });
  });
  return sheet("Run continuously", create);
}
