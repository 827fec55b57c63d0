// The form "Find a job". A queue lists no job that has succeeded, so only its id leads to its page.

import { form } from "../shared/actions.js";
import { get } from "../shared/api.js";
import { h, show } from "../shared/dom.js";
import { field } from "../shared/fields.js";
import { jobUrl } from "../shared/location.js";
import { parseJobId, parseObject, readKey } from "./task_store.js";

const RECORD_ID = /^[0-9a-f]{24}$/;
const STEP_ID = /^([0-9a-f]{24}\.)([0-9a-f]{20}(?:\.workflow)?)$/;
const NO_POSITION = "No job has this id. It has not been sent, or its position is no longer stored.";
const INVALID_ID = "An id begins with a queue, a partition and an offset, as in default:0:17.";
const OTHER_JOB = "The job at this position has another id. The id is mistyped, or its topic has been recreated.";

export function findJobForm(application, signal) {
  const input = h("input", { required: true, placeholder: "default:0:17" });
  return form(h("div.fields", {}, field("Result id", input)), "Open job", async (outcome) => {
    const id = input.value.trim();
    const lacksPosition = RECORD_ID.test(id) || STEP_ID.test(id);
    const job = lacksPosition ? await lookUp(application, id, signal) : parseJobId(application, id);
    if (!job) show(outcome, h("p.notice", {}, lacksPosition ? NO_POSITION : INVALID_ID));
    else if (await isOtherJob(job, signal)) show(outcome, h("p.notice", {}, OTHER_JOB));
    else location.hash = jobUrl(job, job);
  });
}

/** Find a step, or a job that Django has sent at a commit, as `inspection/ids.py` in the Python client does. */
async function lookUp(application, id, signal) {
  const read = (key) => readKey(`${application}.results`, key, signal);
  const job = parseJobId(application, await storedPlace(id, read));
  return job && { ...job, resultKey: id };
}

async function storedPlace(id, read) {
  if (RECORD_ID.test(id)) return read(`job:${id}`);
  const [, prefix, name] = STEP_ID.exec(id);
  const head = parseObject(await read(prefix));
  return head?.round?.[name] ?? parseObject(await read(id))?.job;
}

/** A position alone, or one whose record is gone, leaves nothing to compare. */
async function isOtherJob({ topic, group, partition, offset, resultKey }, signal) {
  if (!resultKey) return false;
  const { record } = await get(["broker", "queue", topic, group, "jobs", partition, offset], { query: { details: 1 }, signal });
  return Boolean(record) && parseObject(record.value)?.id !== resultKey;
}
