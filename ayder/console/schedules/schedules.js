// Schedule view: the schedules with their next and last occurrences, and the form that creates one.

import { action, askToConfirm } from "../shared/actions.js";
import { get, write } from "../shared/api.js";
import { ago, count, dateTime, dateTimeIn, dottedName, h, keyText, show } from "../shared/dom.js";
import { applicationUrl, topicLink } from "../shared/location.js";
import { notify } from "../shared/notifications.js";
import { NamedList } from "../shared/paging.js";
import { Table } from "../shared/parts.js";
import { poll } from "../shared/polling.js";
import { readLastRuns } from "../tasks/task_statistics.js";
import { periodicTask } from "../tasks/task_store.js";
import { scheduleSheet } from "./schedule_form.js";
import { ruleText, timeText } from "./timing.js";

const PAGE = 200;
const PREVIEW = 200;

const valueText = ({ value }) => (value === undefined ? h("em", {}, "binary") : h("span.preview", {}, value.slice(0, PREVIEW)));
const recordText = (item) => [item.key ? [h("strong", {}, keyText(item.key)), " "] : null, valueText(item)];
const lines = (first, second) => [first, h("br"), h("small", {}, second)];
const topicText = ({ topic, priority }) => [topicLink(topic), priority !== undefined && `, priority ${priority}`];
const nextText = (item) => (item.paused ? "paused" : timeText(item.next_at_ms));

/** Return the next occurrence as the schedule's own time zone has it, or null if it reads the same here. */
function nextInOwnZone({ cron, time_zone: zone, next_at_ms: next }) {
  const there = cron && next && dateTimeIn(zone, next);
  return there && !dateTime(next).startsWith(there) ? [h("br"), h("small", {}, `${there.slice(0, -3)} in its zone`)] : null;
}

const occurrences = (item) =>
  lines([nextText(item), nextInOwnZone(item)], item.last_at_ms ? timeText(item.last_at_ms) : "not fired yet");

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

export function schedulesView({ page, signal }) {
  const [problems, outcome] = [h("div"), h("div.outcome")];
  const table = new Table(
    [
      { title: "Schedule", kind: "wide", of: (item) => nameCell(item, statistics), by: (item) => item.schedule },
      { title: "Topic and value", kind: "content narrow", of: (item) => lines(topicText(item), recordText(item)) },
      { title: "When", kind: "long", of: (item) => (item.cron ? lines(item.cron, item.time_zone) : ruleText(item)) },
      { title: "Next and last", kind: "long", of: occurrences, by: (item) => item.next_at_ms ?? Infinity },
      { title: "Fired", kind: "number", of: (item) => count(item.occurrences), by: (item) => item.occurrences },
      { title: "Missed", kind: "number", of: (item) => count(item.missed), by: (item) => item.missed },
      { title: "", of: (item) => buttons(item) },
    ],
    { key: (item) => item.schedule, empty: "No schedules found. A schedule produces a record at set times." },
  );
  let statistics = new Map();
  const textOf = ({ schedule, topic }) => `${schedule} ${topic}`;
  const list = new NamedList(table, ["schedules"], { size: PAGE, textOf, signal });
  const load = async () => {
    const schedules = await list.load(async (items) => {
      statistics = new Map([...statistics, ...(await statisticsByApplication(items, signal))]);
      return items;
    });
    const notice = (item) => h("div.notice", {}, h("strong", {}, `${item.schedule} cannot fire: `), item.problem);
    show(problems, schedules.filter((item) => item.problem).map(notice));
  };
  const buttons = ({ schedule, paused }) => {
    const button = (label, act, kind = "small") => action(label, () => act(schedule), { kind, where: outcome });
    const toggle = paused ? button("Resume", control("resume", "was resumed")) : button("Pause", control("pause", "is paused"));
    return h("div.buttons.in-row", {}, toggle, button("Run now", run), button("Delete", remove, "danger small"));
  };
  const control = (verb, result) => async (name) => {
    await write("POST", ["schedules", name, verb]);
    notify(`${name} ${result}.`);
  };
  const run = async (name) => {
    const consequence = "One extra record will be produced. The next occurrence does not move.";
    if (await askToConfirm(`Run ${name} now?`, consequence, "Run schedule")) await control("run", "produced a record")(name);
  };
  const remove = async (name) => {
    const item = await get(["schedules", name], { signal });
    const kept = "The records that it has produced will be kept.";
    const consequence = `The schedule (${ruleText(item)}) will stop producing to ${item.topic}. ${kept}`;
    if (!(await askToConfirm(`Delete ${name}?`, consequence, "Delete schedule"))) return;
    await write("DELETE", ["schedules", name]);
    notify(`${name} was deleted.`);
  };
  const title = h("div.title", {}, h("h1", {}, "Schedules"), h("div.tools", {}, list.filter.element), scheduleSheet(signal));
  page.append(title, outcome, problems, table.element, list.pages);
  poll(2000, signal, load);
}
