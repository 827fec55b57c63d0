// The partitions of a queue that have the most unfinished jobs. In a fair queue, these belong to the busy tenants.

import { get, nullIfMissing } from "./api.js";
import { count, h, plural, show, sum } from "./dom.js";
import { jobUrl } from "./location.js";
import { Table } from "./parts.js";

const SHOWN = 8;

export const unfinishedCount = (info) => info.ready + info.in_flight + info.delayed;

/** Return the section's `element`, and `load`, which takes the queue's description. It is hidden if there is one partition. */
export function backlogSection(queue) {
  const element = h("section.backlog", { hidden: true });
  const load = async (info) => {
    const topic = unfinishedCount(info) > 0 && (await get(["broker", "topics", queue.topic], { signal: queue.signal }));
    const partitions = topic && topic.partitions.length > 1 ? await fetchBacklog(queue, topic) : [];
    element.hidden = !partitions.length;
    if (partitions.length) show(element, backlogParts(queue, topic, partitions));
  };
  return { element, load };
}

/** Return the partitions that have unfinished jobs, which `lag` counts, with the largest backlog first. */
async function fetchBacklog({ group, signal }, topic) {
  const described = await get(["broker", "groups", group], { signal }).catch(nullIfMissing);
  const listed = described?.partitions.filter((item) => item.topic === topic.topic) ?? [];
  // A group does not list a topic in which it has neither committed nor recently read.
  const unread = topic.partitions.map((item) => ({ ...item, lag: item.high_watermark - item.log_start_offset }));
  return (listed.length ? listed : unread).filter(({ lag }) => lag > 0).sort((one, other) => other.lag - one.lag);
}

function backlogParts(queue, topic, partitions) {
  const [title, noun, nouns] = topic.priorities ? ["Priority", "priority", "priorities"] : ["Partition", "partition"];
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
  return [h("h2", {}, `Backlog by ${noun}`), table.element, others.length > 0 && h("p.quiet", {}, note)];
}
