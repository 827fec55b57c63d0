// Overview page: cluster health, node states, the last hour's traffic and totals.

import { Chart } from "../shared/chart.js";
import { bytes, count, dateTime, duration, h, plural, short, show } from "../shared/dom.js";
import { dropdown } from "../shared/fields.js";
import { setParameters } from "../shared/location.js";
import { properties } from "../shared/parts.js";
import { poll } from "../shared/polling.js";
import { followerNote } from "./cluster.js";
import { health, levelOf } from "./health.js";
import { fetchLists, totalsParts } from "./totals.js";

const SPANS = [
  [5, "last 5 minutes"],
  [15, "last 15 minutes"],
  [60, "last hour"],
];
const TOKEN_NEEDED = "This node's details need a token. To enter one, sign out.";
const WHOLE_NODE = "The charts and details below cover the whole node, including any topics that this token may not see.";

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

export function overviewView({ page, query, signal, monitor }) {
  const charts = CHARTS.map(([title, format, lines]) => new Chart(title, lines, format));
  const span = dropdown(SPANS, query.get("minutes") ?? 60, { "aria-label": "Time range" });
  const [banner, nodes, totals, details] = [h("div", { role: "status" }), h("div.nodes"), h("section"), h("section")];
  const scopeNote = h("p.quiet");
  let lists = {};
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
    scopeNote,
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
      show(totals, totalsParts(lists, monitor));
      show(scopeNote, monitor.isAdmin === false && WHOLE_NODE);
      show(details, monitor.reading.needsToken ? h("p.quiet", {}, TOKEN_NEEDED) : nodeDetails(monitor.reading));
    }
    draw();
  };
  monitor.follow(signal, update);
  // The health comes from the monitor, so it stays current without a leader, when these requests fail.
  totals.classList.add("polled");
  page.classList.add("monitored");
  poll(5000, signal, async () => {
    lists = await fetchLists(monitor, signal);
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

function card(item, { reading }) {
  const here = item.node_id === reading.node;
  const name = here || !item.http_url ? item.node_id : h("a", { href: `${item.http_url}/console/` }, item.node_id);
  const lag = item.lag_entries ? ` · ${plural(item.lag_entries, "entry", "entries")} behind` : "";
  return h(
    `div.node.${levelOf(item)}`,
    {},
    h("strong", {}, name),
    item.role && h("span.badge", { class: item.role === "leader" && "good" }, item.role),
    h("small", {}, `${item.state}${lag}${here ? " · this node" : ""}`),
  );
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
