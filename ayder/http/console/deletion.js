// Deletion of a queue or a group, which the node refuses while workers or members are running.

import { call } from "./api.js";
import { askToConfirm, notify } from "./parts.js";

/** Delete the queue or group at `path`. If it is in use, ask whether to force that. Resolve to whether it was deleted. */
export async function deleteProgress(path, name) {
  let response;
  try {
    response = await call("DELETE", path);
  } catch (error) {
    if (error.code !== "condition_failed") throw error;
    const consequence =
      "A worker or member is waiting for records or holds some. If it is still running, it will start again at the oldest " +
      "record, and repeat finished work. Delete anyway only if it has died.";
    if (!(await askToConfirm(`${name} is in use`, consequence, "Delete anyway"))) return false;
    response = await call("DELETE", path, { query: { force: 1 } });
  }
  const { warning } = response;
  notify(warning ? `${name} was deleted, but ${warning}.` : `${name} was deleted.`, warning ? "failed" : "done");
  return true;
}
