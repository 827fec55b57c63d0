// Form that produces one record.

import { form } from "../shared/actions.js";
import { write } from "../shared/api.js";
import { h, show } from "../shared/dom.js";
import { fieldRow, filledValues, HeadersField, NumberField, TextAreaField, TextField } from "../shared/fields.js";
import { recordUrl } from "../shared/location.js";
import { resultNotice } from "../shared/notifications.js";
import { curlDetails } from "../shared/parts.js";
import { valueField } from "./schema_values.js";

const NDJSON_RECORDS = "application/vnd.ayder.records+ndjson";

export function produceView({ page, topic }) {
  const { priorities } = topic.info;
  const placement = priorities ? "priority" : "partition";
  const storage = h("span");
  const value = new TextAreaField("Value", { rows: 10, placeholder: '{"item": "tea", "n": 3}', hint: storage });
  const fields = {
    key: new TextField("Key", { placeholder: "none" }),
    [placement]: priorities
      ? new NumberField("Priority", { max: priorities - 1, placeholder: "0", hint: "Higher goes first" })
      : new NumberField("Partition", { placeholder: "automatic" }),
    headers: new HeadersField("Headers"),
  };
  topic.follow(({ schema }) => show(storage, `${storageText(schema)} Press Ctrl+Enter to produce.`));

  const produce = async (outcome) => {
    const others = filledValues(fields);
    const record = { ...(await valueField(await topic.read(), value.value, others.headers)), ...others };
    const options = { body: JSON.stringify(record), headers: { "Content-Type": NDJSON_RECORDS } };
    const request = ["POST", [...topic.path, "produce-ndjson"], options];
    const { partition, first_offset: offset, durable } = await write(...request);
    const link = h("a", { href: recordUrl(topic.name, { partition, offset }) }, `${placement} ${partition}, offset ${offset}`);
    show(outcome, resultNotice([`Record produced (${durable ? "durable" : "in memory only"}): `, link, curlDetails(...request)]));
    value.control.select();
  };
  page.append(form([value.element, fieldRow(Object.values(fields))], "Produce", produce));
  value.control.focus();
}

const storageText = (schema) =>
  schema ? `Enter JSON for the schema ${schema.name}, with decimals as 12.50 and bytes in Base64.` : "Stored exactly as entered.";
