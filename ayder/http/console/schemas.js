// Schema registry views: schemas, versions, compatibility checks and registration.

import { call, get, poll } from "./api.js";
import { count, h, plural, show } from "./dom.js";
import { action, askToConfirm, dropdown, field, filterField, form, notify, pageLinks, properties, Table } from "./parts.js";
import { valueView } from "./values.js";

const PAGE = 1000;
const COMPATIBLE = ["backward", "forward", "full", "none"].map((item) => [item, item]);

export const schemasView = (route) => (route.path.length ? schemaView(route) : listView(route));

const schemaUrl = (name, version) => `#/schemas/${encodeURIComponent(name)}${version ? `/${version}` : ""}`;

async function listView({ page, query, signal }) {
  const table = new Table(
    [
      { title: "Schema", kind: "wide", of: ({ name }) => h("a", { href: schemaUrl(name) }, name), by: ({ name }) => name },
      { title: "Latest version", kind: "number", of: (item) => count(item.version), by: (item) => item.version },
      { title: "Versions", kind: "number", of: (item) => count(item.versions), by: (item) => item.versions },
      { title: "ID", kind: "number", of: (item) => item.id, by: (item) => item.id },
      { title: "Compatibility", of: (item) => item.compatibility, by: (item) => item.compatibility },
    ],
    { key: (item) => item.name, empty: "No schemas found. Register one to validate a topic's values." },
  );
  const more = h("p.buttons");
  const after = query.get("after");
  let schemas = [];
  const update = () => table.update(schemas.filter(({ name }) => filter.matches(name)));
  const filter = filterField("Filter schemas", update);
  const name = h("input", { required: true, autocomplete: "off", spellcheck: "false" });
  const newSchema = h(
    "details.sheet",
    {},
    h("summary.button", {}, "New schema"),
    registration(() => name.value, field("Name", name)),
  );
  page.append(h("div.title", {}, h("h1", {}, "Schemas"), h("div.tools", {}, filter.element), newSchema), table.element, more);
  await poll(5000, signal, async () => {
    const listed = await get(["schemas"], { query: { limit: PAGE, after }, signal });
    schemas = listed.schemas;
    update();
    show(more, pageLinks(listed.next_after));
  });
}

/** Create the form that registers a schema version or checks its compatibility. */
function registration(nameOf, nameField, { type = "avro", schema = "", compatibility = "" } = {}) {
  const kind = dropdown(
    [
      ["avro", "Avro"],
      ["proto", "Protobuf"],
    ],
    type,
  );
  const rule = dropdown([["", "unchanged (backward for a new schema)"], ...COMPATIBLE], compatibility);
  const text = h("textarea.code", { rows: 12, required: true, spellcheck: "false", "aria-label": "Schema" });
  text.value = formatJson(schema);
  const body = () => ({ type: kind.value, schema: text.value, ...(rule.value && { compatibility: rule.value }) });
  const parts = [h("div.fields", {}, nameField, field("Type", kind), field("Compatibility", rule)), field("Schema", text)];
  const element = form(parts, "Register", async () => {
    const done = await call("PUT", ["schemas", nameOf()], { body: body() });
    notify(done.created ? `Registered ${done.name} version ${done.version}.` : `Already registered as version ${done.version}.`);
    for (const warning of done.warnings ?? []) notify(warning, "failed");
    if (location.hash === schemaUrl(done.name, done.version)) dispatchEvent(new Event("hashchange"));
    else location.hash = schemaUrl(done.name, done.version);
  });
  const outcome = element.querySelector(".outcome");
  const check = action(
    "Check",
    async () => {
      if (!element.reportValidity()) return;
      const result = await call("POST", ["schemas", nameOf(), "check"], { body: body() });
      const [kind, verdict] = result.compatible
        ? ["done", "The schema is compatible."]
        : ["failed", "The schema is incompatible:"];
      const reasons = [...(result.reasons ?? []), ...(result.warnings ?? [])].map((item) => h("li", {}, item));
      outcome.replaceChildren(h(`div.notice.${kind}`, {}, verdict, reasons.length ? h("ul", {}, reasons) : null));
    },
    { where: outcome },
  );
  element.querySelector(".buttons").append(check);
  return element;
}

function formatJson(text) {
  try {
    return JSON.stringify(JSON.parse(text), null, 2);
  } catch {
    return text; // Protobuf
  }
}

async function schemaView({ page, path: [name, version], signal }) {
  const { versions, compatibility } = await get(["schemas", name, "versions"], { signal });
  const latest = versions.at(-1).version;
  const shown = await get(["schemas", name, "versions", version ?? String(latest)], { signal });
  const tabs = versions.toReversed().map((item) => {
    const current = item.version === shown.version ? "page" : null;
    return h("a", { href: schemaUrl(name, item.version), "aria-current": current }, `Version ${item.version}`);
  });
  const outcome = h("div.outcome");
  const remove = action(
    "Delete schema",
    async () => {
      const lost = `${plural(versions.length, "version")} will be deleted. Decoding old values will need your own copy.`;
      if (!(await askToConfirm(`Delete ${name}?`, lost, "Delete schema", { name }))) return;
      await call("DELETE", ["schemas", name]);
      notify(`${name} was deleted.`);
      location.hash = "#/schemas";
    },
    { kind: "danger", where: outcome },
  );
  const another = registration(() => name, null, { type: shown.type, schema: shown.schema });
  page.append(
    h("p.breadcrumbs", {}, h("a", { href: "#/schemas" }, "Schemas"), " /"),
    h("div.title", {}, h("h1", {}, name), h("details.sheet", {}, h("summary.button", {}, "New version"), another)),
    properties([
      ["Type", { avro: "Avro", proto: "Protobuf" }[shown.type]],
      ["ID", shown.id],
      ["Compatibility", compatibility],
      shown.message && ["Message", shown.message],
    ]),
    h("div.tabs", {}, tabs),
    valueView(formatJson(shown.schema)),
    h("section.danger", {}, h("h2", {}, "Delete"), remove, outcome),
  );
}
