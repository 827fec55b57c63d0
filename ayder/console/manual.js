// Where to find the manual. It is installed with the command line, and the node serves only the OpenAPI document.

import { h } from "./shared/dom.js";
import { Table } from "./shared/parts.js";

const PAGES = {
  "This console": "reference/console",
  Topics: "guides/topics",
  Groups: "guides/consumer-groups",
  Queues: "guides/work-queues",
  Tasks: "guides/tasks",
  Schedules: "guides/schedules",
  Webhooks: "guides/webhooks",
  "KV store": "guides/kv-store",
  Schemas: "guides/schemas",
  Queries: "guides/stream-processing",
  Troubleshooting: "operations/troubleshooting",
};

export function manualView({ page }) {
  const table = new Table(
    [
      { title: "Subject", of: ([subject]) => subject },
      { title: "Command", kind: "wide", of: ([, name]) => h("code", {}, `ayder docs ${name}`) },
    ],
    { key: ([subject]) => subject },
  );
  table.update(Object.entries(PAGES));
  const search = h("code", {}, "ayder docs --search WORD");
  const openApi = h("a", { href: "../openapi.json" }, "OpenAPI document");
  page.append(
    h("div.title", {}, h("h1", {}, "Manual")),
    h("p", {}, "The manual is installed with the ayder command. Search it with ", search, ", or open a page:"),
    table.element,
    h("p", {}, "This node's ", openApi, " describes every endpoint."),
  );
}
