// Consumer group views: committed offsets, lag, members, offset reset and deletion.

import { followerNote } from "../cluster/cluster.js";
import { deadBadge } from "../queues/queue_parts.js";
import { action, askToConfirm, form, sheet } from "../shared/actions.js";
import { get, listAll, write } from "../shared/api.js";
import { ago, count, dateTime, h, lagText, plural, show, sum, TIME_LABEL } from "../shared/dom.js";
import { fetchEffect, figure, UNCOUNTED } from "../shared/effects.js";
import { ChoiceField, dropdown, field } from "../shared/fields.js";
import { deleteProgress } from "../shared/forcing.js";
import { groupUrl, queueUrl, recordUrl, topicLink } from "../shared/location.js";
import { resultNotice } from "../shared/notifications.js";
import { NamedList } from "../shared/paging.js";
import { problemCount, properties, Table } from "../shared/parts.js";
import { poll } from "../shared/polling.js";

const PAGE = 1000;
const SHOWN_PROBLEMS = 20;
const MAX_TOPICS_ASKED = 10;

export const groupsView = (route) => (route.path.length ? groupView(route) : listView(route));

const REDRIVE_SUFFIX = ".redrive";

/** Say what a group is for if the node has created it to track a queue's dead letters, or else return null. */
function redriveRole(group) {
  if (!group.endsWith(REDRIVE_SUFFIX)) return null;
  const queue = group.slice(0, -REDRIVE_SUFFIX.length);
  const effect = "If it is deleted or rewound, those become dead letters again, and a redrive repeats them.";
  return `This group records which dead letters of ${queue} have been redriven or discarded. ${effect}`;
}

const nameOf = ({ group }) => [
  h("a", { href: groupUrl(group) }, group),
  redriveRole(group) && [" ", h("span.badge", { title: redriveRole(group) }, "tracks redrives")],
];

/** Create a notice for each of a group's problems. */
export const groupProblems = ({ problems = [] }, subject = "This group") =>
  problems.map(({ kind, message }) => h("div.notice", {}, subject, ` is ${kind.replace("_", " ")}: ${message}.`));

/** Return the columns for a group's lag. `figures` returns an item's `lag`, `lag_seconds` and `removed`. */
const lagColumns = (figures = (item) => item) =>
  [
    ["Lag", "lag", count],
    ["Time lag", "lag_seconds", lagText],
    ["Lost to retention", "removed", problemCount],
  ].map(([title, name, format]) => ({
    title,
    kind: "number",
    of: (item) => format(figures(item)[name]),
    by: (item) => figures(item)[name] ?? 0,
  }));

/** Return a group's lag from the metrics, where a queue has its own series. The time lag is that of the slowest topic. */
function lagIn(reading, group) {
  const values = (...names) =>
    names.flatMap((name) => reading?.series(name, { group }) ?? []).map(({ value }) => value);
  const records = values("ayder_group_lag_records");
  if (!records.length) return {};
  return {
    lag: sum(records, Number),
    lag_seconds: Math.max(0, ...values("ayder_group_lag_seconds", "ayder_queue_lag_seconds")),
    removed: sum(values("ayder_group_removed_records_total", "ayder_queue_removed_records_total"), Number),
  };
}

function listView({ page, signal, monitor }) {
  const table = new Table(
    [
      { title: "Group", kind: "wide", of: nameOf, by: ({ group }) => group },
      { title: "Committed partitions", kind: "number", of: (item) => count(item.partitions), by: (item) => item.partitions },
      ...lagColumns(({ group }) => lagIn(monitor.reading, group)),
    ],
    { key: (item) => item.group, empty: "No consumer groups found. A group is created when it first reads a topic." },
  );
  const list = new NamedList(table, ["broker", "groups"], { size: PAGE, textOf: ({ group }) => group, signal });
  const problems = h("div");
  const title = h("div.title", {}, h("h1", {}, "Consumer groups"), h("div.tools", {}, list.filter.element));
  page.append(title, problems, table.element, list.pages);
  page.append(followerNote(monitor, signal, "the lag of groups that have not committed, or that read rocket topics"));
  monitor.follow(signal, () => table.items.length && table.update());
  poll(5000, signal, async () => {
    await list.load();
    const troubled = await get(["broker", "groups"], { query: { problems: 1, limit: SHOWN_PROBLEMS }, signal });
    show(problems, troubled.groups.flatMap((item) => groupProblems(item, nameOf(item))).slice(0, SHOWN_PROBLEMS));
  });
}

