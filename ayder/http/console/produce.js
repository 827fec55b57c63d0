// Form that produces one record.

import { call } from "./api.js";
import { h } from "./dom.js";
import { recordUrl } from "./location.js";
import { curlDetails, field, form } from "./parts.js";
import { isEncoded, valueField } from "./schema_values.js";

const NDJSON_RECORDS = "application/vnd.ayder.records+ndjson";

/** Show the form. `info` is the API's description of the topic. */
export function produceForm({ page, topic, info }) {
  const placement = info.priorities ? "priority" : "partition";
  const placeholder = info.priorities ? "0" : "automatic";
  const partition = h("input", { type: "number", min: 0, max: info.partition_count - 1, placeholder });
  const key = h("input", { autocomplete: "off", spellcheck: "false", placeholder: "none" });
  const headers = h("textarea", { rows: 2, spellcheck: "false", placeholder: "source: console" });
  const value = h("textarea.code", {
    rows: 10,
    spellcheck: "false",
    placeholder: '{"item": "tea", "n": 3}',
    "aria-label": "Value",
  });
  const storage = isEncoded(info.schema)
    ? `Enter JSON, which is encoded with the schema ${info.schema.name}.`
    : "Stored exactly as entered.";
  page.append(
    form(
      [
        field("Value", value, `${storage} Press Ctrl+Enter to produce.`),
        h(
          "div.fields",
          {},
          field("Key", key),
          info.priorities ? field("Priority", partition, "Higher goes first") : field("Partition", partition),
          field("Headers", headers, "One per line, as name: value"),
        ),
      ],
      "Produce",
      async (_form, outcome) => {
        const record = await valueField(topic, info.schema, value.value);
        if (key.value) record.key = key.value;
        if (partition.value) record[placement] = Number(partition.value);
        if (headers.value.trim()) record.headers = parseHeaders(headers.value);
        const request = ["POST", ["broker", "topics", topic, "produce-ndjson"]];
        request.push({ body: JSON.stringify(record), headers: { "Content-Type": NDJSON_RECORDS } });
        const done = await call(...request);
        const where = recordUrl(topic, { partition: done.partition, offset: done.first_offset });
        const durability = done.durable ? "durable" : "in memory only";
        outcome.replaceChildren(
          h(
            "div.notice.done",
            {},
            "Record produced (",
            durability,
            "): ",
            h("a", { href: where }, `${placement} ${done.partition}, offset ${done.first_offset}`),
            curlDetails(...request),
          ),
        );
        value.select();
      },
    ),
  );
  value.focus();
}

function parseHeaders(text) {
  const pairs = text
    .split("\n")
    .filter((line) => line.trim())
    .map((line) => {
      const [name, ...rest] = line.split(":");
      return [name.trim(), rest.join(":").trim()];
    });
  return Object.fromEntries(pairs);
}
