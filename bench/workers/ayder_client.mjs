// ayder's JavaScript client with its defaults. BENCH_CLIENT is the path of the release's ayder.js.
import { count, group, mode, topic, url } from "./meter.mjs";

const { connect } = await import(process.env.BENCH_CLIENT);
const client = connect({ urls: url, token: "dev" });
await (mode === "work" ? client.work(topic, group, count) : client.consume(topic, group, count));
