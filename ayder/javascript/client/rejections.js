/** Recognises the errors which mean that a member no longer owns its partitions. */

import { AyderError } from "./errors.js";

/** For the error of a transaction that has committed in a missing topic, the name of that topic. */
const DELETED_TOPICS = new WeakMap();

export function noteDeletedTopic(error, operations) {
  if (error.code !== "topic_not_found") return;
  // The error may be about an earlier operation in the same topic. It lacks the name if the deletion has raced the request.
  const topic = error.details.topic ?? operations[error.details.operation]?.commit?.topic;
  if (topic && operations.some((operation) => operation?.commit?.topic === topic)) DELETED_TOPICS.set(error, topic);
}

/** Return whether a cursor was refused because it refers to a position that the leader no longer has. */
export function isForgottenCursor(error) {
  return error.code === "offset_out_of_range" && error.details.parameter === "cursor";
}

/** A member's read must start again: the cluster was restored, or the leader no longer has its position. */
export class AssignmentRefused extends Error {}

/** Return whether a node has refused to treat the consumer as the owner of the partitions of its assignment. */
export function isRejection(error, { partitions }) {
  if (!(error instanceof AyderError)) return error instanceof AssignmentRefused;
  const wasDeleted = partitions.some(({ topic }) => topic === DELETED_TOPICS.get(error));
  const isFormerOwner = error.code === "lease_lost" && "member" in error.details;
  return wasDeleted || isFormerOwner;
}
