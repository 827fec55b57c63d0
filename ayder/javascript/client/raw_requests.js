/** Classifies the requests that a program makes with `request`. */

import { isBinary, toBytes } from "./values.js";

const URGENT_PATH = /^\/broker\/(commit|queue\/[^/]+\/[^/]+\/(receive|extend|ack|nack|release|dead-letter))$/;
/** A handler that sends one of these does not want the next job yet. */
const STOPPING_PATH = /^\/broker\/queue\/[^/]+\/[^/]+\/(hold|pause|release|nack|dead-letter)$/;
const ADMINISTRATIVE_PATHS = [
  /^\/broker\/(erase(\/outputs)?|delete-before|retention|topics(\/[^/]+(\/schema)?)?|groups\/[^/]+(\/reset|\/topics\/[^/]+)?)$/,
  /^\/broker\/queue\/[^/]+\/[^/]+(\/(limits|filter|hold|pause|resume|purge|redrive|discard|cancel|run-now|dead-letter))?$/,
  /^\/(schedules|streams)\/[^/]+(\/(pause|resume|run))?$/,
  /^\/schemas\/[^/]+$/,
];

/** Return what the client must know about an arbitrary request. `acknowledged` has the receipts of the jobs that it finishes. */
export function classify(method, target, body) {
  const [path] = target.split("?");
  const operations = path === "/broker/transaction" ? [fieldsOf(body)?.operations].flat() : [];
  const isAck = URGENT_PATH.test(path) && path.endsWith("/ack");
  const acks = isAck ? [fieldsOf(body)] : operations.map((operation) => operation?.ack);
  const isReceiveWithAck = URGENT_PATH.test(path) && path.endsWith("/receive") && Boolean(fieldsOf(body)?.ack);
  const isCommit = path === "/broker/commit" || operations.some((operation) => operation?.commit);
  const acknowledged = acks.flatMap((ack) => ack?.receipts ?? []);
  const isWrite = !/^(GET|HEAD|OPTIONS)$/i.test(method);
  const isRewind = path === "/broker/commit" && [fieldsOf(body)].flat().some((commit) => commit?.reset);
  return {
    isWrite,
    // Repeating one of these could undo later work.
    isAdministrative: isWrite && (isRewind || ADMINISTRATIVE_PATHS.some((pattern) => pattern.test(path))),
    isUrgent: URGENT_PATH.test(path) || acknowledged.length > 0,
    isLongPoll: /[?&]wait_ms=[1-9]/.test(target),
    finishesInput: isCommit || isReceiveWithAck || acknowledged.length > 0,
    stopsDelivery: STOPPING_PATH.test(path) || operations.some((operation) => operation?.nack),
    acknowledged,
    operations,
  };
}

function fieldsOf(body) {
  if (typeof body !== "string" && !isBinary(body)) return body;
  try {
    return JSON.parse(toBytes(body).toString());
  } catch {
    return undefined; // the node says what is wrong with it
  }
}
