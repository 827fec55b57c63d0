// Polls the node's metrics every two seconds while the tab is visible, and derives rates and chart history.

import { fetchHistory, fetchStatus, get } from "../shared/api.js";
import { repeat } from "../shared/polling.js";

const INTERVAL_MS = 2000;
const HISTORY_MS = 60 * 60_000;
const HISTORY_INTERVAL_MS = 10_000;
const GAP_MS = 15_000;
const TIMEOUT_MS = 4000;
const NOTHING_KNOWN = { healthy: false, role: null, lag_entries: null, reason: null };
const SERIES = /^([a-z_0-9]+)(?:\{(.*)\})? (\S+)$/i;
const LABEL = /(\w+)="((?:[^"\\]|\\.)*)"/g;

/** Parse the Prometheus text format into a map from metric name to series, each `{labels, key, value}`. */
export function parseMetrics(text) {
  const families = new Map();
  for (const line of text.split("\n")) {
    const found = line.startsWith("#") ? null : SERIES.exec(line);
    if (!found) continue;
    const labels = {};
    for (const [, name, value] of (found[2] ?? "").matchAll(LABEL)) labels[name] = value.replace(/\\(.)/g, "$1");
    if (!families.has(found[1])) families.set(found[1], []);
    families.get(found[1]).push({ labels, key: found[2] ?? "", value: Number(found[3]) });
  }
  return families;
}

/** One scrape of the metrics, with rates and quantiles since the previous scrape. */
export class Reading {
  constructor({ node, ready, metrics }, previous) {
    this.time = Date.now();
    this.node = node;
    this.ready = ready;
    this.families = parseMetrics(metrics);
    this.before = previous?.families ?? new Map();
    this.seconds = previous ? (this.time - previous.time) / 1000 : 0;
  }

  /** Whether the node withheld all metrics except those of the cluster, because the request had no token. */
  get needsToken() {
    return !this.families.has("ayder_topics");
  }

  /** Whether the reading has the traffic of every topic. A token gets only that of the topics that it may see. */
  get hasAllTraffic() {
    const topics = this.series("ayder_topic_records_in_total");
    return topics.length === this.value("ayder_topics") || topics.some(({ labels }) => labels.topic === "_other");
  }

  series(name, labels = {}) {
    return (this.families.get(name) ?? []).filter((item) => hasLabels(item, labels));
  }

  /** Return the current value of a gauge or counter, summed over the matching series. */
  value(name, labels = {}) {
    const series = this.series(name, labels);
    return series.length ? series.reduce((sum, item) => sum + item.value, 0) : null;
  }

  /** Return a counter's increase per second, summed over the matching series. A counter that was reset counts from 0. */
  rate(name, labels = {}) {
    if (!this.seconds) return null;
    return this.#increase(name, labels).reduce((sum, [, increase]) => sum + increase, 0) / this.seconds;
  }

  /** Estimate a histogram quantile since the previous reading, as Prometheus does. Return null if there were no observations. */
  quantile(name, fraction) {
    const buckets = this.#increase(`${name}_bucket`, {}).map(([item, increase]) => [
      Number(item.labels.le.replace("+Inf", "Infinity")),
      increase,
    ]);
    buckets.sort(([a], [b]) => a - b);
    const wanted = fraction * (buckets.at(-1)?.[1] ?? 0);
    if (!wanted) return null;
    let [below, seen] = [0, 0];
    for (const [bound, increase] of buckets) {
      if (increase >= wanted) return bound === Infinity ? below : below + ((bound - below) * (wanted - seen)) / (increase - seen);
      [below, seen] = [bound, increase];
    }
    return below;
  }

  /** Return `[series, increase since the previous reading]` for each matching series. */
  #increase(name, labels) {
    const before = new Map((this.before.get(name) ?? []).map((item) => [item.key, item.value]));
    return this.series(name, labels).map((item) => {
      const old = before.get(item.key) ?? 0;
      return [item, item.value >= old ? item.value - old : item.value];
    });
  }
}

const hasLabels = (series, labels) => Object.entries(labels).every(([name, value]) => series.labels[name] === value);

