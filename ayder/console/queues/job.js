// The page of one job: its state, worker, attempts, failure reason, headers and value, and the actions that apply to it.

import { get } from "../shared/api.js";
import { count, duration, h, show } from "../shared/dom.js";
import { jobUrl, queueUrl, recordUrl } from "../shared/location.js";
import { properties } from "../shared/parts.js";
import { poll } from "../shared/polling.js";
import { taskOutcome } from "../tasks/task_result.js";
import { queueTitle, recognise, taskQueue } from "../tasks/task_store.js";
import { recordDetails } from "../topics/records.js";
import { decodeMessages } from "../topics/schema_values.js";
import { actionButton, appliesTo, applyAction, positionText, runningTime, stateBadge, taskName, workerName } from "./jobs.js";
import { queueBreadcrumbs } from "./queue_parts.js";

const LABELS = { "run-now": "Run now", cancel: "Cancel job", redrive: "Redrive", discard: "Discard" };
const FINISHED =
  "A finished job was acknowledged, cancelled or purged, or its dead letter was discarded or redriven as a new job. " +
  "The queue does not record which.";

export function jobView({ page, path: [topic, group, partition, offset], signal }) {
  const queuePath = ["broker", "queue", topic, group];
  const path = [...queuePath, "jobs", partition, offset];
  const [tools, outcome] = [h("div.buttons"), h("div.outcome", { "aria-live": "polite" })];
  const [status, reason, result, record] = [h("section"), h("section"), h("section"), h("section")];
  const breadcrumbs = h("p.breadcrumbs");
  page.append(
    breadcrumbs,
    h("div.title", {}, h("h1", {}, `Job ${positionText({ partition, offset })}`), tools),
    outcome,
    status,
    reason,
    result,
    record,
  );
  let [info, details, shown, shownResult] = [null, null, null, null];
  let latest = null;
  const buttons = Object.entries(LABELS).map(([verb, label]) => {
    const run = () => applyAction(verb, label, queuePath, [latest], outcome);
    return [verb, actionButton(verb, label, run, outcome)];
  });
  const reload = async () => {
    info ??= await recognise(await get(queuePath, { query: { limit: 1 }, signal }), signal);
    show(breadcrumbs, queueBreadcrumbs(info), " ", h("a", { href: queueUrl(info) }, queueTitle(info)), " /");
    const job = await get(path, { signal });
    latest = job;
    const showButtons = ({ isWaiting = false } = {}) => {
      const isOffered = (verb) => appliesTo(verb, job) && !(verb === "run-now" && isWaiting); // a workflow would go on waiting
      show(tools, buttons.map(([verb, element]) => isOffered(verb) && element));
    };
    // The record may be large, so it is fetched only when the job has changed.
    const version = `${job.state} ${job.attempt}`;
    if (version !== shown) {
      if (shown === null) {
        showButtons({ isWaiting: taskQueue(info) !== null }); // these two are for the case that the record cannot be read
        show(status, jobStatus(job, null));
      }
      details = await get(path, { query: { details: 1 }, signal });
      show(reason, failureReason(details));
      const title = details.record && details.record_topic !== topic ? "Dead letter" : "Record";
      record.replaceChildren(h("h2", {}, title), ...(await recordParts(topic, details, signal)));
      shown = version;
    }
    const ofTask = taskQueue(info) && (await taskOutcome(taskQueue(info), job, details.record, signal));
    showButtons(ofTask ?? {});
    const successor = job.dead_again;
    if (successor) show(status, redrivenStatus(jobUrl(info, successor), successor, ofTask));
    else show(status, jobStatus(job, ofTask), !ofTask && job.state === "finished" && h("p.quiet", {}, FINISHED));
    // Comparing with the page would undo "Show more" in a long result.
    const parts = h("div", {}, !successor && ofTask?.parts);
    if (parts.textContent !== shownResult) result.replaceChildren(parts);
    shownResult = parts.textContent;
  };
  poll(2000, signal, reload);
}

function jobStatus(job, ofTask) {
  const task = ofTask?.task ?? taskName(job);
  const isLeased = job.state === "leased";
  return properties([
    task && ["Task", task],
    ["State", stateBadge(ofTask ?? job)],
    job.attempt !== undefined && ["Attempts", count(job.attempt)],
    isLeased && ["Worker", workerName(job)],
    isLeased && ["Running for", runningTime(job)],
    job.ends_in_ms > 0 && !ofTask?.isWaiting && [isLeased ? "Lease expires in" : "Due in", duration(job.ends_in_ms)],
    ...(ofTask?.properties ?? []),
  ]);
}

const redrivenStatus = (href, successor, ofTask) =>
  properties([
    ofTask && ["Task", ofTask.task],
    ["State", stateBadge({ state: "redriven" })],
    ["Dead again as", h("a", { href }, `job ${positionText(successor)}`)],
    ...(ofTask?.properties ?? []),
  ]);

function failureReason({ reason, last_failure: failure }) {
  if (!reason && !failure) return null;
  const title = reason ? "Failure reason" : `Why attempt ${failure.attempt} failed`;
  return [h("h2", {}, title), h("pre.value", { tabindex: 0 }, reason ?? failure.reason)];
}

async function recordParts(topic, job, signal) {
  if (!job.record) return [h("p.quiet", {}, "The record has been deleted or erased.")];
  await decodeMessages(await get(["broker", "topics", topic], { signal }), [job.record], signal);
  const link = h("a", { href: recordUrl(job.record_topic, job.record) }, `Show in ${job.record_topic}`);
  return [h("div.records.single", {}, recordDetails(job.record)), h("p", {}, link)];
}
