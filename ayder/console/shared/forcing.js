// Writes that the node refuses because of their consequences, unless they are forced.

import { askToConfirm } from "./actions.js";
import { write } from "./api.js";
import { notify } from "./notifications.js";

/** Send a write. If the node refuses it, force it provided that `agrees(refusal)` resolves to true. Resolve to whether it did. */
export async function writeOrForce(method, path, body, agrees) {
  const send = (query) => write(method, path, { body, query });
  try {
    await send({});
  } catch (error) {
    if (error.code !== "condition_failed") throw error;
    if (!(await agrees(error.payload))) return false;
    await send({ force: 1 });
  }
  return true;
}

/** Delete the queue or group at `path`. If it is in use, ask whether to force that. Resolve to whether it was deleted. */
export async function deleteProgress(path, name) {
  const consequence =
    "A worker or member is waiting for records or holds some. If it is still running, it will start again at the oldest " +
    "record, and repeat finished work. Delete anyway only if it has died.";
  const agrees = () => askToConfirm(`${name} is in use`, consequence, "Delete anyway");
  const isDeleted = await writeOrForce("DELETE", path, undefined, agrees);
  if (isDeleted) notify(`${name} was deleted.`);
  return isDeleted;
}
