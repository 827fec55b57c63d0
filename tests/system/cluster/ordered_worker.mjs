// A worker for test_clients_in_failovers.py. It appends a line to a file as each job starts.
import { appendFileSync } from "node:fs";
import { connect } from "../../../ayder/javascript/ayder.js";

const [group, path, leaseMs] = process.argv.slice(2);
const handle = (job) => appendFileSync(path, `${job.partition} ${job.offset} ${job.attempt}\n`);
await connect().work("jobs", group, handle, { concurrency: 2, leaseMs: Number(leaseMs) });
