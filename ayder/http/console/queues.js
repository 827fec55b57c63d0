// Queue views: the list of queues, and one queue with its jobs, dead letters, workers and settings.

import { call, get, poll } from "./api.js";
import { deadLetters } from "./dead_letters.js";
import { count, duration, h, lagText, plural, show } from "./dom.js";
import { STATES, stateTabs, unfinishedJobs } from "./jobs.js";
import { queueUrl, topicLink } from "./location.js";
import {
  action,
  askToConfirm,
  dropdown,
  field,
  filterField,
  form,
  notify,
  pageLinks,
  problemCount,
  properties,
  Table,
} from "./parts.js";

const PAGE = 200;
const SHOWN_PROBLEMS = 20;
const SHOWN_WORKERS = 50;

export const queuesView = (route) => (route.path.length === 2 ? queueView(route) : listView(route));

const pausedBadge = ({ paused }) => (paused ? [" ", h("span.badge.warn", {}, "paused")] : []);

async function listView({ page, query, signal }) {
  const stateColumn = ([state, title]) => ({
    title,
    kind: "number",
    of: (item) => stateCount(item, state),
    by: (item) => item.states?.[state] ?? 0,
  });
  const nameOf = (item) => [h("a", { href: queueUrl(item) }, item.group), pausedBadge(item)];
  const table = new Table(
    [
      { title: "Queue", kind: "wide", of: nameOf, by: ({ group }) => group },
      { title: "Topic", kind: "topic", of: ({ topic }) => topicLink(topic), by: ({ topic }) => topic },
      ...Object.entries(STATES).map(stateColumn),
      { title: "Dead letters", kind: "number", of: deadBadge, by: (item) => item.dead_letters ?? Infinity },
      { title: "Lost to retention", kind: "number", of: (item) => problemCount(item.removed), by: (item) => item.removed },
      { title: "Time lag", kind: "number", of: (item) => lagText(item.lag_seconds), by: (item) => item.lag_seconds },
      { title: "Oldest record", kind: "number", of: (item) => duration(item.oldest_ms), by: (item) => item.oldest_ms ?? 0 },
    ],
    { key: queueUrl, empty: "No queues found. A queue is created when a worker first receives from a topic." },
  );
  let listed = [];
  const update = () => table.update(listed.filter(({ group, topic }) => filter.matches(`${group} ${topic}`)));
  const filter = filterField("Filter queues", update);
  const [problems, more] = [h("div"), h("p.buttons")];
  page.append(h("div.title", {}, h("h1", {}, "Queues"), h("div.tools", {}, filter.element)), problems, table.element, more);
  await poll(3000, signal, async () => {
    const response = await get(["broker", "queues"], { query: { limit: PAGE, after: query.get("after"), states: 1 }, signal });
    listed = response.queues;
    update();
    show(more, pageLinks(response.next_after));
    const { queues } = await get(["broker", "queues"], { query: { problems: 1, limit: SHOWN_PROBLEMS }, signal });
    const link = (item) => [h("a", { href: queueUrl(item) }, `${item.group} on ${item.topic}`), " is "];
    show(problems, queues.map((item) => problemNotices(item, link(item))));
  });
}

const problemNotices = ({ problems = [] }, subject = ["This queue is "]) =>
  problems.map(({ kind, message }) => h("div.notice", {}, ...subject, `${kind}: ${message}.`));

/** Show the number of jobs in a state. In a long backlog, some jobs that count as waiting may be delayed. */
function stateCount({ states = {} }, state) {
  const bound = states.unchecked > 0 && { waiting: "≤", delayed: "≥" }[state];
  if (!bound) return count(states[state]);
  return h("span", { title: `${plural(states.unchecked, "job")} not checked for a delay` }, `${bound} ${count(states[state])}`);
}

const deadBadge = ({ dead_letters: letters }) => (letters === null ? "counting …" : problemCount(letters));

async function queueView({ page, path: [topic, group], query, signal }) {
  const state = [...Object.keys(STATES), "dead"].find((name) => name === query.get("state")) ?? "";
  const path = ["broker", "queue", topic, group];
  const describe = () => get(path, { query: { limit: 1, states: 1 }, signal });
  const [head, pausing, tab, workers, outcome] = [h("div"), h("div"), h("section"), h("section"), h("div.outcome")];
  let [info, jobs, letters] = [null, null, null];
  const reload = async () => {
    info = await describe();
    show(head, problemNotices(info), info.paused && pausedNotice(), queueStats(info));
    show(pausing, info.paused ? resume : pause);
    show(workers, recentWorkers(info.recent_workers ?? []));
    if (!jobs || letters !== info.dead_letter) {
      letters = info.dead_letter;
      jobs = state === "dead" ? deadLetters(queue, letters) : unfinishedJobs(queue, topic, state);
      tab.replaceChildren(h("h2", {}, "Jobs"), stateTabs(state), jobs.element);
    }
    await jobs.load();
  };
  const queue = { path, reload, signal };
  const control = (label, verb) => action(label, () => call("POST", [...path, verb]).then(reload), { where: outcome });
  const [pause, resume] = [control("Pause", "pause"), control("Resume", "resume")];
  page.append(
    h("p.breadcrumbs", {}, h("a", { href: "#/queues" }, "Queues"), " / ", topicLink(topic), " /"),
    h("div.title", {}, h("h1", {}, group), pausing),
    outcome,
    head,
  );
  info = await describe();
  page.append(tab, workers, settings(path, info, reload), purgeSection(queue, group, () => info));
  await poll(2000, signal, reload);
}

