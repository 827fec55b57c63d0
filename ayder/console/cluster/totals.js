// The totals of the overview. The metrics count everything on the node, so only an administrator's totals come from them. Those
// of any other token are counted in the lists, which have only what it may see.

import { unfinishedCount } from "../queues/queue_backlog.js";
import { get, nullIfForbidden } from "../shared/api.js";
import { bytes, count, h, plural, sum } from "../shared/dom.js";
import { problemCount, properties } from "../shared/parts.js";

const PAGE = 1000;

/** Fetch the first page of each list that the totals need. A list that the token may not read is null. */
export async function fetchLists(monitor, signal) {
  const list = (path, query = { limit: PAGE }) => get(path, { query, signal, optional: true }).catch(nullIfRefused);
  const queues = await list(["broker", "queues"]);
  if (monitor.isAdmin) return { queues };
  const [topics, groups, streams, schemas] = await Promise.all([
    list(["broker", "topics"]),
    list(["broker", "groups"]),
    list(["streams"], {}),
    list(["schemas"]),
  ]);
  return { queues, topics, groups, streams, schemas };
}

/** A visitor without a token gets 401 where a token would get 403. */
const nullIfRefused = (error) => (error.status === 401 ? null : nullIfForbidden(error));

export function totalsParts(lists, { reading, isAdmin }) {
  const { topics, partitions, groups, streams, failed, schemas, keys } = isAdmin ? nodeTotals(reading) : visibleTotals(lists);
  const linked = (view, total) => h("a", { href: `#/${view}` }, total);
  // A redrive group only tracks dead letters, and has no consumer that could catch up.
  const lags = reading.series("ayder_group_lag_records").filter(({ labels }) => !labels.group.endsWith(".redrive"));
  const lag = !reading.needsToken && ` · lag ${count(sum(lags, ({ value }) => value))}`;
  return [
    h("h2", {}, isAdmin === false ? "Totals of what this token may see" : "Totals"),
    properties([
      topics && ["Topics", linked("topics", topics), ` with ${plural(partitions, "partition")}`],
      groups && ["Consumer groups", linked("groups", groups), lag],
      ...(lists.queues ? queueTotals(lists.queues) : []),
      keys && ["KV keys", linked("keys", keys), ` · ${bytes(reading.value("ayder_kv_user_bytes"))}`],
      streams && ["Continuous queries", linked("streams", streams), failed > 0 && ` · ${count(failed)} failed`],
      schemas && ["Schemas", linked("schemas", schemas)],
    ]),
  ];
}

const nodeTotals = (reading) => ({
  topics: count(reading.value("ayder_topics")),
  partitions: reading.value("ayder_partitions"),
  groups: count(reading.value("ayder_known_groups")),
  keys: count(reading.value("ayder_kv_user_keys")),
  streams: count(reading.value("ayder_streams")),
  failed: reading.value("ayder_streams_failed"),
  schemas: count(reading.value("ayder_schemas")),
});

function visibleTotals(lists) {
  const total = (name) => lists[name] && `${lists[name].next_after ? "at least " : ""}${count(lists[name][name].length)}`;
  return {
    topics: total("topics"),
    partitions: sum(lists.topics?.topics ?? [], (topic) => topic.partitions),
    groups: total("groups"),
    streams: total("streams"),
    failed: lists.streams?.streams.filter(({ state }) => state === "failed").length,
    schemas: total("schemas"),
  };
}

function queueTotals({ queues, next_after: more }) {
  const jobs = sum(queues, unfinishedCount);
  const isCounting = queues.some((queue) => queue.dead_letters === null);
  const deadLetters = problemCount(sum(queues, (queue) => queue.dead_letters ?? 0));
  const linked = (content) => h("a", { href: "#/queues" }, content);
  return [
    ["Queues", more && "at least ", linked(count(queues.length)), ` with ${plural(jobs, "unfinished job")}`],
    ["Dead letters", (more || isCounting) && "at least ", linked(deadLetters)],
  ];
}
