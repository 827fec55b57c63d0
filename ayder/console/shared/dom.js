// Helpers that create DOM elements and format numbers, sizes and times.
//
// Text always becomes a text node. The console never parses markup from a string, and its Content Security Policy forbids that.

const SVG = "http://www.w3.org/2000/svg";

/**
 * Create an element: `h("td.number", {title: "…"}, "12")`.
 *
 * The `class` attribute adds to the classes in `name`, and `on…` attributes are event listeners. A value of `true` sets a boolean
 * attribute. Attributes and children that are `false` or null are omitted.
 */
export function h(name, attributes = {}, ...children) {
  const [tag, ...classes] = name.split(".");
  return populate(document.createElement(tag || "div"), classes, attributes, children);
}

/** Create an SVG element, with the same arguments as `h`. */
export function svg(name, attributes = {}, ...children) {
  const [tag, ...classes] = name.split(".");
  return populate(document.createElementNS(SVG, tag), classes, attributes, children);
}

function populate(element, classes, attributes, children) {
  const { class: more, ...others } = attributes;
  if (classes.length || more) element.setAttribute("class", [...classes, more].filter(Boolean).join(" "));
  for (const [name, value] of Object.entries(others)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value === true) element.setAttribute(name, "");
    else if (value !== false && value !== null && value !== undefined) element.setAttribute(name, value);
  }
  // Spreading the children into one call would overflow the stack if there are very many.
  for (const child of children.flat(Infinity)) {
    if (child !== null && child !== undefined && child !== false) element.append(child);
  }
  return element;
}

/** The content that `show` has withheld from each element with a held button. */
const postponed = new Map();

/**
 * Disable a button, and keep `show` from replacing it with an enabled one, such as Pause with Resume.
 *
 * Return the function that releases it.
 */
export function hold(button) {
  button.disabled = true;
  button.classList.add("held");
  return () => {
    button.disabled = false;
    button.classList.remove("held");
    for (const [element, content] of [...postponed]) show(element, content);
  };
}

/** Replace the children of `element` only if they differ from `content`, which preserves focus, selection and scrolling. */
export function show(element, ...content) {
  if (element.querySelector("button.held")) {
    postponed.set(element, content);
    return element;
  }
  postponed.delete(element);
  const wanted = content
    .flat(Infinity)
    .filter((part) => part !== null && part !== undefined && part !== false)
    .map((part) => (part instanceof Node ? part : document.createTextNode(String(part))));
  const existing = [...element.childNodes];
  if (existing.length !== wanted.length || existing.some((node, at) => node !== wanted[at] && !node.isEqualNode(wanted[at]))) {
    element.replaceChildren(...wanted);
  }
  return element;
}

const DIRECTION_MARKS = /[\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]/g;

/** Replace direction marks with their code points, so that a key cannot reorder itself or the text around it. */
export const keyText = (key) =>
  key?.replace(DIRECTION_MARKS, (mark) => `<U+${mark.charCodeAt(0).toString(16).toUpperCase().padStart(4, "0")}>`);

/** Show a name such as `shop.jobs.charge` so that it wraps after a dot. */
export const dottedName = (name) => keyText(name).split(/(?<=\.)/).map((part) => [part, h("wbr")]);

const INTEGER = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const SHORT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

/** Format a count as 12,345. Other types are shown as is, because integers above 2^53 are parsed into their digits. */
export const count = (value) => (typeof value === "number" ? INTEGER.format(value) : String(value ?? "–"));

/** Format a number compactly, as 12.3K. */
export const short = (value) => (Math.abs(value) < 10 ? String(Math.round(value * 10) / 10) : SHORT.format(value));

