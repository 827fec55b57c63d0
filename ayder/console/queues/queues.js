// Queue views: the list of queues, and one queue with its jobs, dead letters, workers and settings.

import { groupProblems, memberList } from "../groups/groups.js";
import { action, askToConfirm } from "../shared/actions.js";
import { get, nullIfMissing, write } from "../shared/api.js";
import { Chart } from "../shared/chart.js";
import { deleteProgress } from "../shared/forcing.js";
import { count, duration, h, lagText, plural, short, show } from "../shared/dom.js";
import { groupUrl, queueUrl, topicLink } from "../shared/location.js";
import { notify } from "../shared/notifications.js";
import { NamedList } from "../shared/paging.js";
import { problemCount, properties, Table } from "../shared/parts.js";
import { poll } from "../shared/polling.js";
import { attemptsText, queueTitle, recognise, taskQueue } from "../tasks/task_store.js";
import { deadLetters } from "./dead_letters.js";
import { jobView } from "./job.js";
import { runningTime, STATES, stateTabs, taskFilter, unfinishedJobs } from "./jobs.js";
import { backlogSection, unfinishedCount } from "./queue_backlog.js";
import { deadBadge, holdTime, limitedBadge, pausedBadge, queueBreadcrumbs, stateCount } from "./queue_parts.js";
import { isForConsumers, queueSettings } from "./queue_settings.js";

const PAGE = 200;
const SHOWN_PROBLEMS = 20;
const SHOWN_WORKERS = 50;
const HISTORY_MS = 30 * 60_000;

export const queuesView = (route) => (({ 2: queueView, 4: jobView })[route.path.length] ?? listView)(route);

// Retaining is what keep_unfinished is for, so it is shown as a note and not as a problem.
const isRetaining = ({ problems = [] }) => problems.some(({ kind }) => kind === "retaining");
const retainingBadge = (item) => (isRetaining(item) ? [" ", h("span.badge", {}, "retaining")] : []);
const retainingNote = (subject) =>
  h("p.quiet", {}, `${subject} an unfinished job that is older than the topic's retention, so keep_unfinished delays deletion.`);

/** A queue measures the wait for a worker, and a group's consumers are none. */
const timeLag = (item) => (isForConsumers(item) ? (item.oldest_ms ?? 0) / 1000 : item.lag_seconds);

function listView({ page, signal }) {
  const stateColumn = ([state, title]) => ({
    title,
    kind: "number",
    of: (item) => stateCount(item, state),
    by: (item) => item.states?.[state] ?? 0,
  });
  const badges = (item) => [pausedBadge(item), limitedBadge(item), retainingBadge(item)];
  const nameOf = (item) => [h("a", { href: queueUrl(item) }, queueTitle(item)), ...badges(item)];
  const table = new Table(
    [
      { title: "Queue", kind: "wide", of: nameOf, by: queueTitle },
      { title: "Topic", kind: "topic", of: ({ topic }) => topicLink(topic), by: ({ topic }) => topic },
      ...Object.entries(STATES).map(stateColumn),
      { title: "Dead letters", kind: "number", of: deadBadge, by: (item) => item.dead_letters ?? Infinity },
      { title: "Lost to retention", kind: "number", of: (item) => problemCount(item.removed), by: (item) => item.removed },
      { title: "Time lag", kind: "number", of: (item) => lagText(timeLag(item)), by: timeLag },
      { title: "Oldest record", kind: "number", of: (item) => duration(item.oldest_ms), by: (item) => item.oldest_ms ?? 0 },
    ],
    { key: queueUrl, empty: "No queues found. A queue is created when a worker first receives from a topic." },
  );
  const textOf = ({ group, topic }) => `${group} ${topic}`;
  const list = new NamedList(table, ["broker", "queues"], { size: PAGE, query: { states: 1 }, textOf, signal });
  const [problems, note] = [h("div"), h("div")];
  const title = h("div.title", {}, h("h1", {}, "Queues"), h("div.tools", {}, list.filter.element));
  page.append(title, problems, table.element, list.pages, note);
  poll(3000, signal, async () => {
    const recogniseAll = (queues) => Promise.all(queues.map((item) => recognise(item, signal)));
    const listed = await list.load(recogniseAll);
    const { queues } = await get(["broker", "queues"], { query: { problems: 1, limit: PAGE }, signal });
    const fullName = (item) => (taskQueue(item) ? item.topic : `${item.group} on ${item.topic}`);
    const link = (item) => [h("a", { href: queueUrl(item) }, fullName(item)), " is "];
    const notices = (await recogniseAll(queues)).flatMap((item) => problemNotices(item, link(item)));
    show(problems, notices.slice(0, SHOWN_PROBLEMS));
    show(note, listed.some(isRetaining) && retainingNote("Queues marked as retaining have"));
  });
}

