/** Starts a new queue at the end of its topic. */

import { segment } from "./names.js";

/**
 * Commit the end of the topic for the group, unless it has a commit. Repeating this skips nothing.
 *
 * A topic that does not exist yet has no end to commit, and all its records will be jobs. The group then gets a commit at offset 0
 * before its first job, or a restart before the first acknowledgement would skip them. That never moves another commit.
 *
 * `queue_busy` means that workers hold leases, so the queue has started already.
 */
export async function startQueueAtLatest(policy, topic, group, signal) {
  const post = (path, body) => () => policy.sendNow("POST", path, { body, signal, isWrite: false, tolerates: "queue_busy" });
  const start = post(`/broker/groups/${segment(group)}/start`, { topics: topic, default_from: "latest" });
  const markStart = post("/broker/commit", { group, topic, partition: 0, next_offset: 0 });
  const result = await policy.persist(signal, start);
  if (!result?.committed) await policy.persist(signal, markStart, { waitsForTopic: true });
}
