// The page of one job: its state, worker, attempts, failure reason, headers and value.

import { get, poll } from "./api.js";
import { count, duration, h, show } from "./dom.js";
import { positionText, runningTime, stateBadge, workerName } from "./jobs.js";
import { queueUrl, recordUrl, topicLink } from "./location.js";
import { properties } from "./parts.js";
import { recordDetails } from "./records.js";
import { decodeMessages } from "./schema_values.js";

export async function jobView({ page, path: [topic, group, partition, offset], signal }) {
  const path = ["broker", "queue", topic, group, "jobs", partition, offset];
  const [status, reason, record] = [h("section"), h("section"), h("section")];
  const queueLink = h("a", { href: queueUrl({ topic, group }) }, group);
  page.append(
    h("p.breadcrumbs", {}, h("a", { href: "#/queues" }, "Queues"), " / ", topicLink(topic), " / ", queueLink, " /"),
    h("div.title", {}, h("h1", {}, `Job ${positionText({ partition, offset })}`)),
    status,
    reason,
    record,
  );
  let shown = null;
  await poll(2000, signal, async () => {
    const job = await get(path, { signal });
    show(status, jobStatus(job));
    // The record may be large, so it is fetched only when the job has changed.
    const version = `${job.state} ${job.attempt}`;
    if (version === shown) return;
    const details = await get(path, { query: { details: 1 }, signal });
    show(reason, failureReason(details));
    record.replaceChildren(h("h2", {}, "Record"), ...(await recordParts(topic, details, signal)));
    shown = version;
  });
}

function jobStatus(job) {
  const isLeased = job.state === "leased";
  return properties([
    ["State", stateBadge(job)],
    job.attempt !== undefined && ["Attempts", count(job.attempt)],
    isLeased && ["Worker", workerName(job)],
    isLeased && ["Running for", runningTime(job)],
    job.ends_in_ms > 0 && [isLeased ? "Lease expires in" : "Due in", duration(job.ends_in_ms)],
  ]);
}

function failureReason({ reason, last_failure: failure }) {
  if (!reason && !failure) return null;
  const title = reason ? "Failure reason" : `Why attempt ${failure.attempt} failed`;
  return [h("h2", {}, title), h("pre.value", {}, reason ?? failure.reason)];
}

async function recordParts(topic, job, signal) {
  if (!job.record) return [h("p.quiet", {}, "The record has been deleted or erased.")];
  await decodeMessages(await get(["broker", "topics", topic], { signal }), [job.record], signal);
  const link = h("a", { href: recordUrl(job.record_topic, job.record) }, `Show in ${job.record_topic}`);
  return [h("div.records.single", {}, recordDetails(job.record)), h("p", {}, link)];
}
