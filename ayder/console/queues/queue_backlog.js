// The partitions of a queue that have the most unfinished jobs. In a fair queue, these belong to the busy tenants.

import { get, nullIfForbidden, nullIfMissing } from "../shared/api.js";
import { count, h, plural, show, sum } from "../shared/dom.js";
import { jobUrl } from "../shared/location.js";
import { Table } from "../shared/parts.js";

const SHOWN = 8;
const MAX_LISTED_JOBS = 1000;
const UNCOUNTED = "The jobs cannot be counted until the queue has finished its first one.";

export const unfinishedCount = (info) => info.ready + info.in_flight + info.delayed;

/** Return the section's `element`, and `load`, which takes the queue's description. It is hidden if there is one partition. */
export function backlogSection(queue) {
  const element = h("section.backlog", { hidden: true });
  const load = async (info) => {
    const topic = unfinishedCount(info) > 0 && (await get(["broker", "topics", queue.topic], { signal: queue.signal }));
    const partitions = topic && topic.partitions.length > 1 ? await fetchBacklog(queue, topic) : [];
    element.hidden = partitions?.length === 0;
    if (!element.hidden) show(element, backlogParts(queue, topic, partitions));
  };
  return { element, load };
}

/** Return the partitions that have unfinished jobs, which `lag` counts, with the largest backlog first; null if unknown. */
async function fetchBacklog(queue, topic) {
  const described = await get(["broker", "groups", queue.group], { signal: queue.signal }).catch(nullIfMissing);
  const listed = described?.partitions.filter((item) => item.topic === topic.topic) ?? [];
  const partitions = listed.length ? listed : await countUncommitted(queue, topic);
  return partitions && partitions.filter(({ lag }) => lag > 0).sort((one, other) => other.lag - one.lag);
}

/** A group may omit a topic until a partition's first job has finished, even if many later ones have. */
async function countUncommitted({ path, signal }, topic) {
  const retained = topic.partitions.map((item) => ({ ...item, lag: item.high_watermark - item.log_start_offset }));
  // The queue is read after the topic, so that jobs which arrive in between are not taken for finished ones.
  const unfinished = unfinishedCount(await get(path, { query: { limit: 1 }, signal }));
  const hasFinishedNone = unfinished >= sum(retained, ({ lag }) => lag);
  if (hasFinishedNone) return retained;
  if (unfinished > MAX_LISTED_JOBS) return null;

  const page = await get([...path, "jobs"], { query: { limit: MAX_LISTED_JOBS }, signal }).catch(nullIfForbidden);
  if (!page || page.next_cursor) return null;
  const jobs = Map.groupBy(page.jobs, (job) => job.partition);
  return topic.partitions.map((item) => ({ ...item, lag: jobs.get(item.partition)?.length ?? 0 }));
}

function backlogParts(queue, topic, partitions) {
  const [title, noun, nouns] = topic.priorities ? ["Priority", "priority", "priorities"] : ["Partition", "partition"];
  const heading = h("h2", {}, `Backlog by ${noun}`);
  if (!partitions) return [heading, h("p.quiet", {}, UNCOUNTED)];

  const total = sum(partitions, ({ lag }) => lag);
  const share = ({ lag }) => [h("progress", { max: total, value: lag }), ` ${Math.round((100 * lag) / total)}%`];
  const oldestJob = ({ partition, committed_offset: committed, log_start_offset: start }) => {
    const offset = Math.max((committed ?? -1) + 1, start);
    return h("a", { href: jobUrl(queue, { partition, offset }) }, `${partition} : ${offset}`);
  };
  const table = new Table(
    [
      { title, of: (item) => item.partition },
      { title: "Unfinished jobs", kind: "number", of: (item) => count(item.lag) },
      { title: "Share", kind: "long", of: share },
      { title: "Oldest job", of: oldestJob },
    ],
    { key: (item) => item.partition },
  );
  table.update(partitions.slice(0, SHOWN));
  const others = partitions.slice(SHOWN);
  const otherJobs = sum(others, ({ lag }) => lag);
  const note = `And ${plural(otherJobs, "more job")} in ${plural(others.length, noun, nouns)}.`;
  return [heading, table.element, others.length > 0 && h("p.quiet", {}, note)];
}
