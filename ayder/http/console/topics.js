// Topic views: the topic list, and one topic with its records, partitions, groups and settings.

import { call, get, poll } from "./api.js";
import { followerNote } from "./cluster.js";
import { bytes, count, h, plural, short, show, sum } from "./dom.js";
import { groupsOfTopic } from "./groups.js";
import { topicUrl } from "./location.js";
import {
  action,
  askToConfirm,
  dropdown,
  errorNotice,
  field,
  filterField,
  form,
  notify,
  pageLinks,
  properties,
  Table,
} from "./parts.js";
import { produceForm } from "./produce.js";
import { recordsView } from "./records.js";
import { retentionFields, retentionForm, retentionText } from "./retention.js";
import { topicSchema } from "./topic_schema.js";

const PAGE = 1000;

export function topicsView(route) {
  const { path } = route;
  return path.length ? topicView(route) : listView(route);
}

const perSecond = (rate) => (rate === null ? "–" : short(rate)); // a rate needs two readings

/** Link to a topic, with a badge if it has priorities or is held only in memory. */
const nameOf = ({ topic, storage, priorities }) => [
  h("a", { href: topicUrl(topic) }, topic),
  priorities && [" ", h("span.badge", { title: "Queues deliver higher partitions first" }, "priorities")],
  storage === "rocket" && [" ", h("span.badge.rocket", { title: "Held only in the leader's memory, not on disk" }, "rocket")],
];

// -- topic list --------------------------------------------------------------------------------------------------------
async function listView({ page, query, signal, monitor }) {
  const rate = (topic, name) => monitor.reading?.rate(`ayder_topic_${name}_total`, { topic }) ?? null;
  const number = (title, by, format = count) => ({ title, kind: "number", of: (item) => format(by(item)), by });
  const table = new Table(
    [
      { title: "Topic", kind: "wide", of: nameOf, by: ({ topic }) => topic },
      number("Partitions", (item) => item.partitions),
      number("Records", (item) => item.records),
      number("Size", (item) => item.bytes, bytes),
      number("In / s", ({ topic }) => rate(topic, "records_in"), perSecond),
      number("Out / s", ({ topic }) => rate(topic, "records_out"), perSecond),
      {
        title: "Retention",
        of: (item) => retentionText(item.retention_applied),
        by: (item) => item.retention_applied.ttl_ms || Infinity,
      },
    ],
    { key: (item) => item.topic, empty: "No topics found. Choose New topic, or produce a record to create one." },
  );
  const more = h("p.buttons");
  const after = query.get("after");
  let topics = null;
  const update = () => topics && table.update(topics.filter(({ topic }) => filter.matches(topic)));
  const filter = filterField("Filter topics", update);
  page.append(h("div.title", {}, h("h1", {}, "Topics"), h("div.tools", {}, filter.element), newTopic()), table.element, more);
  page.append(followerNote(monitor, signal, "the rates of reads and of rocket topics"));
  monitor.follow(signal, update);
  await poll(5000, signal, async () => {
    const listed = await get(["broker", "topics"], { query: { limit: PAGE, after, sizes: 1 }, signal });
    topics = listed.topics;
    update();
    show(more, pageLinks(listed.next_after));
  });
}

function newTopic() {
  const name = h("input", {
    required: true,
    pattern: "[A-Za-z0-9_][A-Za-z0-9._:\\-]{0,127}",
    autocomplete: "off",
    spellcheck: "false",
    title: "Letters, digits and . _ - :",
  });
  const partitions = h("input", { type: "number", min: 1, max: 1024, placeholder: "default" });
  const priorities = h("input", { type: "number", min: 2, max: 16, placeholder: "none" });
  const storage = dropdown(
    [
      ["sealed", "sealed: on disk"],
      ["rocket", "rocket: in memory only"],
    ],
    "sealed",
  );
  const [age, size] = retentionFields("default");
  const parts = [
    h(
      "div.fields",
      {},
      field("Name", name),
      field("Partitions", partitions),
      field("Priorities", priorities, "Instead of partitions"),
    ),
    h("div.fields", {}, field("Storage", storage), age.field, size.field),
  ];
  const sheet = form(parts, "Create topic", async () => {
    const body = { name: name.value, storage: storage.value, retention: { ttl_ms: age.value(), max_bytes: size.value() } };
    if (partitions.value) body.partitions = Number(partitions.value);
    if (priorities.value) body.priorities = Number(priorities.value);
    const done = await call("POST", ["broker", "topics"], { body });
    const layout = done.priorities ? `${done.priorities} priorities` : plural(done.partitions, "partition");
    notify(done.created ? `Created ${name.value} with ${layout}.` : `${name.value} already exists, and keeps its settings.`);
    location.hash = topicUrl(name.value);
  });
  return h("details.sheet", {}, h("summary.button", {}, "New topic"), sheet);
}

// -- one topic ---------------------------------------------------------------------------------------------------------
const TABS = {
  records: ["Records", recordsView],
  partitions: ["Partitions", partitionsView],
  groups: ["Groups", groupsOfTopic],
  produce: ["Produce", produceForm],
  settings: ["Settings", settingsView],
};

