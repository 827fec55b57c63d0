// Schema registry views: schemas, versions, compatibility checks and registration.

import { action, askToConfirm, form, sheet } from "../shared/actions.js";
import { get, post, write } from "../shared/api.js";
import { count, h, plural, show } from "../shared/dom.js";
import { ChoiceField, fieldRow, filledValues, TextAreaField, TextField } from "../shared/fields.js";
import { notify, resultNotice } from "../shared/notifications.js";
import { NamedList } from "../shared/paging.js";
import { properties, Table } from "../shared/parts.js";
import { poll } from "../shared/polling.js";
import { indented, valueView } from "../shared/values.js";

const PAGE = 1000;
const TYPES = { avro: "Avro", proto: "Protobuf" };
const COMPATIBLE = ["backward", "forward", "full", "none"].map((item) => [item, item]);

export const schemasView = (route) => (route.path.length ? schemaView(route) : listView(route));

const schemaUrl = (name, version) => `#/schemas/${encodeURIComponent(name)}${version ? `/${version}` : ""}`;

function listView({ page, signal }) {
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
  const list = new NamedList(table, ["schemas"], { size: PAGE, textOf: ({ name }) => name, signal });
  const newSchema = sheet("New schema", registration(new TextField("Name", { required: true })));
  const title = h("div.title", {}, h("h1", {}, "Schemas"), h("div.tools", {}, list.filter.element), newSchema);
  page.append(title, table.element, list.pages);
  poll(5000, signal, () => list.load());
}

/** Create the form that registers a schema version or checks its compatibility. It starts from the version `base`, if given. */
function registration(name, base = {}) {
  const fields = {
    type: new ChoiceField("Type", Object.entries(TYPES)),
    message: new TextField("Message", { hint: "If the schema has several" }),
    compatibility: new ChoiceField("Compatibility", [["", "unchanged (backward for a new schema)"], ...COMPATIBLE]),
    schema: new TextAreaField("Schema", { rows: 12, required: true }),
  };
  const { type, message, compatibility, schema } = fields;
  type.set(base.type ?? "avro");
  message.set(base.message);
  schema.set(indented(base.schema ?? ""));
  const showMessage = () => {
    message.element.hidden = type.value !== "proto";
  };
  type.control.addEventListener("change", showMessage);
  showMessage();

  const path = () => ["schemas", base.name ?? name.value];
  const body = () => ({ ...filledValues(fields), ...(message.element.hidden && { message: undefined }) });
  const element = form([fieldRow(name, type, message, compatibility), schema.element], "Register", async () => {
    const done = await write("PUT", path(), { body: body() });
    const state = done.created ? `Registered ${done.name} version` : "This schema is already version";
    notify(`${state} ${done.version}.${compatibility.value ? ` Its compatibility is now ${compatibility.value}.` : ""}`);
    location.hash = schemaUrl(done.name, done.version);
  });
  const outcome = element.querySelector(".outcome");
  const check = action(
    "Check",
    async () => {
      if (!element.reportValidity()) return;
      const result = await post([...path(), "check"], { body: body() });
      const reasons = h("ul", {}, (result.reasons ?? []).map((item) => h("li", {}, item)));
      if (result.compatible) show(outcome, resultNotice("The schema is compatible."));
      else show(outcome, h("div.notice.failed", {}, "The schema is incompatible:", reasons));
    },
    { where: outcome },
  );
  element.querySelector(".buttons").append(check);
  return element;
}

function schemaView({ page, path: [name, version], signal }) {
  const [about, tabs, text, another] = [h("div"), h("div.tabs"), h("div"), sheet("New version")];
  let shown = null;
  page.append(
    h("p.breadcrumbs", {}, h("a", { href: "#/schemas" }, "Schemas"), " /"),
    h("div.title", {}, h("h1", {}, name), another),
    about,
    tabs,
    text,
  );
  poll(5000, signal, async () => {
    const listed = await get(["schemas", name, "versions"], { signal });
    const { versions } = listed;
    const wanted = version ?? String(versions.at(-1).version);
    if (shown?.id !== versions.find((item) => String(item.version) === wanted)?.id || shown === null) {
      const isFirst = shown === null;
      shown = await get(["schemas", name, "versions", wanted], { signal });
      show(text, valueView(shown.schema));
      if (isFirst) page.append(deleteSection(name, signal));
      if (isFirst || !another.open) another.replaceChildren(another.firstChild, registration(null, shown));
    }
    const tab = ({ version: number }) =>
      h("a", { href: schemaUrl(name, number), "aria-current": number === shown.version ? "page" : null }, `Version ${number}`);
    show(tabs, versions.toReversed().map(tab));
    show(
      about,
      properties([
        ["Type", TYPES[shown.type]],
        ["ID", shown.id],
        ["Compatibility", listed.compatibility],
        shown.message && ["Message", shown.message],
      ]),
    );
  });
}

function deleteSection(name, signal) {
  const outcome = h("div.outcome");
  const remove = async () => {
    const amount = ({ versions }) => h("p", {}, `${plural(versions.length, "version")} will be deleted.`);
    const details = get(["schemas", name, "versions"], { signal }).then(amount);
    const consequence = "Decoding old values will need your own copy of this schema.";
    if (!(await askToConfirm(`Delete ${name}?`, consequence, "Delete schema", { name, details }))) return;
    await write("DELETE", ["schemas", name]);
    notify(`${name} was deleted.`);
    location.hash = "#/schemas";
  };
  const button = action("Delete schema", remove, { kind: "danger", where: outcome });
  return h("section.danger", {}, h("h2", {}, "Delete"), button, outcome);
}
