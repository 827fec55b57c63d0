// The topic whose page is open. Its tabs read it through this, so none of them acts on a later topic with the same name.

import { ApiError, get } from "../shared/api.js";
import { sum } from "../shared/dom.js";
import { poll } from "../shared/polling.js";

const POLL_MS = 2000;

export const recordsIn = (info) => sum(info.partitions, (item) => item.high_watermark - item.log_start_offset);
export const bytesIn = (info) => sum(info.partitions, (item) => item.bytes);

export class WatchedTopic {
  #listeners = [];

  /** Describe a topic, and keep `info` current until the signal aborts. */
  static async open(name, signal) {
    const topic = new WatchedTopic(await get(["broker", "topics", name], { signal }), signal);
    poll(POLL_MS, signal, async () => {
      const info = await topic.read();
      for (const listener of topic.#listeners) listener(info);
    });
    return topic;
  }

  constructor(info, signal) {
    Object.assign(this, { info, signal, name: info.topic, id: info.topic_id, path: ["broker", "topics", info.topic] });
  }

  /** Call `listener` with the topic's description, now and after each poll. */
  follow(listener) {
    this.#listeners.push(listener);
    listener(this.info);
  }

  /** Fetch the description. Throws `ApiError`, also if the topic has been recreated. */
  async read() {
    const info = await get(this.path, { signal: this.signal });
    if (info.topic_id !== this.id) {
      const message = `the topic ${this.name} has been deleted and created again since this page was opened`;
      throw new ApiError(410, { message, outcome: "not_applied" });
    }
    this.info = info;
    return info;
  }
}
