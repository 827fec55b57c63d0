// Times the jobs of a client of bench/real_clients.py, as meter.py does.
import { writeSync } from "node:fs";

const WARM_UP_SHARE = 0.4;

export const [mode, url, topic, group] = process.argv.slice(2);
const [seconds, maxJobs] = process.argv.slice(6).map(Number);

const starts = [];
let number = 0;
let nextMs = 0;
let nextJob = 0;

/** Counts a job. After the last, prints the jobs a second and ends the process. */
export function count() {
  number += 1;
  const now = performance.now();
  if (now < nextMs && number < nextJob) return;
  if (starts.length === 2) {
    const [first, began] = starts[1];
    writeSync(1, `${(1000 * (number - first)) / (now - began)}\n`);
    process.exit(0);
  }
  nextMs = now + 1000 * seconds * (starts.length ? 1 : WARM_UP_SHARE);
  nextJob = starts.length ? maxJobs : Math.floor(maxJobs / 4);
  starts.push([number, now]);
}
