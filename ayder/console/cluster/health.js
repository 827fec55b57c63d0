// Shows the health that the node reports as "good", "warn" or "bad", and lists the problems. It judges no member itself.

import { plural } from "../shared/dom.js";

const FULL = 0.85;
const STATES = { ready: "has a problem", behind: "is lagging", repairing: "is being repaired", unreachable: "is unreachable" };
const NO_LEADER = { level: "bad", text: "No leader", detail: "Reads and writes fail until a majority of voters elects one." };
const ORDER = ["good", "warn", "bad"];

/** Return the health level for a node's state. */
export const levelOf = ({ healthy, state }) => (healthy ? "good" : ({ "not ready": "bad", unreachable: "bad" }[state] ?? "warn"));

/** Return `{level, title, problems}` for a `Monitor`. `problems` is `[{level, text, detail, href}]`, most severe first. */
export function health({ reading, lost, nodes }) {
  if (lost) {
    const detail = nodes.length > 1 ? "Retrying. You can use another node's console." : "Retrying. Check that it is running.";
    return summarise([{ level: "bad", text: "This node is not responding", detail }]);
  }
  if (!reading) return { level: "none", title: "Connecting to the node", problems: [] };
  const { ready, node: nodeId } = reading;
  return summarise(
    [
      ...(ready.leader === null ? [NO_LEADER] : []),
      ...(ready.reasons ?? []).map((reason) => ({ level: "bad", text: `${nodeId} is not ready`, detail: reason })),
      ...clusterProblems(ready, nodes),
      ...(ready.warnings ?? []).map(warningProblem),
      ...metricWarnings(reading),
    ],
    nodes,
  );
}

function summarise(problems, nodes = []) {
  problems.sort((a, b) => ORDER.indexOf(b.level) - ORDER.indexOf(a.level));
  const healthy = nodes.length > 1 ? `All ${nodes.length} nodes are healthy` : "The node is healthy";
  const [worst] = problems;
  return { level: worst?.level ?? "good", title: worst?.text ?? healthy, problems };
}

function clusterProblems({ cluster, leader }, nodes) {
  if (!cluster || cluster.healthy) return [];
  const summary = `${cluster.summary[0].toUpperCase()}${cluster.summary.slice(1)}.`;
  const problems = nodes.filter(({ healthy, state }) => !healthy && state in STATES).map((node) => nodeProblem(node, summary));
  if (problems.length || leader === null) return problems;
  return [{ level: "warn", text: "The cluster needs attention", detail: summary, href: "#/cluster" }];
}

function nodeProblem(node, summary) {
  const lag = node.lag_entries ? `It lags by ${plural(node.lag_entries, "log entry", "log entries")}.` : "";
  const detail = [summary, lag, node.reason && `Cause: ${node.reason}.`].filter(Boolean).join(" ");
  return { level: levelOf(node), text: `${node.node_id} ${STATES[node.state]}`, detail, href: "#/cluster" };
}

function warningProblem(warning) {
  if (!/^(leader \S+: )?\d+ continuous quer/.test(warning)) return { level: "warn", text: "Warning", detail: warning };
  return { level: "warn", text: warning.split(";")[0], href: "#/streams" };
}

function metricWarnings(reading) {
  const filled = reading.value("ayder_kv_fill_ratio") ?? 0;
  return [
    filled > FULL && {
      level: "warn",
      text: "The KV store is nearly full",
      detail: `${Math.round(filled * 100)}% of kv.map_bytes is in use. Run "ayder kv usage" to see why.`,
      href: "#/keys",
    },
  ].filter(Boolean);
}
