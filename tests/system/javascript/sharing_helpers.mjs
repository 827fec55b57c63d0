// What the scenarios of consumers that share have in common.
import { api, client, range, throughProxy, topic, until } from "./scenario_helpers.mjs";

export const NEVER_MS = 600_000;
const QUICK_HEARTBEATS = { next_ms: 50 };
export const group = `group-${topic}`;

export const refusal = (status, error, details = {}) => ({ status, body: JSON.stringify({ error, message: error, ...details }) });
export const members = async () => (await api("GET", `/broker/groups/${group}`)).members;
export const nextPage = () => api("GET", `/broker/records?topics=${topic}&group=${group}`);
export const unread = async () => (await nextPage()).messages.map(({ value }) => value);
export const fillEach = (count, value) => client.publishBatch(topic, range(count).map((partition) => ({ value, partition })));
export const block = (milliseconds) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, milliseconds);

/** Return a proxy's reply with other values for some of its fields. */
export function changed(reply, fields) {
  if (reply.status !== 200) return reply;
  return { status: 200, body: JSON.stringify({ ...JSON.parse(reply.body), ...fields }) };
}

/**
 * Return a client that sends heartbeats often. `heartbeat`, `read` and `commit` intercept those requests, and get a function
 * that passes the request on, and the fields of its body.
 */
export function intercepting({ heartbeat, read, commit, transaction } = {}) {
  return throughProxy((url, pass, { method, body }) => {
    const isHeartbeat = method === "PUT" && url.includes("/members/");
    const [, endpoint] = /^\/broker\/(\w+)/.exec(url);
    const intercept = isHeartbeat ? heartbeat : { records: read, commit, transaction }[endpoint];
    // A long poll that outlived its client would keep the proxy, and so the process, alive.
    const passOn = async () => (isHeartbeat ? changed(await pass(), QUICK_HEARTBEATS) : pass(url.replace("=5000", "=100")));
    return intercept ? intercept(passOn, body.length > 0 ? JSON.parse(body) : undefined) : passOn();
  });
}

export const quick = await intercepting();

/**
 * A running consumer that notes the values that it has handled, its partitions, and the calls of `onRebalance`.
 *
 * With `size`, it handles batches.
 */
export class Running {
  seen = [];
  changes = [];
  owned = 0;
  #stop = new AbortController();

  constructor({ via = quick, topics = topic, handle = () => {}, ...options } = {}) {
    const note = async (argument) => {
      await handle(argument);
      this.seen.push(...[argument].flat().map((record) => record.text()));
    };
    const onRebalance = (gained, lost) => {
      const listed = (sign, partitions) => partitions.map(({ partition }) => sign + partition).join("");
      this.changes.push(listed("+", gained) + listed("-", lost));
      this.owned += gained.length - lost.length;
    };
    const method = "size" in options ? "consumeBatches" : "consume";
    this.done = via[method](topics, group, note, { onRebalance, signal: this.#stop.signal, ...options });
  }

  stop() {
    this.#stop.abort();
    return this.done;
  }

  async stopAfter(count) {
    await until(() => this.seen.length >= count);
    await this.stop();
    return this.seen;
  }
}

export function commitInTransaction({ partition, offset, member }, via = client, fields = {}) {
  const commit = { topic, group, partition, offset, member, ...fields };
  return via.request("POST", "/broker/transaction", { body: { operations: [{ commit }] } });
}
