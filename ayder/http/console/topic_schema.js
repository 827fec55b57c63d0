// Form that sets the schema, version and encoding used to validate a topic's values.

import { call, get } from "./api.js";
import { h } from "./dom.js";
import { dropdown, field, form, notify } from "./parts.js";

const MAX_SCHEMAS = 1000;
const FORMATS = [
  ["json none", "JSON"],
  ["binary none", "binary"],
  ["json confluent", "JSON with a schema ID prefix"],
  ["binary confluent", "binary with a schema ID prefix"],
];

/** Create the form. `current` is the topic's schema setting, or undefined if it has none. */
export async function topicSchema(topic, current, signal) {
  const title = h("h2", {}, "Schema");
  const { schemas } = await get(["schemas"], { query: { limit: MAX_SCHEMAS }, signal });
  const names = [...new Set([...(current ? [current.name] : []), ...schemas.map(({ name }) => name)])];
  if (!names.length) {
    const register = h("a", { href: "#/schemas" }, "Register a schema");
    return h("section", {}, title, h("p", {}, "Values are not validated. ", register, " to validate them."));
  }
  const name = dropdown([["", "none (accept any value)"], ...names.map((item) => [item, item])], current?.name ?? "");
  const version = h("input", { type: "number", min: 1, placeholder: "latest", value: current?.version });
  const format = dropdown(FORMATS, `${current?.encoding ?? "json"} ${current?.framing ?? "none"}`);
  const details = [field("Version", version), field("Value format", format)];
  const choose = () => {
    for (const item of details) item.hidden = !name.value;
  };
  name.addEventListener("change", choose);
  choose();
  const hint = h("p.quiet", {}, "New values that do not match the schema are rejected. Existing records are not affected.");
  const parts = [title, hint, h("div.fields", {}, field("Validate with", name), details)];
  return form(parts, "Set schema", async () => {
    const path = ["broker", "topics", topic, "schema"];
    const [encoding, framing] = format.value.split(" ");
    if (name.value) {
      await call("PUT", path, { body: { name: name.value, version: Number(version.value) || undefined, encoding, framing } });
    } else await call("DELETE", path);
    notify(name.value ? `Values are now validated against ${name.value}.` : "Schema validation is off.");
    dispatchEvent(new Event("hashchange")); // reload the view, whose header shows the schema
  });
}
