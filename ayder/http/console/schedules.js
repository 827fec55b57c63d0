// Schedule view: the schedules with their next and last occurrences, and the form that creates one.

import { call, get, nullIfMissing, poll } from "./api.js";
import { ago, count, dateTime, dottedName, duration, h, keyText, plural, show } from "./dom.js";
import { applicationUrl, topicLink } from "./location.js";
import { action, askToConfirm, dropdown, field, filterField, form, notify, pageLinks, Table } from "./parts.js";
import { valueField } from "./schema_values.js";
import { readLastRuns } from "./task_statistics.js";
import { periodicTask } from "./task_store.js";

const PAGE = 200;
const PREVIEW = 200;
const UNITS = [
  [1000, "seconds"],
  [60_000, "minutes"],
  [3_600_000, "hours"],
  [86_400_000, "days"],
];

const timeText = (time) => (time ? dateTime(time) : "–");
export const ruleText = (item) => (item.cron ? `${item.cron} (${item.time_zone})` : `every ${duration(item.every_ms)}`);
const valueText = ({ value }) => (value === undefined ? h("em", {}, "binary") : h("span.preview", {}, value.slice(0, PREVIEW)));
const lines = (first, second) => [first, h("br"), h("small", {}, second)];
const topicText = ({ topic, priority }) => [topicLink(topic), priority !== undefined && `, priority ${priority}`];
const nextText = (item) => (item.paused ? "paused" : timeText(item.next_at_ms));
const occurrences = (item) => lines(nextText(item), item.last_at_ms ? timeText(item.last_at_ms) : "not fired yet");

async function statisticsByApplication(schedules, signal) {
  const names = new Set(schedules.map((item) => periodicTask(item)?.application).filter(Boolean));
  return new Map(await Promise.all([...names].map(async (name) => [name, await readLastRuns(name, signal)])));
}

const nameCell = (item, statistics) => [dottedName(item.schedule), lastRun(item, statistics)];

/** Say how the last run of a periodic task ended. That its schedule has fired means only that a job was enqueued. */
function lastRun(item, statistics) {
  const { application, task } = periodicTask(item) ?? {};
  if (!application) return null;
  const { lastRuns, isForbidden } = statistics.get(application);
  const run = lastRuns.get(task);
  if (!run) return h("small.last-run", {}, `Last run: ${isForbidden ? `needs kv:${application}.statistics` : "not recorded"}`);
  const [level, outcome] = run.outcome === "dead" ? ["bad", "died"] : ["good", run.outcome];
  const badge = h("a.badge", { class: level, href: applicationUrl(application) }, `Last run ${outcome}`);
  return h("small.last-run", {}, badge, run.exception && ` with ${keyText(run.exception)},`, " ", ago(run.at_ms));
}

export async function schedulesView({ page, query, signal }) {
  const [problems, more, outcome] = [h("div"), h("p.buttons"), h("div.outcome")];
  const table = new Table(
    [
      { title: "Schedule", kind: "wide", of: (item) => nameCell(item, statistics), by: (item) => item.schedule },
      { title: "Topic and value", kind: "content narrow", of: (item) => lines(topicText(item), valueText(item)) },
      { title: "When", kind: "long", of: (item) => (item.cron ? lines(item.cron, item.time_zone) : ruleText(item)) },
      { title: "Next and last", kind: "long", of: occurrences, by: (item) => item.next_at_ms ?? Infinity },
      { title: "Fired", kind: "number", of: (item) => count(item.occurrences), by: (item) => item.occurrences },
      { title: "Missed", kind: "number", of: (item) => count(item.missed), by: (item) => item.missed },
      { title: "", of: (item) => buttons(item) },
    ],
    { key: (item) => item.schedule, empty: "No schedules found. A schedule produces a record at set times." },
  );
  let schedules = [];
  let statistics = new Map();
  const update = () => table.update(schedules.filter(({ schedule, topic }) => filter.matches(`${schedule} ${topic}`)));
  const filter = filterField("Filter schedules", update);
  const load = async () => {
    const listed = await get(["schedules"], { query: { limit: PAGE, after: query.get("after") }, signal });
    statistics = await statisticsByApplication(listed.schedules, signal);
    schedules = listed.schedules;
    update();
    const notice = (item) => h("div.notice", {}, h("strong", {}, `${item.schedule} cannot fire: `), item.problem);
    show(problems, schedules.filter((item) => item.problem).map(notice));
    show(more, pageLinks(listed.next_after));
  };
  const buttons = ({ schedule, paused }) => {
    const button = (label, act, kind = "small") => action(label, () => act(schedule), { kind, where: outcome });
    const toggle = paused ? button("Resume", control("resume", "was resumed")) : button("Pause", control("pause", "is paused"));
    return h("div.buttons.in-row", {}, toggle, button("Run now", run), button("Delete", remove, "danger small"));
  };
  const control = (verb, result) => async (name) => {
    await call("POST", ["schedules", name, verb]);
    notify(`${name} ${result}.`);
    await load();
  };
  const run = async (name) => {
    const consequence = "One extra record will be produced. The next occurrence does not move.";
    if (await askToConfirm(`Run ${name} now?`, consequence, "Run schedule")) await control("run", "produced a record")(name);
  };
  const remove = async (name) => {
    const item = await get(["schedules", name], { signal });
    const kept = `The ${plural(item.occurrences, "record")} that it has produced will be kept.`;
    const consequence = `The schedule (${ruleText(item)}) will stop producing to ${item.topic}. ${kept}`;
    if (!(await askToConfirm(`Delete ${name}?`, consequence, "Delete schedule"))) return;
    await call("DELETE", ["schedules", name]);
    notify(`${name} was deleted.`);
    await load();
  };
  const title = h("div.title", {}, h("h1", {}, "Schedules"), h("div.tools", {}, filter.element), newSchedule(load));
  page.append(title, problems, table.element, more, outcome);
  await poll(2000, signal, load);
}

