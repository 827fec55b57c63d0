// The URL fragment, which holds the open view and its state, and links to other views.

import { h } from "./dom.js";

/** Split the fragment. `#/topics/orders?from=earliest` has the path `#/topics/orders` and one parameter. */
export function fragment() {
  const [path, ...query] = location.hash.split("?");
  return { path, query: new URLSearchParams(query.join("?")) };
}

/** Return the current fragment with some parameters changed. Those that are null or "" are removed. */
export function withParameters(changes) {
  const { path, query } = fragment();
  for (const [name, value] of Object.entries(changes)) {
    if (value === null || value === "") query.delete(name);
    else query.set(name, value);
  }
  return `${path || "#/"}${query.size ? `?${query}` : ""}`;
}

/** Store parameters in the URL without reopening the view. */
export const setParameters = (changes) => history.replaceState(null, "", withParameters(changes));

export const topicUrl = (topic, tab = "") => `#/topics/${encodeURIComponent(topic)}${tab && `/${tab}`}`;
export const topicLink = (topic) => h("a", { href: topicUrl(topic) }, topic);
export const recordUrl = (topic, { partition, offset }) =>
  `${topicUrl(topic)}?partition=${partition}&from=offset&offset=${offset}`;
export const groupUrl = (group) => `#/groups/${encodeURIComponent(group)}`;
export const queueUrl = ({ topic, group }) => `#/queues/${encodeURIComponent(topic)}/${encodeURIComponent(group)}`;
export const jobUrl = (queue, { partition, offset }) => `${queueUrl(queue)}/${partition}/${offset}`;
export const applicationUrl = (application) => `#/tasks/${encodeURIComponent(application)}`;
