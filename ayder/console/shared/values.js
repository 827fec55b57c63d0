// Displays a value as indented JSON, plain text or a hex dump. All content becomes text nodes.

import { bytes, h, plural } from "./dom.js";

const MAX_HIGHLIGHTED = 100_000;
const MAX_FORMATTED = 1_000_000;
const MAX_INDENT = 40;
const SHOWN_AT_ONCE = 200_000;
const MAX_DUMPED = 4096;
const TOKEN = /"(?:[^"\\]+|\\.)*"|[{}[\],:]|[^\s{}[\],:"]+/g;
const strict = new TextDecoder("utf-8", { fatal: true });
const exact = new TextDecoder("utf-8", { ignoreBOM: true });

/** The source text of a JSON number that JavaScript would alter, such as 2^63 or 12.50. It serialises unchanged. */
export class Digits extends String {
  toJSON() {
    return JSON.rawJSON(String(this));
  }
}

const parseKeeping = (text, isKept) =>
  JSON.parse(text, (_key, value, context) => {
    const isAltered = typeof value === "number" && context?.source !== undefined && String(value) !== context.source;
    return isAltered && isKept(value) ? new Digits(context.source) : value;
  });

/** Parse an API response. Numbers are usable in arithmetic, except that those above 2^53 keep their digits. */
export const parse = (text) => parseKeeping(text, (value) => Math.abs(value) > Number.MAX_SAFE_INTEGER);

/** Parse JSON that holds users' data, keeping every number as written, in browsers that expose its source text. */
export const parseExact = (text) => parseKeeping(text, () => true);

export function fromBase64(text) {
  const characters = atob(text);
  const content = new Uint8Array(characters.length);
  for (let at = 0; at < characters.length; at += 1) content[at] = characters.charCodeAt(at);
  return content;
}

export function toBase64(content) {
  let characters = "";
  for (let at = 0; at < content.length; at += 8192) characters += String.fromCharCode(...content.subarray(at, at + 8192));
  return btoa(characters);
}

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

/** Return whether `text` is a JSON object, array or string. */
function isJson(text) {
  if (!/^\s*[{["]/.test(text)) return false;
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** If `text` is JSON, replace its escape sequences with the characters that they stand for. */
export const unescaped = (text) =>
  text.includes("\\") && isJson(text) ? text.replace(/\\(?:u.{4}|.)/g, (sequence) => JSON.parse(`"${sequence}"`)) : text;

/** Indent JSON token by token, so that numbers and escapes stay as written. `render` converts each name and scalar. */
function formatJson(text, render) {
  const parts = [];
  let depth = 0;
  const tokens = text.match(TOKEN) ?? [];
  const line = () => `\n${"  ".repeat(Math.min(depth, MAX_INDENT))}`;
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
    else parts.push(render(token, next));
  });
  return parts;
}

/** Indent `text` if it is JSON, without changing any of its values. */
export const indented = (text) => (isJson(text) ? formatJson(text, (token) => token).join("") : text);

const highlighted = (token, next) => h(`span.${kindOf(token, next)}`, {}, token);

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
  if (text === null) return h("pre.value.binary", { tabindex: 0 }, dump(content));
  if (text === "") return h("p.quiet", {}, "The value is empty.");
  if (text.length > MAX_FORMATTED || !isJson(text)) return longText(text);
  const plain = indented(text);
  return plain.length > MAX_HIGHLIGHTED ? longText(plain) : h("pre.value", { tabindex: 0 }, formatJson(text, highlighted));
}

/** Show a text in parts, because laying out several megabytes at once would freeze the page. */
function longText(text) {
  const shown = h("pre.value", { tabindex: 0 }, text.slice(0, SHOWN_AT_ONCE));
  if (text.length <= SHOWN_AT_ONCE) return shown;
  let end = SHOWN_AT_ONCE;
  const label = () => `Show more (${plural(text.length - end, "character")} left)`;
  const more = h("button.plain", { type: "button" }, label());
  more.addEventListener("click", () => {
    shown.append(text.slice(end, end + SHOWN_AT_ONCE));
    end += SHOWN_AT_ONCE;
    more.hidden = end >= text.length;
    more.textContent = label();
  });
  return h("div", {}, shown, more);
}
