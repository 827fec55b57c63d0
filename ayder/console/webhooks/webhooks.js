// Webhook view: inbound hooks with their counts, and outbound hooks with the state of their receivers.

import { get } from "../shared/api.js";
import { count, h, show } from "../shared/dom.js";
import { queueUrl, topicLink } from "../shared/location.js";
import { Table } from "../shared/parts.js";
import { poll } from "../shared/polling.js";

const LEVELS = { active: "good", retrying: "warn", down: "bad", gone: "bad", error: "bad" };

const number = (title, name) => ({ title, kind: "number", of: (hook) => count(hook[name]), by: (hook) => hook[name] });

const rejections = ({ rejected }) =>
  Object.entries(rejected)
    .map(([reason, total]) => `${count(total)} ${reason}`)
    .join(", ") || "0";

export function webhooksView({ page, signal }) {
  const inbound = new Table(
    [
      { title: "Path", kind: "wide", of: ({ name }) => `/hooks/${name}`, by: ({ name }) => name },
      { title: "Topic", kind: "topic", of: ({ topic }) => topicLink(topic), by: ({ topic }) => topic },
      { title: "Scheme", of: ({ scheme }) => scheme },
      number("Stored", "stored"),
      number("Duplicates", "duplicates"),
      { title: "Rejected", of: rejections },
      { title: "Error", kind: "long", of: ({ error, hint }) => error ?? hint ?? "–" },
    ],
    { key: ({ name }) => name, empty: "No inbound webhooks. Add them to webhooks.in in the settings." },
  );
  const outbound = new Table(
    [
      { title: "Queue", kind: "wide", of: (hook) => h("a", { href: queueUrl(hook) }, hook.group), by: ({ group }) => group },
      { title: "Topic", kind: "topic", of: ({ topic }) => topicLink(topic), by: ({ topic }) => topic },
      { title: "Receiver", kind: "long", of: ({ receiver }) => receiver },
      { title: "State", of: ({ state }) => h("span.badge", { class: LEVELS[state] ?? null }, state.replace("_", " ")) },
      number("Pending", "pending"),
      number("Delivered", "delivered"),
      number("Failed", "failed"),
      number("Total dead letters", "dead"),
      { title: "Last error", kind: "long", of: (hook) => hook.last_error ?? hook.hint ?? "–" },
    ],
    { key: queueUrl, empty: "No outbound webhooks. Add them to webhooks.out in the settings." },
  );
  const note = h("p.quiet");
  page.append(h("h1", {}, "Webhooks"), h("h2", {}, "Inbound"), inbound.element, h("h2", {}, "Outbound"), outbound.element, note);
  poll(2000, signal, async () => {
    const status = await get(["broker", "webhooks"], { signal });
    inbound.update(status.in);
    outbound.update(status.out);
    const missing = status.uncounted && ` The counts lack those of ${status.uncounted.join(", ")}, which did not respond.`;
    show(note, `Requests are counted since each node started, and outbound ones only by ${status.node_id}.`, missing);
  });
}
