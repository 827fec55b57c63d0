// BullMQ's worker (`node with_bullmq.cjs CONCURRENCY`) and producer (no argument). common.py describes both.
const fs = require("node:fs");
const readline = require("node:readline");
const { Queue, Worker } = require("bullmq");

const { hostname, port } = new URL(process.env.BENCH_ADDRESS);
const connection = { host: hostname, port: Number(port), maxRetriesPerRequest: null };

function work(concurrency) {
  // Node.js cannot map a file, but this one is in memory.
  const progress = fs.openSync(process.env.BENCH_PROGRESS, "r+");
  const done = Buffer.from([1]);
  const handle = async (job) => {
    fs.writeSync(progress, done, 0, 1, job.data.number);
  };
  new Worker(process.env.BENCH_QUEUE, handle, { connection, concurrency, removeOnComplete: { count: 0 } });
}

async function produce() {
  const queue = new Queue(process.env.BENCH_QUEUE, { connection });
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [first, end] = line.split(" ").map(Number);
    const numbers = Array.from({ length: end - first }, (_, index) => first + index);
    await queue.addBulk(numbers.map((number) => ({ name: "mark_done", data: { number } })));
    console.log("sent");
  }
  await queue.close();
}

if (process.argv[2]) work(Number(process.argv[2]));
else produce();