async function topicView(route) {
  const {
    page,
    path: [topic, tab = "records"],
    signal,
  } = route;
  const head = h("div");
  const links = Object.entries(TABS).map(([name, [title]]) =>
    h("a", { href: topicUrl(topic, name), "aria-current": name === tab ? "page" : null }, title),
  );
  const content = h("section");
  const queryLink = h("a", { href: `#/query?topic=${encodeURIComponent(topic)}` }, "Query");
  page.append(
    h("p.breadcrumbs", {}, h("a", { href: "#/topics" }, "Topics"), " /"),
    h("h1", {}, topic),
    head,
    h("div.tabs", {}, links, queryLink),
    content,
  );
  const info = await get(["broker", "topics", topic], { signal });
  show(head, summary(info));
  const [, view] = TABS[Object.hasOwn(TABS, tab) ? tab : "records"];
  let latest = info;
  poll(2000, signal, async () => {
    latest = await get(["broker", "topics", topic], { signal });
    show(head, summary(latest));
  }).catch((error) => {
    if (!signal.aborted) show(head, errorNotice(error));
  });
  await view({ ...route, page: content, topic, info, latestInfo: () => latest });
}

const recordsIn = (info) => sum(info.partitions, (item) => item.high_watermark - item.log_start_offset);
const bytesIn = (info) => sum(info.partitions, (item) => item.bytes);

function summary(info) {
  return properties([
    [info.priorities ? "Priorities" : "Partitions", count(info.partition_count)],
    ["Records", count(recordsIn(info))],
    ["Size", bytes(bytesIn(info))],
    ["Retention", retentionText(info.partitions[0].retention)],
    ["Storage", info.storage === "rocket" ? h("span.badge.rocket", {}, "rocket: in memory") : "on disk"],
    info.write_mode && ["Write mode", info.write_mode],
    info.schema && [
      "Schema",
      h("a", { href: `#/schemas/${encodeURIComponent(info.schema.name)}` }, info.schema.name),
      info.schema.version ? ` version ${info.schema.version}` : "",
    ],
    info.epoch && ["Epoch", info.epoch],
  ]);
}

async function partitionsView({ page, topic, info, signal }) {
  const table = new Table(
    [
      {
        title: info.priorities ? "Priority" : "Partition",
        kind: "number",
        of: ({ partition }) => h("a", { href: `${topicUrl(topic)}?partition=${partition}` }, partition),
      },
      { title: "First offset", kind: "number", of: (item) => count(item.log_start_offset), by: (item) => item.log_start_offset },
      { title: "Next offset", kind: "number", of: (item) => count(item.high_watermark), by: (item) => item.high_watermark },
      { title: "Records", kind: "number", of: (item) => count(item.high_watermark - item.log_start_offset) },
      { title: "Size", kind: "number", of: (item) => bytes(item.bytes), by: (item) => item.bytes },
      { title: "Retention", of: (item) => retentionText(item.retention) },
    ],
    { key: (item) => item.partition },
  );
  page.append(table.element);
  await poll(2000, signal, async () => table.update((await get(["broker", "topics", topic], { signal })).partitions));
}

function partitionsForm(topic, info) {
  if (info.priorities) {
    const fixed = `This topic has one partition for each of its ${info.priorities} priorities. Their number cannot be changed.`;
    return h("section", {}, h("h2", {}, "Partitions"), h("p", {}, fixed));
  }
  const minimum = info.partition_count;
  const number = h("input", { type: "number", min: minimum, max: 1024, value: minimum, required: true });
  const moves = h("p", {}, "Partitions can be added but not removed. Adding them can change which partition a key maps to.");
  const parts = [h("h2", {}, "Partitions"), moves, field("Number of partitions", number)];
  return form(parts, "Set partitions", async () => {
    const done = await call("PUT", ["broker", "topics", topic], { body: { partitions: Number(number.value) } });
    notify(`${topic} ${done.changed ? "now" : "already"} has ${plural(done.partitions, "partition")}.`);
  });
}

async function settingsView({ page, topic, info, latestInfo, signal }) {
  const outcome = h("div.outcome");
  const remove = action(
    "Delete topic",
    async () => {
      const current = latestInfo();
      const amount = `${plural(recordsIn(current), "record")} (${bytes(bytesIn(current))})`;
      const lost = `${amount} will be deleted, with the topic's queues, committed offsets and idempotency keys.`;
      if (!(await askToConfirm(`Delete ${topic}?`, lost, "Delete topic", { name: topic }))) return;
      await call("DELETE", ["broker", "topics", topic]);
      notify(`${topic} was deleted.`);
      location.hash = "#/topics";
    },
    { kind: "danger", where: outcome },
  );
  page.append(
    retentionForm(topic, info.partitions[0].retention, signal),
    partitionsForm(topic, info),
    await topicSchema(topic, info.schema, signal).catch(errorNotice),
    h("section.danger", {}, h("h2", {}, "Delete"), h("p", {}, "Deleting a topic cannot be undone."), remove, outcome),
  );
}
