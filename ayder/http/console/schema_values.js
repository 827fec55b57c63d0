// Converts between stored values and JSON by a topic's Avro or Protobuf schema. The node does the conversion.

import { call } from "./api.js";
import { fromBase64, toBase64 } from "./values.js";

const MAX_VALUE_BYTES = 1 << 20;
const MAX_BATCH_VALUES = 1000;
const MAX_BATCH_CHARACTERS = 2 << 20;
const utf8 = new TextEncoder();
const results = new WeakMap();

/** Return whether the values of a topic with this schema setting are stored as something other than plain JSON. */
export const isEncoded = (schema) => schema?.encoding === "binary" || schema?.framing === "confluent";

/** Return `{json}` or `{error}` for a message that `decodeMessages` has tried to decode, and otherwise undefined. */
export const decodedValue = (message) => results.get(message);

/** Return a message's value as it is stored. */
export const storedBytes = ({ value, value_b64: encoded }) => (encoded === undefined ? utf8.encode(value) : fromBase64(encoded));

/** Return a typed record's value field for `text`, which must be JSON if the topic's values are encoded. */
export async function valueField(topic, schema, text) {
  if (!isEncoded(schema)) return { value: text };
  return { value_b64: (await call("POST", ["broker", "topics", topic, "encode"], { body: text })).value_b64 };
}

/** Decode the values of those messages that need it. `info` is the API's description of their topic. */
export async function decodeMessages(info, messages, signal) {
  for (const [topic, group] of Map.groupBy(messages, (message) => schemaTopic(info, message))) {
    if (topic === null) continue;
    for (const batch of batches(group)) {
      const outcomes = await decodeBatch(topic, batch, topic !== info.topic, signal);
      batch.forEach(({ message }, at) => {
        if (info.schema || outcomes[at].json) results.set(message, outcomes[at]);
      });
    }
  }
}

/** Return the topic that decodes a message, or null. A dead letter from release 0.5.0 or earlier needs its original topic. */
function schemaTopic(info, message) {
  const headers = message.headers ?? {};
  if ("ayder-erased" in headers && !message.value && !message.value_b64) return null;
  if (isEncoded(info.schema)) return info.topic;
  if (/^\s*\{\s*"/.test(message.value ?? "")) return null;
  if (info.schema || info.had_schema || "ayder-first-written" in headers) return info.topic;
  const mayHaveSchemaId = message.value?.startsWith("\0") || /^A[A-P]/.test(message.value_b64 ?? "");
  return headers["ayder-dead-topic"] ?? (mayHaveSchemaId ? info.topic : null);
}

function* batches(messages) {
  let [batch, characters] = [[], 0];
  for (const message of messages) {
    const content = storedBytes(message);
    if (content.length > MAX_VALUE_BYTES) continue;
    const encoded = message.value_b64 ?? toBase64(content);
    if (batch.length === MAX_BATCH_VALUES || characters + encoded.length > MAX_BATCH_CHARACTERS) {
      yield batch;
      [batch, characters] = [[], 0];
    }
    batch.push({ message, encoded });
    characters += encoded.length;
  }
  if (batch.length) yield batch;
}

/** Return the outcome for each value. If the node rejects the request, the records are still shown, as they are stored. */
async function decodeBatch(topic, batch, areDeadLetters, signal) {
  const body = { values_b64: batch.map(({ encoded }) => encoded) };
  const positions = batch.map(({ message: { partition, offset, headers } }) =>
    areDeadLetters ? [Number(headers["ayder-dead-partition"]), Number(headers["ayder-dead-offset"])] : [partition, offset],
  );
  if (positions.flat().every(Number.isInteger)) body.positions = positions; // they select the version of the schema
  try {
    return (await call("POST", ["broker", "topics", topic, "decode"], { body, signal })).values;
  } catch (error) {
    signal.throwIfAborted();
    return batch.map(() => ({ error: error.message }));
  }
}
