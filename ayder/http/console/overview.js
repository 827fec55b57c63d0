// Overview page: cluster health, node states, the last hour's traffic and totals.

import { Chart } from "./chart.js";
import { bytes, count, dateTime, duration, h, plural, short, show } from "./dom.js";
import { health, levelOf } from "./health.js";
import { setParameters } from "./location.js";
import { dropdown, properties } from "./parts.js";

const SPANS = [
  [5, "last 5 minutes"],
  [15, "last 15 minutes"],
  [60, "last hour"],
];
const traffic = (figures) => figures.map(([name, figure]) => ({ name, of: (point) => point[figure] }));
const latency = (figures) => traffic(figures).map((line) => ({ ...line, peaks: true }));

const CHARTS = [
  [
    "Records per second",
    short,
    traffic([
      ["in", "recordsIn"],
      ["out", "recordsOut"],
    ]),
  ],
  [
    "Bytes per second",
    bytes,
    traffic([
      ["in", "bytesIn"],
      ["out", "bytesOut"],
    ]),
  ],
  [
    "Produce latency",
    duration,
    latency([
      ["p50", "commitMedian"],
      ["p99", "commitTail"],
    ]),
  ],
  [
    "Log write and sync latency",
    duration,
    latency([
      ["p50", "fsyncMedian"],
      ["p99", "fsyncTail"],
    ]),
  ],
  [
    "Requests per second",
    short,
    traffic([
      ["all", "requests"],
      ["4xx", "refused"],
      ["5xx", "failed"],
    ]),
  ],
  ["Log size on disk", bytes, traffic([["size", "logBytes"]])],
];

export function overview({ page, query, signal, monitor }) {
  const charts = CHARTS.map(([title, format, lines]) => new Chart(title, lines, format));
  const span = dropdown(SPANS, query.get("minutes") ?? 60, { "aria-label": "Time range" });
  const [banner, nodes, totals] = [h("div", { role: "status" }), h("div.nodes"), h("section")];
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
    h("div.title", {}, h("h2", {}, "Traffic on this node"), span),
    h(
      "div.charts",
      {},
      charts.map((chart) => chart.element),
    ),
    totals,
  );
  monitor.follow(signal, () => {
    show(banner, healthBanner(health(monitor)));
    if (monitor.reading) {
      show(
        nodes,
        monitor.nodes.map((item) => card(item, monitor)),
      );
      show(totals, statistics(monitor.reading));
    }
    draw();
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

function statistics(reading) {
  const value = (name) => reading.value(name) ?? 0;
  const failed = value("ayder_streams_failed");
  const cpu = reading.rate("process_cpu_seconds_total");
  const frontendCpu = reading.rate("ayder_http_frontend_cpu_seconds_total") ?? 0;
  const [payload, disk] = [value("ayder_log_payload_bytes"), value("ayder_log_bytes")];
  const { ready } = reading;
  const linked = (view, name) => h("a", { href: `#/${view}` }, count(value(name)));
  return [
    h("h2", {}, "Totals"),
    properties([
      ["Topics", linked("topics", "ayder_topics"), ` with ${plural(value("ayder_partitions"), "partition")}`],
      ["Consumer groups", linked("groups", "ayder_consumer_groups"), ` · lag ${count(value("ayder_group_lag_records"))}`],
      ["KV keys", linked("keys", "ayder_kv_keys"), ` · ${bytes(value("ayder_kv_live_bytes"))}`],
      ["Continuous queries", linked("streams", "ayder_streams"), failed ? ` · ${count(failed)} failed` : ""],
      ["Schemas", linked("schemas", "ayder_schemas")],
    ]),
    h("h2", {}, "Storage"),
    properties([
      ["Payload size", bytes(payload)],
      ["Disk use", bytes(disk), payload > 0 && ` · ${(disk / payload).toFixed(2)} × payload`],
      ["Log", `${plural(value("ayder_log_segments"), "segment")} · ${bytes(value("ayder_log_packed_bytes"))} packed`],
    ]),
    h("h2", {}, "This node"),
    properties([
      ["Term", count(ready.term)],
      ["Entries applied", `${count(ready.applied_index)} of ${count(ready.commit_index)}`],
      ["Pending writes", bytes(value("ayder_queue_bytes"))],
      ["Connections", count(value("ayder_http_active_connections"))],
      ["Memory", bytes(value("process_resident_memory_bytes") + value("ayder_http_frontend_memory_bytes"))],
      cpu !== null && ["CPU", `${Number(((cpu + frontendCpu) * 100).toPrecision(2))}% of a core`],
      ["Started", dateTime(value("process_start_time_seconds") * 1000).slice(0, 19)],
    ]),
  ];
}