/** Show the groups that read one topic. */
export function topicGroupsView({ page, topic, signal }) {
  const table = new Table(
    [
      { title: "Group", kind: "wide", of: nameOf, by: ({ group }) => group },
      { title: "Committed partitions", kind: "number", of: (item) => count(item.partitions), by: (item) => item.partitions },
      ...lagColumns(),
    ],
    { key: (item) => item.group, empty: "No group reads this topic." },
  );
  page.append(table.element);
  poll(3000, signal, async () => {
    table.update(await listAll(["broker", "groups"], signal, { topic: topic.name }));
  });
}

// A group with no committed offset in a partition starts at the log start.
const next = ({ committed_offset: last, log_start_offset: start }) => Math.max((last ?? -1) + 1, start);
const progress = ({ log_start_offset: start, high_watermark: end, lag }) => (end > start ? 1 - lag / (end - start) : 1);

const percentage = (item) => `${Math.floor(progress(item) * 100)}%`;

function groupView({ page, path: [group], signal }) {
  const head = h("div");
  const table = new Table(
    [
      { title: "Topic", kind: "wide", of: ({ topic }) => topicLink(topic), by: ({ topic }) => topic },
      { title: "Partition", kind: "number", of: (item) => item.partition, by: (item) => item.partition },
      { title: "Next offset", kind: "number", of: (item) => at(item, next(item)), by: next },
      { title: "High watermark", kind: "number", of: (item) => count(item.high_watermark), by: (item) => item.high_watermark },
      { title: "Lag", kind: "number", of: (item) => count(item.lag), by: (item) => item.lag },
      {
        title: "Processed",
        of: (item) => h("meter", { min: 0, max: 1, value: progress(item), title: percentage(item) }),
        by: progress,
      },
      { title: "Last commit", of: ({ committed_at_ms: time }) => ago(time), by: (item) => item.committed_at_ms ?? 0 },
    ],
    { key: (item) => `${item.topic} ${item.partition}` },
  );
  const members = memberList();
  const reset = resetForm(group);
  const resetSheet = sheet("Reset offsets", reset.element);
  resetSheet.hidden = true; // until the form has a topic to offer
  const load = async () => {
    const latest = await get(["broker", "groups", group], { signal });
    const { lag, lag_seconds: seconds, removed, partitions } = latest;
    table.update(partitions);
    members.update(latest.members);
    const topics = [...new Set(partitions.map(({ topic }) => topic))];
    reset.addTopics(topics);
    resetSheet.hidden = !topics.length;
    const queues = (await queuesOf(group, topics, signal)).filter((queue) => queue.dead_letter);
    const deadLink = (queue) => h("a", { href: `${queueUrl(queue)}?state=dead` }, deadBadge(queue));
    show(
      head,
      redriveRole(group) && h("p.quiet", {}, redriveRole(group)),
      groupProblems(latest),
      properties([
        ["Lag", plural(lag, "record")],
        ["Time lag", lagText(seconds)],
        ["Lost to retention", problemCount(removed)],
        ...queues.map((queue) => [topics.length > 1 ? `Dead letters of ${queue.topic}` : "Dead letters", deadLink(queue)]),
        ["Topics", count(topics.length)],
        ["Partitions", count(partitions.length)],
      ]),
    );
  };
  page.append(
    h("p.breadcrumbs", {}, h("a", { href: "#/groups" }, "Consumer groups"), " /"),
    h("div.title", {}, h("h1", {}, group), resetSheet),
    head,
    table.element,
    members.element,
    deleteSection(group),
  );
  poll(2000, signal, load);
}

async function queuesOf(group, topics, signal) {
  const queries = topics.length > MAX_TOPICS_ASKED ? [{}] : topics.map((topic) => ({ topic }));
  const lists = await Promise.all(queries.map((query) => listAll(["broker", "queues"], signal, query)));
  return lists.flat().filter((queue) => queue.group === group);
}

/** Create the list of the running consumers that share the partitions. Return its `element` and `update`. */
export function memberList() {
  const ownedBy = ({ partitions }) => {
    const lines = Object.entries(partitions).map(([topic, numbers]) => h("div", {}, topicLink(topic), `: ${numbers.join(", ")}`));
    return lines.length ? h("div", {}, lines) : "none";
  };
  const table = new Table(
    [
      { title: "Member", kind: "wide", of: ({ member }) => member },
      { title: "Partitions", kind: "text", of: ownedBy },
    ],
    { key: ({ member }) => member, empty: "No running consumer shares this group's partitions." },
  );
  const element = h("section.members", {}, h("h2", {}, "Members"), table.element);
  return { element, update: (members) => table.update(members) };
}

const at = ({ topic, partition }, offset) => h("a", { href: recordUrl(topic, { partition, offset }) }, count(offset));

