// Uses the types that openapi-typescript generates. Run it with `npm ci && npm run build && node build/generated-client.js`.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import createClient from "openapi-fetch";
import type { paths } from "./ayder-api.js";

const baseUrl = (process.env.AYDER_URL || "http://127.0.0.1:1109").split(",")[0];
const client = createClient<paths>({
  baseUrl,
  headers: { Authorization: `Bearer ${process.env.AYDER_TOKEN || "dev"}` },
  bodySerializer: (body) => {
    const isRaw = [String, ArrayBuffer, Blob, ReadableStream].some((type) => Object(body) instanceof type);
    return isRaw || ArrayBuffer.isView(body) ? body : JSON.stringify(body);
  },
});

function checked<T>({ data, error }: { data?: T; error?: { message: string } }): T {
  if (data === undefined) throw new Error(error?.message);
  return data;
}

const topic = `typescript-${randomUUID()}`;
const params = { path: { topic } };
checked(await client.POST("/broker/topics", { body: { name: topic, partitions: 1 } }));

const bytes = new Uint8Array([1, 2, 255]);
for (const body of [bytes, bytes.buffer, Buffer.from(bytes), new Blob([bytes]), "tea", { item: "tea" }]) {
  checked(await client.POST("/broker/topics/{topic}/produce", { params, body }));
}
const { messages } = checked(await client.GET("/broker/topics/{topic}/records", { params }));
const values = messages.map((record) => record.value ?? record.value_b64);
assert.deepEqual(values, ["AQL/", "AQL/", "AQL/", "AQL/", "tea", '{"item":"tea"}']);
console.log("1. Bytes, text and JSON are stored unchanged");

const queue = { path: { topic, group: "workers" } };
const jobs = checked(await client.POST("/broker/queue/{topic}/{group}/receive", { params: queue }));
const ack = { ...queue.path, receipts: jobs.messages.map((job) => job.receipt) };
const put = { namespace: topic, key: "jobs/done", json: jobs.count, ttl_ms: 60_000 };
const { results } = checked(await client.POST("/broker/transaction", { body: { operations: [{ ack }, { put }] } }));
assert.equal(results[0].acked, 6);
console.log("2. A transaction acknowledges the jobs and writes a key");

const { error } = await client.PUT("/kv/{ns}/{key}", { params: { path: { ns: topic, key: put.key }, query: { cas: 0 } }, body: "0" });
assert.deepEqual([error?.error, error?.current], ["cas_mismatch", results[1].cas]);
console.log("3. An error has typed fields");

const source = { topic, partition: 0, offset: 5 };
const result = checked(await client.POST("/broker/query", { body: { source, transform: { emit_rows: 1 } } }));
assert("aggregates" in result && result.rows[0].item === "tea");
console.log("4. A query returns rows");

checked(await client.DELETE("/broker/topics/{topic}", { params }));
