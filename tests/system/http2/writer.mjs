// Posts the requests on standard input, and prints a result for each: node writer.mjs URL AUTHORITY IN_FLIGHT. See writers.py.
import { readFileSync } from "node:fs";
import { connect } from "node:http2";
import { json, text } from "node:stream/consumers";

const [url, authority, inFlight] = process.argv.slice(2);
const writes = (await json(process.stdin)).values();
const session = connect(url, { ca: readFileSync(authority) });
session.on("error", (error) => console.error(error.message));

async function post({ value, headers }) {
  try {
    const stream = session.request({ ":method": "POST", ":path": new URL(url).pathname, ...headers });
    let status, localPort;
    stream.on("response", (response) => {
      status = response[":status"];
      localPort = session.socket?.localPort;
    });
    stream.end(value);
    const body = await text(stream);
    JSON.parse(body); // a stream can end without an error when its connection is lost
    return [value, status, body, localPort];
  } catch (error) {
    return [value, 0, error.message];
  }
}

async function work() {
  for (const write of writes) {
    const line = `${JSON.stringify(await post(write))}\n`;
    await new Promise((resolve) => process.stdout.write(line, resolve));
  }
}

await Promise.all(Array.from({ length: Number(inFlight) }, work));
session.destroy();
