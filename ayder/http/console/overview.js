// Overview page: cluster health, node states, the last hour's traffic and totals.

import { get, poll } from "./api.js";
import { Chart } from "./chart.js";
import { followerNote } from "./cluster.js";
import { bytes, count, dateTime, duration, h, plural, short, show, sum } from "./dom.js";
import { health, levelOf } from "./health.js";
import { setParameters } from "./location.js";
import { dropdown, problemCount, properties } from "./parts.js";

const SPANS = [
  [5, "last 5 minutes"],
  [15, "last 15 minutes"],
  [60, "last hour"],
];
const MAX_QUEUES = 1000;
const TOKEN_NEEDED = "The totals and this node's details need a token. To enter one, sign out.";

/** Return a chart's lines, given the field of the chart points that each named line shows. */
const traffic = (figures) => Object.entries(figures).map(([name, figure]) => ({ name, of: (point) => point[figure] }));
const latency = (figures) => traffic(figures).map((line) => ({ ...line, peaks: true }));

const CHARTS = [
  ["Records per second", short, traffic({ in: "records_in", out: "records_out" })],
  ["Bytes per second", bytes, traffic({ in: "bytes_in", out: "bytes_out" })],
  ["Produce latency", duration, latency({ p50: "produce_p50_ms", p99: "produce_p99_ms" })],
  ["Log write and sync latency", duration, latency({ p50: "append_p50_ms", p99: "append_p99_ms" })],
  ["Requests per second", short, traffic({ all: "requests", "4xx": "refused", "5xx": "failed" })],
  ["Log size on disk", bytes, traffic({ size: "log_bytes" })],
];

export async function overview({ page, query, signal, monitor }) {
  const charts = CHARTS.map(([title, format, lines]) => new Chart(title, lines, format));
  const span = dropdown(SPANS, query.get("minutes") ?? 60, { "aria-label": "Time range" });
  const [banner, nodes, totals, details] = [h("div", { role: "status" }), h("div.nodes"), h("section"), h("section")];
  let queues = null;
  const draw = () => {
    for (const chart of charts) chart.update(monitor.history, Number(span.value) * 60_000);
  };
  span.addEventListener("change", () => {
    setParameters({ minutes: span.value });
    draw();
  });
  page.append(
    h("h1", {}, "Overview"),
    banner,
    nodes,
    totals,
    h("div.title", {}, h("h2", {}, "Traffic on this node"), span),
    followerNote(monitor, signal, "the cluster's traffic and all consumer groups"),
    h(
      "div.charts",
      {},
      charts.map((chart) => chart.element),
    ),
    details,
  );
  const update = () => {
    show(banner, healthBanner(health(monitor)));
    if (monitor.reading) {
      show(
        nodes,
        monitor.nodes.map((item) => card(item, monitor)),
      );
      const { needsToken } = monitor.reading;
      show(totals, needsToken ? h("p.quiet", {}, TOKEN_NEEDED) : clusterTotals(monitor.reading, queues));
      show(details, needsToken ? null : nodeDetails(monitor.reading));
    }
    draw();
  };
  monitor.follow(signal, update);
  await poll(5000, signal, async () => {
    // The rest of the page must work without a leader, and with a token that may not list queues.
    queues = await get(["broker", "queues"], { query: { limit: MAX_QUEUES }, signal }).catch(() => null);
    update();
  });
}

/** Create the health banner, coloured by the most severe problem. */
function healthBanner({ level, title, problems }) {
  const [first, ...others] = problems;
  return h(
    `div.health-banner.${level}`,
    {},
    h("strong", {}, title),
    first && problemDetail(first),
    others.length
      ? h(
          "ul",
          {},
          others.map((item) => h("li", {}, h("strong", {}, item.text), problemDetail(item))),
        )
      : null,
  );
}

const problemDetail = ({ detail, href }) => [detail ? ` ${detail}` : "", href ? [" ", h("a", { href }, "Details")] : null];

