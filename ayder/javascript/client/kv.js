/** Deletes a KV key safely, even when the store is full. */

import { randomUUID } from "node:crypto";

import { AyderError } from "./errors.js";

/**
 * Delete a KV key, even from a store that has no space for an idempotency key. A condition on the key's version then makes
 * retries safe. A deletion with `cas=0` changes nothing, and reports that version. The rules are those of the Python client.
 */
export async function deleteKey(remove, cas, timeoutMs) {
  const deadline = performance.now() + timeoutMs;
  const isConditional = cas !== undefined && cas !== null;
  let mayHaveHappened = false;
  const onRefusedRetry = () => (mayHaveHappened = true);
  const unknown = (cause) => {
    const message = "the key may have been deleted: a response was lost, and the KV store is too full for an idempotency key";
    return Object.assign(new AyderError("kv_full", message, { cause }), { outcome: "unknown" });
  };

  try {
    return await remove({ idempotencyKey: randomUUID(), onRefusedRetry });
  } catch (error) {
    if (error.code !== "kv_full") throw error;
    if (mayHaveHappened && !isConditional) throw unknown(error); // that attempt could still arrive, and delete a later value
  }

  for (let version = cas ?? 0; ; ) {
    const remainingMs = Math.max(1, Math.ceil(deadline - performance.now()));
    try {
      return await remove({ query: { cas: version }, isWrite: version > 0, timeoutMs: remainingMs, onRefusedRetry });
    } catch (error) {
      const needsOtherVersion = error.code === "cas_mismatch" && !isConditional;
      if (mayHaveHappened && needsOtherVersion && !error.details.current) return true;
      if (mayHaveHappened) throw unknown(error);
      if (!needsOtherVersion || performance.now() >= deadline) throw error;
      version = error.details.current;
    }
  }
}
