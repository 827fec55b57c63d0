// Deletion of a queue or a group, which the node refuses while workers or members are running.

import { askToConfirm } from "./actions.js";
import { write } from "./api.js";
import { notify } from "./notifications.js";

/** Delete the queue or group at `path`. If it is in use, ask whether to force that. Resolve to whether it was deleted. */
export async function deleteProgress(path, name) {
  try {
    await write("DELETE", path);
  } catch (error) {
    if (error.code !== "condition_failed") throw error;
    const consequence =
      "A worker or member is waiting for records or holds some. If it is still running, it will start again at the oldest " +
      "record, and repeat finished work. Delete anyway only if it has died.";
    if (!(await askToConfirm(`${name} is in use`, consequence, "Delete anyway"))) return false;
    await write("DELETE", path, { query: { force: 1 } });
  }
  notify(`${name} was deleted.`);
  return true;
}
