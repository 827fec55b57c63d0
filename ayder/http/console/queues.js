// Queue views: ready, in-flight and delayed records, settings, dead letters and purging.

import { call, get, poll } from "./api.js";
import { count, duration, h, plural, show } from "./dom.js";
import { deadLetters } from "./dead_letters.js";
import { action, askToConfirm, dropdown, field, filterField, form, notify, properties, Table } from "./parts.js";

const SHOWN = 100;
const SHOWN_PROBLEMS = 20;

export const queuesView = (route) => (route.path.length === 2 ? queueView(route) : listView(route));

const queueUrl = ({ topic, group }) => `#/queues/${encodeURIComponent(topic)}/${encodeURIComponent(group)}`;
const topicLink = (topic) => h("a", { href: `#/topics/${encodeURIComponent(topic)}` }, topic);

/** Extract the list of queues and their record counts from the metrics. */
function queuesIn(reading) {
  const series = (reading?.families.get("ayder_queue_ready_records") ?? []).filter(({ labels }) => labels.topic !== "_other");
  return series.map(({ labels: { group, topic } }) => {
    const value = (name) => reading.value(`ayder_queue_${name}`, { group, topic }) ?? 0;
    return {
      group,
      topic,
      ready: value("ready_records"),
      inFlight: value("in_flight_records"),
      delayed: value("delayed_records"),
      dead: value("dead_records_total"),
      oldest: value("oldest_seconds"),
    };
  });
}

async function listView({ page, signal, monitor }) {
  const number = (title, name) => ({ title, kind: "number", of: (item) => count(item[name]), by: (item) => item[name] });
  const table = new Table(
    [
      { title: "Queue", kind: "wide", of: (item) => h("a", { href: queueUrl(item) }, item.group), by: ({ group }) => group },
      { title: "Topic", of: ({ topic }) => topicLink(topic), by: ({ topic }) => topic },
      number("Ready", "ready"),
      number("In flight", "inFlight"),
      number("Delayed", "delayed"),
      { title: "Dead letters", kind: "number", of: deadBadge, by: (item) => item.dead },
      {
        title: "Oldest record",
        kind: "number",
        of: ({ oldest }) => (oldest ? duration(oldest * 1000) : "–"),
        by: (item) => item.oldest,
      },
    ],
    { key: queueUrl, empty: "No queues found. A queue is created when a worker first receives from a topic." },
  );
  let filterText = "";
  const update = () =>
    table.update(queuesIn(monitor.reading).filter(({ group, topic }) => `${group} ${topic}`.toLowerCase().includes(filterText)));
  const filter = filterField("Filter queues", (text) => {
    filterText = text;
    update();
  });
  const problems = h("div");
  page.append(h("div.title", {}, h("h1", {}, "Queues"), h("div.tools", {}, filter)), problems, table.element);
  monitor.follow(signal, update);
  await poll(5000, signal, async () => {
    const { queues } = await get(["broker", "queues"], { query: { problems: 1, limit: SHOWN_PROBLEMS }, signal });
    const link = (item) => [h("a", { href: queueUrl(item) }, `${item.group} on ${item.topic}`), " is "];
    show(problems, queues.map((item) => problemNotices(item, link(item))));
  });
}

const problemNotices = ({ problems = [] }, subject = ["This queue is "]) =>
  problems.map(({ kind, message }) => h("div.notice", {}, ...subject, `${kind}: ${message}.`));

const deadBadge = (item) => (item.dead ? h("span.badge.bad", {}, count(item.dead)) : "0");

async function queueView({ page, path: [topic, group], signal }) {
  const path = ["broker", "queue", topic, group];
  const [head, letters, outcome] = [h("div"), h("section"), h("div.outcome")];
  const record = (item) => `#/topics/${encodeURIComponent(topic)}?partition=${item.partition}&from=offset&offset=${item.offset}`;
  const table = new Table(
    [
      { title: "Record", kind: "wide", of: (item) => h("a", { href: record(item) }, `${item.partition} : ${item.offset}`) },
      { title: "State", of: stateOf },
      { title: "Attempt", kind: "number", of: (item) => count(item.attempt), by: (item) => item.attempt },
      { title: "Time left", kind: "number", of: timeLeft, by: (item) => item.ends_in_ms },
    ],
    { key: (item) => `${item.partition} ${item.offset}`, empty: "No records are in flight or delayed." },
  );
  let dead;
  const load = async () => {
    const info = await get(path, { query: { limit: SHOWN }, signal });
    table.update(info.records);
    show(head, problemNotices(info), queueStats(info));
    if (!dead || letters.dataset.topic !== (info.dead_letter ?? "")) {
      letters.dataset.topic = info.dead_letter ?? "";
      dead = deadLetters(path, info, load, signal);
      letters.replaceChildren(...dead.parts);
    }
    await dead.follow(info.dead);
  };
  const purge = action(
    "Purge queue",
    async () => {
      const lost = "This queue will skip every record now in the topic. Other groups can still read the records.";
      if (!(await askToConfirm(`Purge ${group}?`, lost, "Purge", group))) return;
      notify(`${plural((await call("POST", [...path, "purge"])).purged, "record")} purged.`);
      await load();
    },
    { kind: "danger", where: outcome },
  );
  page.append(
    h("p.breadcrumbs", {}, h("a", { href: "#/queues" }, "Queues"), " / ", topicLink(topic), " /"),
    h("h1", {}, group),
    head,
    letters,
    h("h2", {}, "In flight and delayed"),
    table.element,
    settings(path, await get(path, { query: { limit: 1 }, signal }), load),
    h("section.danger", {}, h("h2", {}, "Purge"), h("p", {}, "Skip all records now in the topic."), purge, outcome),
  );
  await poll(2000, signal, load);
}

/** Create a record's state badge. A record whose lease has expired is redelivered to the next worker that asks. */
function stateOf({ state, due, ends_in_ms: left }) {
  if (state !== "in_flight") return h("span.badge", {}, due ? "due" : state);
  return left ? h("span.badge.good", {}, "in flight") : h("span.badge.warn", {}, "lease expired");
}

const timeLeft = ({ ends_in_ms: left }) => (left ? duration(left) : "–");

const ORDERS = { none: "none", key: "by key", partition: "by partition" };

const queueStats = (info) =>
  properties([
    ["Ready", count(info.ready)],
    ["In flight", count(info.in_flight)],
    ["Delayed", count(info.delayed)],
    info.due > 0 && ["Delayed, now due", count(info.due)],
    ["Total dead letters", info.dead ? h("span.badge.bad", {}, count(info.dead)) : "0"],
    info.removed > 0 && ["Removed by retention", count(info.removed)],
    ["Oldest record", info.oldest_ms === null ? "–" : duration(info.oldest_ms)],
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
