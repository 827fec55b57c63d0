// The consumer and worker of services.py, with the client of the release in the current directory.
import { createRequire } from "node:module";

const { connect } = await import(createRequire(`${process.cwd()}/`).resolve("ayder"));
const client = connect({ urls: process.argv[2].split(","), token: "dev", timeoutMs: 60_000 });

function copyTo(topic) {
  const output = client.producer(topic);
  return ({ value }) => void output.send(value);
}

await Promise.all([
  client.consume("events", "javascript-consumer", copyTo("javascript-consumer")),
  client.work("events", "javascript-worker", copyTo("javascript-worker"), { concurrency: 2, leaseMs: 5000 }),
]);