/** Create the form that resets a group's offsets in one or all partitions of a topic. Return its `element` and `addTopics`. */
function resetForm(group) {
  const topic = new ChoiceField("Topic", []);
  const partition = h("input", { type: "number", min: 0, placeholder: "all" });
  const to = dropdown(
    [
      ["earliest", "earliest offset"],
      ["latest", "latest offset (skip existing records)"],
      ["offset", "offset"],
      ["time", "time"],
    ],
    "earliest",
  );
  const offset = h("input", { type: "number", min: 0, value: 0, required: true });
  const time = h("input", { type: "datetime-local", step: 1, required: true });
  const [offsetField, timeField] = [field("Offset", offset), field(TIME_LABEL, time)];
  const choose = () => {
    for (const [name, element, input] of [
      ["offset", offsetField, offset],
      ["time", timeField, time],
    ]) {
      element.hidden = to.value !== name;
      input.disabled = element.hidden;
    }
  };
  to.addEventListener("change", choose);
  choose();
  const where = [topic.element, field("Partition", partition), field("Reset to", to), offsetField, timeField];
  const parts = h("div.fields", {}, where);
  const element = form([parts], "Reset", async (outcome) => {
    const where = partition.value ? `partition ${partition.value} of ${topic.value}` : `all partitions of ${topic.value}`;
    const targets = { offset: `offset ${offset.value}`, time: dateTime(new Date(time.value).getTime()) };
    const target = targets[to.value] ?? to.selectedOptions[0].text;
    const instant = time.value && new Date(time.value).toISOString();
    const positions = { offset: `offset:${offset.valueAsNumber}`, time: `time:${instant}` };
    const only = partition.value ? { partition: Number(partition.value) } : {};
    const body = { topic: topic.value, to: positions[to.value] ?? to.value, ...only };
    const path = ["broker", "groups", group, "reset"];
    const effect = await fetchEffect(path, body);
    const advice =
      redriveRole(group) ?? "Consumers that share follow the reset. Stop any others first, or their commits will undo it.";
    const consequence = `Resets ${where} to ${target}. ${describeReset(effect)} ${advice}`;
    if (!(await askToConfirm(`Reset ${group}?`, consequence, "Reset"))) return;
    await write("POST", path, { body: { ...body, end_cursor: effect?.end_cursor } });
    show(outcome, resultNotice(`Reset ${group} to ${target}.`));
  });
  return { element, addTopics: (names) => topic.addOptions(names) };
}

function describeReset(effect) {
  if (!effect) return `That skips records, or repeats them. ${UNCOUNTED}`;
  if (effect.is_queue) {
    const skipped = figure(effect, "skipped", "unfinished job");
    return `The queue will skip ${skipped}, and ${figure(effect, "repeated", "finished job")} will run again.`;
  }
  return `The group will skip ${figure(effect, "skipped", "record")} and read ${figure(effect, "repeated", "record")} again.`;
}

/** Return elements that list the group's queues if it has several, because they may belong to different applications. */
async function sharedQueues(group) {
  const queues = (await listAll(["broker", "queues"])).filter((queue) => queue.group === group);
  if (queues.length < 2) return [];
  return [
    h("p", {}, `It has queues in ${plural(queues.length, "topic")}, whose workers will run the finished jobs again:`),
    h("ul", {}, ...queues.map(({ topic }) => h("li", {}, topic))),
    h("p", {}, "To delete a single queue, run ", h("code", {}, `ayder queue rm TOPIC ${group}`), "."),
  ];
}

async function describeProgress(group) {
  const { lag, members } = await get(["broker", "groups", group]);
  const replay = ` Its ${plural(members.length, "running member")} would replay everything from the oldest record.`;
  return h("p", {}, `It has ${plural(lag, "record")} left to process.`, members.length > 0 && replay);
}

function deleteSection(group) {
  const outcome = h("div.outcome");
  const remove = action(
    "Delete group",
    async () => {
      const consequence = [
        group === "sqs" && "Every SQS queue belongs to this group and will be deleted.",
        redriveRole(group),
        "The group's queues and offsets will be deleted. A new group with this name starts from scratch.",
      ];
      const options = { name: group, details: Promise.all([describeProgress(group), sharedQueues(group)]) };
      if (!(await askToConfirm(`Delete ${group}?`, consequence.filter(Boolean).join(" "), "Delete group", options))) return;
      if (await deleteProgress(["broker", "groups", group], group)) location.hash = "#/groups";
    },
    { kind: "danger", where: outcome },
  );
  const note = h("p", {}, "Deleting a group does not delete any records.");
  return h("section.danger", {}, h("h2", {}, "Delete"), note, remove, outcome);
}
