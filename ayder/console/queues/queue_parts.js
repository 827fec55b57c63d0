// The badges, counts and links with which any page shows a queue.

import { count, duration, h, plural } from "../shared/dom.js";
import { applicationUrl, topicLink } from "../shared/location.js";
import { problemCount } from "../shared/parts.js";
import { taskQueue } from "../tasks/task_store.js";

export const pausedBadge = ({ paused }) => (paused ? [" ", h("span.badge.warn", {}, "paused")] : []);

export function limitedBadge({ limited, held_ms: heldMs }) {
  if (heldMs) return [" ", h("span.badge", { title: `For another ${holdTime(heldMs)}` }, "held")];
  return limited ? [" ", h("span.badge", { title: `At its ${limited} limit` }, "limited")] : [];
}

export const holdTime = (heldMs) => duration(Math.ceil(heldMs / 1000) * 1000);

/** Show the number of jobs in a state. In a long backlog, some jobs that count as waiting may be delayed. */
export function stateCount({ states = {} }, state) {
  const bound = states.unchecked > 0 && { waiting: "≤", delayed: "≥" }[state];
  if (!bound) return count(states[state]);
  return h("span", { title: `${plural(states.unchecked, "job")} not checked for a delay` }, `${bound} ${count(states[state])}`);
}

export const deadBadge = ({ dead_letters: letters }) => (letters === null ? "counting …" : problemCount(letters));

/** Create the links above a queue's heading: to its application if it has tasks, and otherwise to its topic. */
export function queueBreadcrumbs(info) {
  const application = taskQueue(info)?.application;
  if (!application) return [h("a", { href: "#/queues" }, "Queues"), " / ", topicLink(info.topic), " /"];
  return [h("a", { href: "#/tasks" }, "Tasks"), " / ", h("a", { href: applicationUrl(application) }, application), " /"];
}