const pausedNotice = () =>
  h("div.notice.forbidden", {}, h("strong", {}, "This queue is paused. "), "Workers receive no jobs until you resume it.");

function recentWorkers(polls) {
  const title = h("h2", {}, "Recent workers");
  if (!polls.length) return [title, h("p.quiet", {}, "No worker has polled the leader in the last 5 minutes.")];
  const polled = (ago) => `polled ${duration(Math.max(1, Math.round(ago / 1000)) * 1000)} ago`;
  const shown = polls.slice(0, SHOWN_WORKERS).map((item) => [item.worker || "unnamed workers", polled(item.polled_ms_ago)]);
  return [title, properties([...shown, polls.length > shown.length && ["Others", count(polls.length - shown.length)]])];
}

function purgeSection({ path, reload }, group, latestInfo) {
  const outcome = h("div.outcome");
  const purge = action(
    "Purge queue",
    async () => {
      const { ready, in_flight: leased, delayed } = latestInfo();
      const lost = `This queue will skip ${plural(ready + leased + delayed, "job")}, even if leased. The records are kept.`;
      if (!(await askToConfirm(`Purge ${group}?`, lost, "Purge", { name: group }))) return;
      notify(`${plural((await call("POST", [...path, "purge"])).purged, "record")} purged.`);
      await reload();
    },
    { kind: "danger", where: outcome },
  );
  return h("section.danger", {}, h("h2", {}, "Purge"), h("p", {}, "Skip all records now in the topic."), purge, outcome);
}

const ORDERS = { none: "none", key: "by key", partition: "by partition" };

const queueStats = (info) =>
  properties([
    ...Object.entries(STATES).map(([state, title]) => [title, stateCount(info, state)]),
    ["Dead letters", deadBadge(info)],
    info.dead > 0 && ["Total dead letters", count(info.dead)],
    info.removed > 0 && ["Lost to retention", problemCount(info.removed)],
    ["Time lag", lagText(info.lag_seconds)],
    ["Oldest record", duration(info.oldest_ms)],
    ["Ordering", ORDERS[info.order]],
    ["Maximum attempts", info.max_attempts ?? "no limit"],
    info.workers && ["Workers", count(new Set(info.workers.filter(Boolean)).size)],
  ]);

function settings(path, info, load) {
  const order = dropdown(
    [
      ["none", "none: any record to any worker"],
      ["key", "by key: one record at a time per key"],
      ["partition", "by partition: one worker per partition"],
    ],
    info.order,
  );
  const letters = h("input", { value: info.dead_letter ?? "", placeholder: "none", autocomplete: "off", spellcheck: "false" });
  const attempts = h("input", { type: "number", min: 1, max: 10_000, value: info.max_attempts ?? "", placeholder: "5" });
  const backoff = h("input", { value: info.backoff_ms.map((item) => item / 1000).join(", "), placeholder: "1, 10, 60" });
  const parts = h(
    "div.fields",
    {},
    field("Ordering", order),
    field("Dead-letter topic", letters),
    field("Maximum attempts", attempts, "Requires a dead-letter topic"),
    field("Retry delays (seconds)", backoff, "One per attempt, separated by commas"),
  );
  const values = () => ({
    order: order.value,
    dead_letter: letters.value || null,
    max_attempts: (letters.value && Number(attempts.value)) || null,
    backoff_ms: backoff.value
      .split(",")
      .filter((item) => item.trim())
      .map((item) => Math.round(Number(item) * 1000)),
  });
  let saved = values();
  const sheet = form([parts], "Save settings", async () => {
    // Send only the edited fields, so that changes that others made since the form was shown are kept.
    const current = values();
    const changed = Object.entries(current).filter(([name, value]) => String(value) !== String(saved[name]));
    const done = await call("PATCH", path, { body: Object.fromEntries(changed) });
    saved = current;
    notify(done.warning ? `Settings saved, but ${done.warning}.` : "Settings saved.");
    await load();
  });
  return h("details.sheet", {}, h("summary.button", {}, "Settings"), sheet);
}
