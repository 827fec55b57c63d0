// nats.js with its defaults. `ack` sends an acknowledgement, and does not wait for a confirmation.
import { createRequire } from "node:module";
import { count, group, topic, url } from "./meter.mjs";

const require = createRequire(import.meta.url); // unlike `import`, it searches NODE_PATH
const { connect } = require("@nats-io/transport-node");
const { jetstream } = require("@nats-io/jetstream");

const consumer = await jetstream(await connect({ servers: url })).consumers.get(topic, group);
for await (const message of await consumer.consume()) {
  count();
  message.ack();
}