const problemNotices = ({ problems = [] }, subject = ["This queue is "]) =>
  problems
    .filter(({ kind }) => kind !== "retaining")
    .map(({ kind, message }) => h("div.notice", {}, ...subject, `${kind}: ${message}.`));

async function queueView({ page, path: [topic, group], query, signal }) {
  const state = [...Object.keys(STATES), "dead"].find((name) => name === query.get("state")) ?? "";
  const path = ["broker", "queue", topic, group];
  const describe = async () => recognise(await get(path, { query: { limit: 1, states: 1, history: 1 }, signal }), signal);
  const [head, pausing, tab, outcome] = [h("div"), h("div.buttons"), h("section"), h("div.outcome")];
  const [workers, members, chart] = [workerList(), memberList(), attemptChart()];
  let info = await describe();
  const queue = { topic, group, path, signal, title: queueTitle(info), hasTasks: taskQueue(info) !== null, latest: () => info };
  const backlog = backlogSection(queue);
  const settings = queueSettings(queue);
  const control = (label, verb) => action(label, () => write("POST", [...path, verb]), { where: outcome });
  const [pause, resume] = [control("Pause", "pause"), control("Resume", "resume")];
  const attempts = h("section", {}, chart.element);
  members.element.hidden = true;
  settings.refresh(info);
  page.append(h("p.breadcrumbs", {}, queueBreadcrumbs(info)), h("div.title", {}, h("h1", {}, queue.title), pausing), outcome);
  page.append(head, attempts, tab, backlog.element, workers.element, members.element, h("h2", {}, "Configuration"));
  page.append(...settings.elements, purgeSection(queue), deleteSection(queue));

  let [jobs, letters] = [null, null];
  poll(2000, signal, async () => {
    info = await describe();
    const consumers = isForConsumers(info) ? await describeConsumers(queue) : null;
    const note = isRetaining(info) && retainingNote("This queue is retaining records: it has");
    const isHeld = info.held_ms > 0;
    const notices = [problemNotices(info), info.paused && pausedNotice(), isHeld && heldNotice(info)];
    show(head, notices, consumers && consumerNotices(group, consumers), queueStats(info, consumers), note);
    show(pausing, (info.paused || isHeld) && resume, !info.paused && !consumers && pause);
    attempts.hidden = workers.element.hidden = consumers !== null;
    members.element.hidden = consumers === null;
    workers.update(info.recent_workers ?? []);
    members.update(consumers?.members ?? []);
    settings.refresh(info);
    chart.update((info.history ?? []).map((item) => ({ ...item, time: item.start_ms + item.duration_ms })), HISTORY_MS);
    if (!jobs || letters !== info.dead_letter) {
      letters = info.dead_letter;
      jobs = state === "dead" ? deadLetters(queue, letters) : unfinishedJobs(queue, state, letters);
      const heading = h("h2", {}, "Jobs");
      tab.replaceChildren(queue.hasTasks ? h("div.title", {}, heading, taskFilter()) : heading, stateTabs(state), jobs.element);
    }
    await Promise.all([jobs.load(), backlog.load(info)]);
  });
}

/** Return the `members`, `problems` and `lag_seconds` of the group whose consumers do a queue's work. */
async function describeConsumers({ topic, group, signal }) {
  const described = await get(["broker", "groups", group], { signal }).catch(nullIfMissing);
  return {
    members: described?.members ?? [],
    problems: described?.problems?.filter((problem) => (problem.topic ?? topic) === topic),
    lag_seconds: described?.topics.find((item) => item.topic === topic)?.lag_seconds,
  };
}

const consumerNotices = (group, consumers) => [
  groupProblems(consumers, "Its group"),
  h("p.quiet", {}, "This queue only holds the dead letters of the group ", h("a", { href: groupUrl(group) }, group), "."),
];

const pausedNotice = () =>
  h("div.notice.forbidden", {}, h("strong", {}, "This queue is paused. "), "Workers receive no jobs until you resume it.");

function heldNotice({ held_ms: heldMs }) {
  const effect = `Workers receive no jobs for another ${holdTime(heldMs)}, unless you resume it.`;
  return h("div.notice.forbidden", {}, h("strong", {}, "This queue is held. "), effect);
}

function attemptChart() {
  // The last interval may just have begun, when a single attempt would look like a high rate.
  const line = (name, field) => ({ name, of: (item) => (60_000 * item[field]) / Math.max(5000, item.duration_ms) });
  return new Chart("Attempts per minute", [line("acknowledged", "acked"), line("failed", "failed")], short);
}