function card(item, { reading, lost }) {
  const here = item.node_id === reading.node;
  const state = here && lost ? { state: "unreachable" } : item;
  const name = here || !item.http_url ? item.node_id : h("a", { href: `${item.http_url}/console/` }, item.node_id);
  const lag = item.lag_entries ? ` · ${plural(item.lag_entries, "entry", "entries")} behind` : "";
  return h(
    `div.node.${levelOf(state)}`,
    {},
    h("strong", {}, name),
    h("span.badge", { class: item.role === "leader" && "good" }, item.role),
    h("small", {}, `${state.state}${lag}${here ? " · this node" : ""}`),
  );
}

function queueTotals({ queues, next_after: more }) {
  const jobs = sum(queues, (queue) => queue.ready + queue.in_flight + queue.delayed);
  const isCounting = queues.some((queue) => queue.dead_letters === null);
  const linked = (content) => h("a", { href: "#/queues" }, content);
  return [
    ["Queues", more && "at least ", linked(count(queues.length)), ` with ${plural(jobs, "unfinished job")}`],
    ["Dead letters", (more || isCounting) && "at least ", linked(problemCount(sum(queues, (queue) => queue.dead_letters ?? 0)))],
  ];
}

function clusterTotals(reading, queues) {
  const failed = reading.value("ayder_streams_failed");
  const linked = (view, name) => h("a", { href: `#/${view}` }, count(reading.value(name)));
  // A redrive group only tracks dead letters, and has no consumer that could catch up.
  const lags = reading.series("ayder_group_lag_records").filter(({ labels }) => !labels.group.endsWith(".redrive"));
  return [
    h("h2", {}, "Totals"),
    properties([
      ["Topics", linked("topics", "ayder_topics"), ` with ${plural(reading.value("ayder_partitions"), "partition")}`],
      ["Consumer groups", linked("groups", "ayder_known_groups"), ` · lag ${count(sum(lags, ({ value }) => value))}`],
      ...(queues ? queueTotals(queues) : []),
      ["KV keys", linked("keys", "ayder_kv_user_keys"), ` · ${bytes(reading.value("ayder_kv_user_bytes"))}`],
      ["Continuous queries", linked("streams", "ayder_streams"), failed ? ` · ${count(failed)} failed` : ""],
      ["Schemas", linked("schemas", "ayder_schemas")],
    ]),
  ];
}

function nodeDetails(reading) {
  const value = (name) => reading.value(name) ?? 0;
  const cpu = reading.rate("process_cpu_seconds_total");
  const frontendCpu = reading.rate("ayder_http_frontend_cpu_seconds_total") ?? 0;
  const [payload, disk] = [value("ayder_log_payload_bytes"), value("ayder_log_bytes")];
  const started = reading.value("process_start_time_seconds"); // only Linux has the process metrics
  const { ready } = reading;
  return [
    h("h2", {}, "Storage"),
    properties([
      ["Payload size", bytes(payload)],
      ["Log size", bytes(disk), payload > 0 && ` · ${(disk / payload).toFixed(2)} × payload`],
      ["Log", `${plural(value("ayder_log_segments"), "segment")} · ${bytes(value("ayder_log_packed_bytes"))} packed`],
    ]),
    h("h2", {}, "This node"),
    properties([
      ["Term", count(ready.term)],
      ["Entries applied", `${count(ready.applied_index)} of ${count(ready.commit_index)}`],
      ["Pending writes", bytes(value("ayder_queue_bytes"))],
      ["Connections", count(value("ayder_http_active_connections"))],
      started && ["Memory", bytes(value("process_resident_memory_bytes") + value("ayder_http_frontend_memory_bytes"))],
      started && cpu !== null && ["CPU", `${Number(((cpu + frontendCpu) * 100).toPrecision(2))}% of a core`],
      started && ["Started", dateTime(started * 1000)],
    ]),
  ];
}
