// Topic views: the topic list, and one topic with its records, partitions, groups and settings.

import { followerNote } from "../cluster/cluster.js";
import { topicGroupsView } from "../groups/groups.js";
import { form, sheet } from "../shared/actions.js";
import { write } from "../shared/api.js";
import { bytes, count, h, plural, short, show } from "../shared/dom.js";
import { ChoiceField, fieldRow, filledValues, NumberField, TextField } from "../shared/fields.js";
import { topicUrl } from "../shared/location.js";
import { notify, warn } from "../shared/notifications.js";
import { NamedList } from "../shared/paging.js";
import { properties, Table } from "../shared/parts.js";
import { poll } from "../shared/polling.js";
import { produceView } from "./produce.js";
import { recordsView } from "./records.js";
import { retentionFields, retentionText, topicRetentionText } from "./retention.js";
import { settingsView } from "./topic_settings.js";
import { bytesIn, recordsIn, WatchedTopic } from "./watched_topic.js";

const PAGE = 1000;
const NAME_PATTERN = "[A-Za-z0-9_][A-Za-z0-9._:\\-]{0,127}";
const STORAGE = [
  ["", "default"],
  ["sealed", "sealed: on disk"],
  ["rocket", "rocket: in memory only"],
];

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
function listView({ page, signal, monitor }) {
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
  const textOf = ({ topic }) => topic;
  const list = new NamedList(table, ["broker", "topics"], { size: PAGE, query: { sizes: 1 }, textOf, signal });
  const title = h("div.title", {}, h("h1", {}, "Topics"), h("div.tools", {}, list.filter.element), newTopic());
  page.append(title, table.element, list.pages, followerNote(monitor, signal, "the rates of reads and of rocket topics"));
  monitor.follow(signal, () => table.items.length && table.update());
  poll(5000, signal, () => list.load());
}

function newTopic() {
  const fields = {
    name: new TextField("Name", { required: true, pattern: NAME_PATTERN, title: "Letters, digits and . _ - :" }),
    partitions: new NumberField("Partitions", { min: 1, max: 1024, placeholder: "default" }),
    priorities: new NumberField("Priorities", { min: 2, max: 16, placeholder: "none", hint: "Instead of partitions" }),
    storage: new ChoiceField("Storage", STORAGE),
  };
  const limits = retentionFields({ placeholder: "default", hint: "0 for no limit" });
  const parts = [fieldRow(fields.name, fields.partitions, fields.priorities), fieldRow(fields.storage, Object.values(limits))];
  const create = form(parts, "Create topic", async () => {
    const body = filledValues(fields);
    const retention = filledValues(limits);
    if (Object.keys(retention).length) body.retention = retention;
    const done = await write("POST", ["broker", "topics"], { body });
    const layout = done.priorities ? `${done.priorities} priorities` : plural(done.partitions, "partition");
    if (!done.created) warn("nothing was created, and it keeps its settings");
    notify(done.created ? `Created ${body.name} with ${layout}.` : `${body.name} already exists.`);
    location.hash = topicUrl(body.name);
  });
  return sheet("New topic", create);
}

// -- one topic ---------------------------------------------------------------------------------------------------------
const TABS = {
  records: ["Records", recordsView],
  partitions: ["Partitions", partitionsView],
  groups: ["Groups", topicGroupsView],
  produce: ["Produce", produceView],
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
  const content = h("section.panel", { tabindex: -1 });
  const queryLink = h("a", { href: `#/query?topic=${encodeURIComponent(topic)}` }, "Query");
  page.append(
    h("p.breadcrumbs", {}, h("a", { href: "#/topics" }, "Topics"), " /"),
    h("h1", {}, topic),
    head,
    h("div.tabs", {}, links, queryLink),
    content,
  );
  const watched = await WatchedTopic.open(topic, signal);
  watched.follow((info) => show(head, summary(info)));
  const [, view] = TABS[Object.hasOwn(TABS, tab) ? tab : "records"];
  await view({ ...route, page: content, topic: watched });
}

function summary(info) {
  return properties([
    [info.priorities ? "Priorities" : "Partitions", count(info.partition_count)],
    ["Records", count(recordsIn(info))],
    ["Size", bytes(bytesIn(info))],
    ["Retention", topicRetentionText(info)],
    ["Storage", info.storage === "rocket" ? h("span.badge.rocket", {}, "rocket: in memory") : "on disk"],
    info.write_mode && ["Write mode", info.write_mode],
    info.schema && [
      "Schema",
      h("a", { href: `#/schemas/${encodeURIComponent(info.schema.name)}` }, info.schema.name),
      info.schema.version ? ` version ${info.schema.version}` : "",
      ` · ${info.schema.encoding}`,
    ],
    info.epoch && ["Epoch", info.epoch],
  ]);
}

function partitionsView({ page, topic }) {
  const table = new Table(
    [
      {
        title: topic.info.priorities ? "Priority" : "Partition",
        kind: "number",
        of: ({ partition }) => h("a", { href: `${topicUrl(topic.name)}?partition=${partition}` }, partition),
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
  topic.follow((info) => table.update(info.partitions));
}
