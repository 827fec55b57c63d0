// A member of test_many_topics.py: `node many_topics_member.mjs KIND LEDGER`.
import { appendFileSync } from "node:fs";
import { connect } from "ayder";

const [kind, ledger] = process.argv.slice(2);
const stop = new AbortController();
process.once("SIGTERM", () => stop.abort());

const handle = ({ topic, partition, offset }) => appendFileSync(ledger, `${kind} ${topic} ${partition} ${offset}\n`);
const commitIntervalMs = kind.endsWith("1") ? 0 : 600_000;
await connect().consume("tenant.*", "ledger", handle, { commitIntervalMs, signal: stop.signal });
