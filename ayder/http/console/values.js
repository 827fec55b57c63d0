// Displays a value as indented JSON, plain text or a hex dump. All content becomes text nodes.

import { bytes, h } from "./dom.js";

const MAX_HIGHLIGHTED = 200_000;
const MAX_SHOWN = 1_000_000;
const MAX_DUMPED = 4096;
const TOKEN = /"(?:[^"\\]+|\\.)*"|[{}[\],:]|[^\s{}[\],:"]+/g;
const strict = new TextDecoder("utf-8", { fatal: true });
const exact = new TextDecoder("utf-8", { ignoreBOM: true });

/** The source text of a JSON number that JavaScript would alter, such as 2^63 or 12.50. It serialises unchanged. */
class Digits extends String {
  toJSON() {
    return JSON.rawJSON(String(this));
  }
}

/** Parse JSON without losing numeric precision, in browsers that expose each number's source text. */
export const parse = (text) =>
  JSON.parse(text, (_key, value, context) =>
    typeof value === "number" && context?.source !== undefined && String(value) !== context.source
      ? new Digits(context.source)
      : value,
  );

export const fromBase64 = (text) => Uint8Array.from(atob(text), (character) => character.charCodeAt(0));

/** Decode UTF-8 like `textOf`, but keep any byte-order mark. */
export const exactTextOf = (content) => (textOf(content) === null ? null : exact.decode(content));

/** Decode UTF-8, or return null if the bytes are not valid UTF-8. */
export function textOf(content) {
  try {
    return strict.decode(content);
  } catch {
    return null;
  }
}

/** Return whether `text` is a JSON object or array that is small enough to format. */
export function isJson(text) {
  if (!/^\s*[{[]/.test(text) || text.length > MAX_SHOWN) return false;
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** Indent and highlight JSON token by token, so that numbers and escapes stay as written. */
export function formatJson(text) {
  const parts = [];
  let depth = 0;
  const tokens = text.match(TOKEN) ?? [];
  const line = () => `\n${"  ".repeat(depth)}`;
  tokens.forEach((token, at) => {
    const next = tokens[at + 1];
    const empty = next === "}" || next === "]";
    if (token === "{" || token === "[") {
      depth += 1;
      parts.push(token, empty ? "" : line());
    } else if (token === "}" || token === "]") {
      depth -= 1;
      parts.push(tokens[at - 1] === "{" || tokens[at - 1] === "[" ? "" : line(), token);
    } else if (token === ",") parts.push(token, line());
    else if (token === ":") parts.push(": ");
    else parts.push(text.length > MAX_HIGHLIGHTED ? token : h(`span.${kindOf(token, next)}`, {}, token));
  });
  return parts;
}

function kindOf(token, next) {
  if (token.startsWith('"')) return next === ":" ? "name" : "string";
  return /^[-\d]/.test(token) ? "figure" : "word";
}

/** Return a hex dump with 16 bytes per line: offset, hexadecimal and printable ASCII. */
export function dump(content) {
  const lines = [];
  for (let at = 0; at < Math.min(content.length, MAX_DUMPED); at += 16) {
    const part = [...content.subarray(at, at + 16)];
    const digits = part
      .map((byte) => byte.toString(16).padStart(2, "0"))
      .join(" ")
      .padEnd(47);
    const readable = part.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : ".")).join("");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${digits}  ${readable}`);
  }
  if (content.length > MAX_DUMPED) lines.push(`… ${bytes(content.length - MAX_DUMPED)} more`);
  return lines.join("\n");
}

/** Create the element that displays a value. If `text` is null, the bytes in `content` are shown as a hex dump. */
export function valueView(text, content = null) {
  if (text === null) return h("pre.value.binary", {}, dump(content));
  if (text === "") return h("p.quiet", {}, "The value is empty.");
  if (isJson(text)) return h("pre.value", {}, formatJson(text));
  return h(
    "pre.value",
    {},
    text.length > MAX_SHOWN ? `${text.slice(0, MAX_SHOWN)}\n… ${bytes(text.length - MAX_SHOWN)} more` : text,
  );
}
