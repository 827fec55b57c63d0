// A worker whose handler produces, and which is killed at a given job. Its jobs seem to take no time, so it takes spare ones.
import { connect } from "ayder";

const [topic, concurrency, fatal, producerUrl] = process.argv.slice(2);
performance.now = () => 0;
const producer = connect({ urls: producerUrl }).producer(`${topic}.out`);
function handle(job) {
  if (job.text() === fatal) process.kill(process.pid, "SIGKILL");
  producer.send(job.value);
}
await connect().work(topic, "g", handle, { concurrency: Number(concurrency), leaseMs: 5000 });
