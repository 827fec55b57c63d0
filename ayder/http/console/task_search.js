// The form "Find a job". A queue lists no job that has succeeded, so only its id leads to its page.

import { get } from "./api.js";
import { h, show } from "./dom.js";
import { jobUrl } from "./location.js";
import { field, form } from "./parts.js";
import { parseJobId, parseObject } from "./task_store.js";

const INVALID_ID = "An id begins with a queue, a partition and an offset, as in default:0:17.";
const OTHER_JOB = "The job at this position has another id. The id is mistyped, or its topic has been recreated.";

export function findJobForm(application, signal) {
  const input = h("input", { required: true, placeholder: "default:0:17" });
  return form(h("div.fields", {}, field("Result id", input)), "Open job", async (_, outcome) => {
    const job = parseJobId(application, input.value.trim());
    if (!job) show(outcome, h("p.notice", {}, INVALID_ID));
    else if (await isOtherJob(job, signal)) show(outcome, h("p.notice", {}, OTHER_JOB));
    else location.hash = jobUrl(job, job);
  });
}

/** A position alone, or one whose record is gone, leaves nothing to compare. */
async function isOtherJob({ topic, group, partition, offset, resultKey }, signal) {
  if (!resultKey) return false;
  const { record } = await get(["broker", "queue", topic, group, "jobs", partition, offset], { query: { details: 1 }, signal });
  return Boolean(record) && parseObject(record.value)?.id !== resultKey;
}