function newSchedule(load) {
  const text = (attributes) => h("input", { autocomplete: "off", spellcheck: "false", ...attributes });
  const [name, topic, key] = [text({ required: true }), text({ required: true }), text({ placeholder: "none" })];
  const value = h("textarea.code", { rows: 3, spellcheck: "false" });
  const priority = h("input", { type: "number", min: 0, max: 15, placeholder: "none" });
  const timing = timingFields();
  const parts = [
    h("div.fields", {}, field("Name", name), field("Topic", topic), field("Key", key), field("Priority", priority)),
    timing.element,
    field("Value", value, "If the topic has a schema, enter JSON."),
  ];
  const sheet = h("details.sheet", {}, h("summary.button", {}, "New schedule"));
  const create = form(parts, "Create schedule", async () => {
    const existing = await get(["schedules", name.value]).catch(nullIfMissing);
    if (existing) {
      const consequence = `A schedule with this name produces to ${existing.topic} (${ruleText(existing)}).`;
      if (!(await askToConfirm(`Replace ${name.value}?`, consequence, "Replace"))) return;
    }
    const info = await get(["broker", "topics", topic.value]).catch(nullIfMissing);
    const record = { ...(await valueField(topic.value, info?.schema, value.value)), ...(key.value && { key: key.value }) };
    if (priority.value) record.priority = Number(priority.value);
    const done = await call("PUT", ["schedules", name.value], { body: { topic: topic.value, ...record, ...timing.values() } });
    notify(`${done.schedule} was saved. It ${done.paused ? "is paused" : `next fires at ${timeText(done.next_at_ms)}`}.`);
    sheet.open = false;
    await load();
  });
  sheet.append(create);
  return sheet;
}

/** Create the fields for an interval or a cron expression. `values` returns the corresponding fields of the request. */
function timingFields() {
  const kind = dropdown(
    [
      ["interval", "at an interval"],
      ["cron", "by a cron expression"],
    ],
    "interval",
  );
  const every = h("input", { type: "number", min: 0, step: "any", value: 1, required: true });
  const unit = dropdown(UNITS, 60_000);
  const cron = h("input", { required: true, placeholder: "0 9 * * mon-fri", autocomplete: "off", spellcheck: "false" });
  const zone = h("input", { required: true, value: Intl.DateTimeFormat().resolvedOptions().timeZone, spellcheck: "false" });
  const fields = {
    interval: [field("Every", every), field("Unit", unit)],
    cron: [field("Cron expression", cron), field("Time zone", zone)],
  };
  const choose = () => {
    for (const [name, labels] of Object.entries(fields)) {
      for (const label of labels) label.hidden = label.control.disabled = name !== kind.value;
    }
  };
  kind.addEventListener("change", choose);
  choose();
  const interval = () => ({ every_ms: Math.round(Number(every.value) * Number(unit.value)) });
  return {
    element: h("div.fields", {}, field("Repeat", kind), fields.interval, fields.cron),
    values: () => (kind.value === "cron" ? { cron: cron.value, time_zone: zone.value } : interval()),
  };
}
