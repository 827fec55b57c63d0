// The JavaScript handlers of `test_workers.py`. Each row has a topic and a token of the same name.
import { appendFileSync, existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "ayder";

const directory = process.env.TEST_DIRECTORY;

async function begin(row) {
  while (!existsSync(`${directory}/filled`)) await sleep(50);
  appendFileSync(`${directory}/${row}.runs`, ".");
}

/** Write a record. A timeout on a busy machine is retried, so that the only error is that of a full disk. */
async function write(token) {
  const bus = connect({ token, timeoutMs: 500 });
  for (;;) {
    try {
      return await bus.publish("logs", "x".repeat(100_000));
    } catch (error) {
      if (error.code === "storage_full" || !error.temporary) throw error;
    }
  }
}

const handlers = {
  async js_wraps_error(job) {
    await begin(job.topic);
    await write(job.topic).catch((cause) => {
      throw new Error("cannot publish", { cause });
    });
  },
  async js_misleading_reason(job) {
    await begin(job.topic);
    if (job.offset !== 0n) return;
    await write(job.topic).catch(() => {});
    throw new Error("the disk is full on the mail server");
  },
};

await Promise.all(process.argv.slice(2).map((row) => connect({ token: row }).work(row, "q", handlers[row], { leaseMs: 600_000 })));
