// Form that sets the schema, version and encoding used to validate a topic's values.

import { askToConfirm } from "../shared/actions.js";
import { listAll, nullIfForbidden, write } from "../shared/api.js";
import { h, show } from "../shared/dom.js";
import { EditForm } from "../shared/edit_form.js";
import { ChoiceField, fieldRow, NumberField, withoutNulls } from "../shared/fields.js";
import { poll } from "../shared/polling.js";

const ENCODINGS = [
  ["", "default"],
  ["plain-json", "plain-json: Avro, with ordinary values"],
  ["avro-json", "avro-json: Avro's own JSON encoding"],
  ["json", "json: Protobuf, or an older Avro topic"],
  ["binary", "binary"],
];
const FRAMINGS = [
  ["none", "none"],
  ["confluent", "confluent: a schema ID prefix"],
];

const valuesOf = ({ schema }) => ({ name: null, version: null, encoding: null, framing: "none", ...schema });

/** Ask before a change that affects how stored values, or those of running producers, are read. */
function confirmFormat(topic, changes, current) {
  if (changes.name === null && ["avro-json", "json"].includes(current.encoding)) {
    const consequence =
      "Queries and clients will read its existing records as the JSON that is stored. In Avro's JSON encoding, a decimal is " +
      "then an unreadable string of bytes, and a union is an object. Setting the schema again undoes that.";
    return askToConfirm(`Remove the schema of ${topic}?`, consequence, "Set schema");
  }
  const keepsSchema = current.name && changes.name !== null;
  if (!keepsSchema || !("encoding" in changes || "framing" in changes)) return true;
  const consequence =
    "Its producers and schedules must switch too. Otherwise their values are rejected, or an Avro decimal in JSON is read as " +
    "another number. Existing records keep their meaning.";
  return askToConfirm(`Change the format of ${topic}?`, consequence, "Set schema");
}

export function schemaForm(topic, signal) {
  const fields = {
    name: new ChoiceField("Validate with", [["", "none (accept any value)"]]),
    version: new NumberField("Version", { min: 1, placeholder: "latest" }),
    encoding: new ChoiceField("Encoding", ENCODINGS),
    framing: new ChoiceField("Framing", FRAMINGS),
  };
  const { name, ...details } = fields;
  const showDetails = () => {
    for (const { element } of Object.values(details)) element.hidden = !name.value;
  };
  name.control.addEventListener("change", showDetails);
  const register = h("a", { href: "#/schemas" }, "Register a schema");
  const effect = "New values that do not match it are rejected. Existing records are not checked.";
  const hint = h("p.quiet", {}, register, " to choose it here. ", effect);
  const problem = h("div");
  const path = [...topic.path, "schema"];
  const editor = new EditForm([h("h2", {}, "Schema"), hint, problem, fieldRow(Object.values(fields))], "Set schema", {
    fields,
    read: async () => valuesOf(await topic.read()),
    confirm: (changes, current) => confirmFormat(topic.name, changes, current),
    save: async (changes, current) => {
      const body = withoutNulls({ ...current, ...changes });
      if (body.name) {
        await write("PUT", path, { body });
        return `Values are now validated against ${body.name}.`;
      }
      await write("DELETE", path);
      return "Schema validation is off.";
    },
  });
  topic.follow((info) => {
    editor.refresh(valuesOf(info));
    showDetails();
  });
  poll(5000, signal, async () => {
    const listed = await listAll(["schemas"], signal).catch(nullIfForbidden);
    name.addOptions(listed?.map((schema) => schema.name) ?? []);
    show(problem, !listed && h("p.quiet", {}, "Listing the schemas needs the scope ", h("code", {}, "schemas:read"), "."));
  });
  return editor.element;
}
