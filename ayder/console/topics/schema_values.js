// Converts between stored values and JSON by a topic's Avro or Protobuf schema. The node does the conversion.

import { isTransient, post } from "../shared/api.js";
import { fromBase64, toBase64 } from "../shared/values.js";

const MAX_VALUE_BYTES = 1 << 20;
const MAX_BATCH_VALUES = 1000;
const MAX_BATCH_CHARACTERS = 2 << 20;
const utf8 = new TextEncoder();
const results = new WeakMap();

/** Return whether a topic stores values differently from how they are entered. In Avro's own JSON, "12.50" is another number. */
const needsEncoding = ({ schema }) => Boolean(schema) && !(schema.encoding === "plain-json" && schema.framing === "none");

const isTombstone = (headers) => "ayder-tombstone" in (headers ?? {});

/** Return "erased" or "tombstone" for a record that has no value for that reason, and otherwise null. */
export function deletionKind({ headers, value, value_b64: encoded }) {
  if (value || encoded) return null;
  if ("ayder-erased" in (headers ?? {})) return "erased";
  return isTombstone(headers) ? "tombstone" : null;
}

/** Return `{json}` or `{error}` for a message that `decodeMessages` has tried to decode, and otherwise undefined. */
export const decodedValue = (message) => results.get(message);

/** Return a message's value as it is stored. */
export const storedBytes = ({ value, value_b64: encoded }) => (encoded === undefined ? utf8.encode(value) : fromBase64(encoded));

/** Return a typed record's value field for `text`, which must be plain JSON if the topic that `info` describes has a schema. */
export async function valueField(info, text, headers) {
  if (!info || !needsEncoding(info) || (text === "" && isTombstone(headers))) return { value: text };
  const options = { body: text, query: { plain: 1 } };
  return { value_b64: (await post(["broker", "topics", info.topic, "encode"], options)).value_b64 };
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

/** Return the topic that decodes a message, or null. An old dead letter has no `ayder-first-written`, and needs its origin. */
function schemaTopic(info, message) {
  const headers = message.headers ?? {};
  if (deletionKind(message)) return null;
  if (info.schema || info.had_schema || "ayder-first-written" in headers) return info.topic;
  if (/^\s*\{\s*"/.test(message.value ?? "")) return null;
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
    return (await post(["broker", "topics", topic, "decode"], { body, signal })).values;
  } catch (error) {
    if (signal.aborted || isTransient(error)) throw error;
    return batch.map(() => ({ error: error.message }));
  }
}