/** Convert a reading to a chart point. */
function chartPoint(reading) {
  return {
    time: reading.time,
    records_in: reading.rate("ayder_topic_records_in_total"),
    records_out: reading.rate("ayder_topic_records_out_total"),
    bytes_in: reading.rate("ayder_topic_bytes_in_total"),
    bytes_out: reading.rate("ayder_topic_bytes_out_total"),
    requests: reading.rate("ayder_http_requests_total"),
    refused: responseRate(reading, "4xx", "401", "429"),
    failed: responseRate(reading, "5xx", "503"),
    append_p50_ms: milliseconds(reading.quantile("ayder_fsync_duration_seconds", 0.5)),
    append_p99_ms: milliseconds(reading.quantile("ayder_fsync_duration_seconds", 0.99)),
    produce_p50_ms: milliseconds(reading.quantile("ayder_commit_latency_seconds", 0.5)),
    produce_p99_ms: milliseconds(reading.quantile("ayder_commit_latency_seconds", 0.99)),
    log_bytes: reading.value("ayder_log_bytes"),
  };
}

/** Return responses per second. Status codes that have their own series are not included in their class, such as 4xx. */
const responseRate = (reading, ...codes) =>
  codes.reduce((sum, code) => sum + (reading.rate("ayder_http_responses_total", { code }) ?? 0), 0);

/** Convert the node's metrics history to chart points, in the same form as `chartPoint` returns. */
function points({ now_ms: now, figures: kept }) {
  const clockOffset = Date.now() - now; // the browser's clock may differ from the node's
  return kept.time_ms.map((time, at) => ({
    time: time + clockOffset,
    ...Object.fromEntries(Object.entries(kept).map(([name, values]) => [name, values[at]])),
  }));
}

const milliseconds = (seconds) => (seconds === null ? null : seconds * 1000);

/**
 * Polls the node while the tab is visible.
 *
 * `reading` is the latest reading, or null before the first. `lost` is the error from the last attempt, or null. `history` holds
 * the last hour's chart points, and `nodes` holds the members as the node reports them. `isAdmin` says whether the token
 * has the scope `admin`, and is null until that is known.
 */
export class Monitor extends EventTarget {
  reading = null;
  lost = null;
  history = [];
  nodes = [];
  isAdmin = null;
  #urls = new Map(); // they outlast a failure, when the links to other nodes are needed most
  #historyLoadedAt = 0;

  /** Poll until the signal aborts, dispatching a `reading` event after each attempt. */
  async run(signal) {
    const steps = [() => this.#read(signal), () => this.#readUrls(signal)];
    await Promise.all(steps.map((step) => repeat(INTERVAL_MS, signal, step, { isRegular: true })));
  }

  async #read(signal) {
    const before = this.reading;
    try {
      this.reading = new Reading(await fetchStatus(signal), before);
      this.lost = null;
      await this.#extendHistory(before, signal);
      while (this.history[0]?.time < this.reading.time - HISTORY_MS) this.history.shift();
    } catch (error) {
      if (signal.aborted) return;
      if (this.reading === before) this.lost = error; // without the history, the charts only have a gap
    }
    this.#publish();
  }

  /** Call `listener` now, if there is a reading, and after every later one until the signal aborts. */
  follow(signal, listener) {
    this.addEventListener("reading", listener, { signal });
    if (this.reading) listener();
  }

  /** Add the latest reading to the charts. After a gap, and while readings lack some traffic, use the node's own history. */
  async #extendHistory(before, signal) {
    const { time, hasAllTraffic } = this.reading;
    const hasGap = !before || time - before.time > GAP_MS;
    if (!hasGap && hasAllTraffic) {
      this.history.push(chartPoint(this.reading));
    } else if (hasGap || time - this.#historyLoadedAt >= HISTORY_INTERVAL_MS) {
      this.history = points(await fetchHistory(signal));
      this.#historyLoadedAt = time;
    }
  }

  /** Ask the leader for the members' URLs, which only an administrator may see. */
  async #readUrls(signal) {
    try {
      const { nodes } = await get(["ha", "nodes"], { signal, timeout: TIMEOUT_MS, optional: true });
      for (const { node_id: id, http_url: url } of nodes) this.#urls.set(id, url);
      this.isAdmin = true;
    } catch (error) {
      if (signal.aborted) return false;
      if (error.status === 401 || error.status === 403) this.isAdmin = false;
    }
    if (this.reading) this.#publish();
    return this.isAdmin !== false;
  }

  #publish() {
    const nodes = this.reading?.ready.cluster?.nodes ?? [];
    this.nodes = nodes.map((node) => ({
      ...node,
      http_url: this.#urls.get(node.node_id),
      ...(node.node_id === this.reading.node && !this.reading.ready.ready && { state: "not ready", healthy: false }),
      ...(this.lost && { ...NOTHING_KNOWN, state: node.node_id === this.reading.node ? "unreachable" : "unknown" }),
    }));
    this.dispatchEvent(new Event("reading"));
  }
}