/** Format a size as 1.5 MiB. */
export function bytes(value) {
  if (typeof value !== "number" || !Number.isFinite(value)) return "–";
  const power = Math.min(4, Math.max(0, Math.floor(Math.log2(Math.max(1, value)) / 10)));
  const scaled = value / 1024 ** power;
  const rounded = scaled >= 100 || power === 0 ? Math.round(scaled) : Number(scaled.toPrecision(3));
  return `${rounded} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

const UNITS = [
  ["d", 86_400_000],
  ["h", 3_600_000],
  ["min", 60_000],
  ["s", 1000],
  ["ms", 1],
  ["µs", 0.001],
];

/** Format milliseconds in suitable units: 350 µs, 1.5 s, 7 d, 1 h 30 min. */
export function duration(milliseconds) {
  if (typeof milliseconds !== "number" || !Number.isFinite(milliseconds)) return "–";
  if (milliseconds === 0) return "0 ms";
  const at = UNITS.findIndex(([, unitSize]) => milliseconds >= unitSize);
  const [unit, size] = UNITS.at(at);
  if (at < 0 || size <= 1000) return `${Number((milliseconds / size).toPrecision(3))} ${unit}`;
  const [smaller, part] = UNITS[at + 1];
  const parts = Math.round(milliseconds / part);
  const [whole, rest] = [Math.floor((parts * part) / size), parts % (size / part)];
  return rest ? `${whole} ${unit} ${rest} ${smaller}` : `${whole} ${unit}`;
}

/** Format a lag, given in seconds, to the nearest second. */
export function lagText(seconds) {
  if (seconds === 0) return "0 s";
  return seconds > 0 && seconds < 1 ? "< 1 s" : duration(Math.round(seconds ?? NaN) * 1000);
}

const pad2 = (value) => String(value).padStart(2, "0");

/** Return the offset of the browser's time zone at a given time: UTC, UTC+2 or UTC-3:30. */
export function zone(milliseconds) {
  const offset = -new Date(milliseconds).getTimezoneOffset();
  const [hours, minutes] = [Math.floor(Math.abs(offset) / 60), Math.abs(offset) % 60];
  return offset ? `UTC${offset < 0 ? "-" : "+"}${hours}${minutes ? `:${pad2(minutes)}` : ""}` : "UTC";
}

/** The label of a field in which the user enters a time. It names the zone, because the offset depends on the date. */
export const TIME_LABEL = `Time (${new Intl.DateTimeFormat().resolvedOptions().timeZone})`;

/** Format a time as 2026-12-17 18:47:45 UTC+1, in the browser's time zone. `exact` adds the milliseconds. */
export function dateTime(milliseconds, { exact = false } = {}) {
  const at = new Date(milliseconds);
  if (Number.isNaN(at.getTime())) return "–";
  const day = `${at.getFullYear()}-${pad2(at.getMonth() + 1)}-${pad2(at.getDate())}`;
  const fraction = exact ? `.${String(at.getMilliseconds()).padStart(3, "0")}` : "";
  return `${day} ${clock(milliseconds)}${fraction} ${zone(milliseconds)}`;
}

/** Format a time as 2026-12-17 18:47:45 in a named time zone. Return null if the browser does not know that zone. */
export function dateTimeIn(timeZone, milliseconds) {
  try {
    return new Date(milliseconds).toLocaleString("sv", { timeZone }); // the Swedish format is that of ISO 8601
  } catch {
    return null;
  }
}

/** Format a time of day as 18:47:45. */
export function clock(milliseconds) {
  const at = new Date(milliseconds);
  return `${pad2(at.getHours())}:${pad2(at.getMinutes())}:${pad2(at.getSeconds())}`;
}

/** Show how long ago a time was, with the time itself as a tooltip. */
export function ago(time) {
  if (!time) return "never";
  const seconds = Math.max(1, Math.round((Date.now() - time) / 1000));
  return h("time", { title: dateTime(time) }, `${duration(seconds * 1000)} ago`);
}

/** Make the browser download `parts` as one file. */
export function saveFile(name, parts, type = "application/octet-stream") {
  const url = URL.createObjectURL(new Blob(parts, { type }));
  h("a", { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), 60_000);
}

export const sum = (items, of) => items.reduce((total, item, at) => total + of(item, at), 0);

/** Format a count with its noun: "1 key", "2 keys". */
export const plural = (number, noun, nouns = `${noun}s`) => `${count(number)} ${number === 1 ? noun : nouns}`;