/** Create the list of busy and recent workers, with the longest-running job first. Return its `element` and `update`. */
function workerList() {
  const polled = ({ polled_ms_ago: ago }) => `${duration(Math.max(1, Math.round(ago / 1000)) * 1000)} ago`;
  const table = new Table(
    [
      { title: "Worker", kind: "wide", of: (item) => item.worker ?? "unnamed workers" },
      { title: "Jobs held", kind: "number", of: (item) => count(item.leased) },
      { title: "Longest running", kind: "number", of: runningTime },
      { title: "Last poll", kind: "number", of: polled },
    ],
    { key: (item) => item.worker, empty: "No worker has polled the leader in the last 5 minutes." },
  );
  const others = h("p.quiet");
  const update = (workers) => {
    const sorted = workers.toSorted((one, other) => (other.running_ms ?? -1) - (one.running_ms ?? -1));
    table.update(sorted.slice(0, SHOWN_WORKERS));
    show(others, sorted.length > SHOWN_WORKERS && `And ${count(sorted.length - SHOWN_WORKERS)} more.`);
  };
  return { element: h("section", {}, h("h2", {}, "Workers"), table.element, others), update };
}

function deleteSection({ path, title, latest }) {
  const outcome = h("div.outcome");
  const remove = async () => {
    const workers = latest().recent_workers?.length;
    const consequence = [
      "A running worker would start the queue again from the beginning of the topic, and repeat finished jobs.",
      workers ? ` ${plural(workers, "worker")} used it in the last 5 minutes.` : "",
    ];
    const forConsumers = "Its dead letters can then no longer be listed or redriven. The group's offsets are kept.";
    const text = isForConsumers(latest()) ? forConsumers : consequence.join("");
    if (!(await askToConfirm(`Delete ${title}?`, text, "Delete", { name: title }))) return;
    if (await deleteProgress(path, title)) location.hash = "#/queues";
  };
  const about = h("p", {}, "Delete this queue's settings and progress. The records and the group's other queues are kept.");
  const button = action("Delete queue", remove, { kind: "danger", where: outcome });
  return h("section.danger", {}, h("h2", {}, "Delete"), about, button, outcome);
}

function purgeSection({ path, title, signal }) {
  const outcome = h("div.outcome");
  const purge = action(
    "Purge queue",
    async () => {
      const jobs = (info) => `${info.filter ? "up to " : ""}${plural(unfinishedCount(info), "job")}`;
      const amount = (info) => h("p", {}, `It will skip ${jobs(info)}, and any that arrive before you confirm.`);
      const details = get(path, { query: { limit: 1 }, signal }).then(amount);
      const lost = "This queue will never deliver its unfinished jobs, even those that are leased. The records are kept.";
      if (!(await askToConfirm(`Purge ${title}?`, lost, "Purge", { name: title, details }))) return;
      notify(`${plural((await write("POST", [...path, "purge"])).purged, "record")} purged.`);
    },
    { kind: "danger", where: outcome },
  );
  return h("section.danger", {}, h("h2", {}, "Purge"), h("p", {}, "Skip all records now in the topic."), purge, outcome);
}

const ORDERS = { none: "none", key: "by key", partition: "by partition" };

const longestRunning = ({ recent_workers: workers = [] }) => Math.max(...workers.map((item) => item.running_ms ?? -1));

const attemptLimit = (info) => (isForConsumers(info) ? "counted by the group's consumers" : (info.max_attempts ?? "no limit"));

function limitProperties({ limits, limited }) {
  const badge = (kind) => (limited === kind ? [" ", h("span.badge", {}, "reached")] : []);
  return [
    limits?.concurrency && ["Concurrency limit", count(limits.concurrency), ...badge("concurrency")],
    limits?.rate && ["Rate limit", `${count(limits.rate)} per ${duration(limits.period_ms)}`, ...badge("rate")],
  ];
}

const queueStats = (info, consumers) =>
  properties([
    ...Object.entries(STATES).map(([state, title]) => [title, stateCount(info, state)]),
    ["Dead letters", deadBadge(info)],
    info.dead > 0 && ["Total dead letters", count(info.dead)],
    info.removed > 0 && ["Lost to retention", problemCount(info.removed)],
    ["Time lag", lagText((consumers ?? info).lag_seconds)],
    ["Oldest record", duration(info.oldest_ms)],
    !consumers && ["Acknowledged since restart or failover", count(info.acked_attempts)],
    !consumers && ["Failed attempts since restart or failover", count(info.failed_attempts)],
    longestRunning(info) >= 0 && ["Longest running", runningTime({ running_ms: longestRunning(info) })],
    taskQueue(info) && ["Topic", topicLink(info.topic)],
    ["Ordering", ORDERS[info.order]],
    taskQueue(info) ? ["Retries", attemptsText(info)] : ["Maximum attempts", attemptLimit(info)],
    ...limitProperties(info),
    info.filter?.key_prefix && ["Key prefix filter", info.filter.key_prefix],
    info.filter?.header && ["Header filter", info.filter.header],
    info.workers && ["Workers", count(new Set(info.workers.filter(Boolean)).size)],
  ]);
