// Uses the client's types. The tests only compile this file.
import { AyderError, PermanentError, connect } from "ayder";

const client = connect({ urls: ["a", "b"], onWarning: console.error });
const { signal } = new AbortController();

const offset: bigint = (await client.publish("t", { id: 1 }, { key: new Uint8Array(), headers: { type: "x" }, signal })).offset;
const count: number = (await client.publishBatch("t", [{ value: "a", key: "k" }], { idempotencyKey: "i" }))[0].count;
await client.consume(["a.*", "b"], "g", (record) => record.json<{ id: number }>().id, { start: "latest", signal });
await client.work("t", "g", (job) => Promise.reject(new PermanentError(`${job.attempt}`)), { order: "key", backoffMs: [1] });
await client.publish("t", "v", { headers: new Headers({ type: "x" }) });
await client.consume("t", "g", () => {}, { skipErased: true });
await client.consume("t", "g", (record) => record.member?.length, { share: true, handlerTimeoutMs: 1 });
await client.consumeBatches("t", "g", (records) => records[0].offset, {
  size: 2,
  maxWaitMs: 1,
  share: true,
  onRebalance: (gained, lost) => gained[0].topic.length + lost[0].partition,
});
await client.consume("t", "g", (record) => record.signal?.aborted, { share: true, deadLetter: "d", maxAttempts: Infinity });
for await (const record of client.read("t", { key: "k", ownPartition: true, since: new Date(), endOffset: offset })) {
  console.log(record.isTombstone);
}
const replies = await client.read(["a.*", "b"], { start: "latest", follow: true, skipErased: true, signal });
for await (const record of replies) console.log(record.topic);
await connect({ maxInFlight: 8 }).work("t", "g", (job) => job.receipt.length, { timeoutMs: 1, start: "latest" });
const producer = client.producer("t", { holdsCommits: false });
await client.work("t", "g", (job) => producer.send(job.value, { key: job.key }), { prefetch: false });
console.log((await producer.send("v")).offset + offset);
await producer.flush();
const entry = await client.kv("n").get("k");
try {
  await client.kv("n").put("k", count, { cas: entry?.cas ?? 0, ttlMs: 1 });
  (await client.request("GET", "/x", { query: { offset } })).json();
} catch (error) {
  if (error instanceof AyderError && error.outcome === "unknown") console.log(error.idempotencyKey);
}

// @ts-expect-error: the key may be missing
entry.text();
// @ts-expect-error: there is no such order
await client.work("t", "g", () => {}, { order: "fifo" });
// @ts-expect-error: there is no such option
await client.publish("t", "v", { idempotency_key: "i" });
// @ts-expect-error: only a job has attempts
await client.consume("t", "g", (record) => record.attempt);
// @ts-expect-error: only batches have a size
await client.consume("t", "g", () => {}, { size: 2 });
