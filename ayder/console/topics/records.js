// Records view of a topic: start position, search, live tail and download.
//
// The URL holds the submitted state of the controls, and is all that reading depends on. Typing alone has no effect.

import { action } from "../shared/actions.js";
import { ApiError, isTransient } from "../shared/api.js";
import { bytes, clock, count, dateTime, h, keyText, plural, saveFile, show, TIME_LABEL } from "../shared/dom.js";
import { dropdown, field } from "../shared/fields.js";
import { topicUrl } from "../shared/location.js";
import { notify } from "../shared/notifications.js";
import { errorNotice, onSubmitted, properties, viewButton } from "../shared/parts.js";
import { poll, untilLoaded } from "../shared/polling.js";
import { fromBase64, indented, textOf, unescaped, valueView } from "../shared/values.js";
import { MergedRecords, Tail } from "./reading.js";
import { decodedValue, deletionKind, storedBytes } from "./schema_values.js";

const ROWS = 50;
const MAX_LIVE_ROWS = 500;
const MAX_SCANNED = 5000;
const MAX_PAGE_CHARACTERS = 32 << 20;
const SEARCH_PAGE = 250;
const PREVIEW = 300;
const MAX_DOWNLOAD = 100_000;
const DOWNLOAD_PAGE = 1000;
const TOO_MANY = `over ${count(MAX_DOWNLOAD)} records match, so nothing was downloaded; narrow the search, or use ayder consume`;
const OVERTAKEN = "retention has deleted records before they were read, so nothing was downloaded; try again";

const refusal = (status, message) => new ApiError(status, { message, outcome: "not_applied" });

/** Show the view. `topic` is a `WatchedTopic`, and `query` holds the URL fragment's parameters. */
export function recordsView({ page, topic, query, signal }) {
  const view = new Records(topic, signal);
  page.append(view.element);
  view.read(query);
  view.begin(query.get("partition"));
}

class Records {
  constructor(topic, signal) {
    Object.assign(this, { topic, signal });
    this.reader = null;
    this.scanned = 0;
    this.run = new AbortController();
    signal.addEventListener("abort", () => this.run.abort());
    this.partition = dropdown([["", "all partitions"]], "");
    topic.follow(({ partitions }) => {
      const added = partitions.slice(this.partition.length - 1);
      this.partition.append(...added.map(({ partition }) => h("option", { value: partition }, `partition ${partition}`)));
    });
    this.from = dropdown(
      [
        ["latest", "newest first"],
        ["earliest", "oldest first"],
        ["offset", "from an offset"],
        ["time", "from a time"],
        ["stored", "from a time of storing"],
      ],
      "latest",
    );
    this.offset = h("input", { type: "number", min: 0, value: 0 });
    this.time = h("input", { type: "datetime-local", step: 1 });
    this.search = h("input", {
      type: "search",
      placeholder: "Press / to search",
      title: "Searches keys, values and headers",
      spellcheck: "false",
    });
    this.key = h("input", { type: "text", title: "Finds all records with exactly this key", spellcheck: "false" });
    this.keyPrefix = h("input", { type: "text", title: "Finds all records whose key starts with this", spellcheck: "false" });
    this.header = h("input", {
      type: "text",
      placeholder: "name:value,prefix*",
      title: "Finds all records whose header has one of these values; a final * matches any rest",
      spellcheck: "false",
    });
    this.live = h("input", { type: "checkbox", role: "switch" });
    this.list = h("div.records", { "aria-label": "Records" });
    this.state = h("p.quiet", { "aria-live": "polite" });
    this.outcome = h("div.outcome");
    this.more = action("Load more", () => this.#loadMore(this.run.signal), { where: this.outcome });
    this.save = action("Download", () => this.#download(this.run.signal), { where: this.outcome });
    this.offsetField = field("Offset", this.offset);
    this.timeField = field(TIME_LABEL, this.time);
    const submit = () => this.#submit();
    const controls = h(
      "form.fields.controls",
      {},
      field("Partition", this.partition),
      field("Show", this.from),
      this.offsetField,
      this.timeField,
      field("Key", this.key),
      field("Key prefix", this.keyPrefix),
      field("Header", this.header),
      field("Contains", this.search),
      viewButton("Search", submit),
      h("label.switch", {}, this.live, "Live"),
    );
    controls.addEventListener("submit", (event) => event.preventDefault());
    for (const input of [this.offset, this.key, this.keyPrefix, this.header, this.search]) onSubmitted(input, submit);
    for (const control of [this.partition, this.from, this.time, this.live]) control.addEventListener("change", submit);
    const heads = ["Partition : offset", "Time", "Key", "Value"].map((title) => h("span", {}, title));
    const titles = h("div.heads", { "aria-hidden": "true" }, heads);
    const buttons = h("div.buttons", {}, this.more, this.save);
    this.element = h("div", {}, controls, this.state, titles, this.list, buttons, this.outcome);
  }

  /** Set the controls from the URL fragment's parameters. */
  read(query) {
    for (const [name, control] of Object.entries({
      partition: this.partition,
      from: this.from,
      offset: this.offset,
      key: this.key,
      key_prefix: this.keyPrefix,
      header: this.header,
      contains: this.search,
    })) {
      if (query.has(name)) control.value = query.get(name);
    }
    const time = Date.parse(query.get("time"));
    if (!Number.isNaN(time)) this.time.value = dateTime(time).slice(0, 19).replace(" ", "T");
    if (!this.from.value) this.from.value = "latest";
    this.live.checked = query.has("live");
    if (this.live.checked) this.from.value = "latest";
  }

  /** Return a shareable URL fragment for the current controls. */
  #fragment() {
    const query = new URLSearchParams();
    if (this.partition.value) query.set("partition", this.partition.value);
    if (this.from.value !== "latest") query.set("from", this.from.value);
    if (this.from.value === "offset") query.set("offset", this.offset.value);
    // The time is in UTC, so that the link shows the same records in every time zone.
    if (this.#startsAtTime && this.time.value) query.set("time", new Date(this.time.value).toISOString());
    for (const [name, value] of Object.entries(this.#filter() ?? {})) query.set(name, value);
    if (this.search.value) query.set("contains", this.search.value);
    if (this.live.checked) query.set("live", "1");
    return `${topicUrl(this.topic.name)}${query.size ? `?${query}` : ""}`;
  }

  /** Return the query parameters with which the node selects records, or null if there are none. */
  #filter() {
    const conditions = { key: this.key.value, key_prefix: this.keyPrefix.value, header: this.header.value };
    const given = Object.entries(conditions).filter(([, value]) => value);
    return given.length ? Object.fromEntries(given) : null;
  }

  get #startsAtTime() {
    return this.from.value === "time" || this.from.value === "stored";
  }

  #submit() {
    if (this.live.checked) this.from.value = "latest";
    history.replaceState(null, "", this.#fragment());
    this.begin(this.partition.value);
  }

  /** Restart reading with the current controls. `partition` may be one that the list does not offer, or empty for all. */
  begin(partition) {
    const at = this.#startsAtTime ? this.time.value && new Date(this.time.value).toISOString() : this.offset.value;
    this.choice = { partition, from: this.from.value, at, filter: this.#filter(), contains: folded(this.search.value) };
    this.run.abort();
    this.run = new AbortController();
    const { signal } = this.run;
    this.offsetField.hidden = this.from.value !== "offset";
    this.timeField.hidden = !this.#startsAtTime;
    this.#clear();
    if (this.#startsAtTime && !at) show(this.state, "Enter a date and a time.");
    else untilLoaded(signal, () => this.#start(signal), { canBeSlow: true });
  }

  #clear() {
    this.scanned = 0;
    this.list.replaceChildren();
    this.outcome.replaceChildren();
    this.more.hidden = this.save.hidden = true;
  }

  async #start(signal) {
    this.#clear();
    show(this.state, "Reading …");
    try {
      const info = await this.topic.read();
      signal.throwIfAborted();
      this.readAt = Date.now();
      this.reader = this.#createReader(info, this.choice.contains ? SEARCH_PAGE : ROWS);
      await this.#read(signal);
      if (this.live.checked) this.#follow(new Tail(info, (item) => this.#isSelected(item), this.choice.filter), signal);
    } catch (error) {
      if (signal.aborted || isTransient(error)) throw error;
      show(this.state, errorNotice(error)); // beside the controls, whose values may be its cause
    }
  }

  #isSelected({ partition }) {
    return !this.choice.partition || String(partition) === this.choice.partition;
  }

  /** Create a reader at the selected start position. */
  #createReader(info, size) {
    const partitions = info.partitions.filter((item) => this.#isSelected(item));
    if (!partitions.length) throw refusal(404, `the topic ${info.topic} has no partition ${this.choice.partition}`);
    return new MergedRecords(info, partitions, { ...this.choice, size });
  }

  async #loadMore(signal) {
    const shown = this.list.childElementCount;
    await this.#read(signal);
    this.list.children[shown]?.firstChild.focus();
  }

  /** Append the next page of matching records, scanning at most `MAX_SCANNED` records. */
  async #read(signal) {
    const lastToScan = this.scanned + MAX_SCANNED;
    let [matched, characters] = [0, 0];
    while (matched < ROWS && this.scanned < lastToScan && characters < MAX_PAGE_CHARACTERS) {
      const message = await this.reader.next(signal);
      signal.throwIfAborted();
      if (message === null) break;
      this.scanned += 1;
      if (this.scanned % SEARCH_PAGE === 0) show(this.state, `Scanned ${count(this.scanned)} records …`);
      if (!this.#matches(message)) continue;
      matched += 1;
      characters += (message.value ?? message.value_b64).length;
      this.list.append(row(message));
    }
    show(this.state, this.#summary(), ` Read at ${clock(this.readAt)}; turn on Live for new records.`);
    this.save.hidden = !this.list.childElementCount;
    this.more.hidden = this.reader.ended || this.live.checked;
  }

  #summary() {
    const shown = this.list.childElementCount;
    const { contains, filter } = this.choice;
    if (contains) return this.#searchSummary();
    if (shown) return `${plural(shown, "record")}.`;
    if (filter?.key && !filter.header) return "No records have this key.";
    if (filter) return "No records match this filter.";
    return ["No records found. ", h("a", { href: topicUrl(this.topic.name, "produce") }, "Produce one"), "."];
  }

  #searchSummary() {
    const rest = this.reader.ended ? "" : " The others have not been searched.";
    return `${plural(this.list.childElementCount, "record")} found in ${count(this.scanned)} scanned.${rest}`;
  }

  /** Download all matching records, from the selected start position, as an NDJSON file. It is complete, or not saved. */
  async #download(signal) {
    try {
      const reader = this.#createReader(await this.topic.read(), DOWNLOAD_PAGE);
      const lines = [];
      for (let scanned = 0; ; scanned += 1) {
        const message = await reader.next(signal);
        if (reader.hasGap) throw refusal(410, OVERTAKEN);
        if (message === null) break;
        if (this.#matches(message)) lines.push(`${JSON.stringify(message)}\n`);
        if (lines.length > MAX_DOWNLOAD) throw refusal(413, TOO_MANY);
        if (scanned % 1000 === 0) this.save.textContent = `Downloading: ${count(lines.length)}`;
      }
      saveFile(`${this.topic.name}.ndjson`, lines, "application/x-ndjson");
      notify(`${plural(lines.length, "record")} downloaded.`);
    } finally {
      this.save.textContent = "Download";
    }
  }

  #follow(tail, signal) {
    let removed = 0;
    poll(1000, signal, async () => {
      const read = await tail.arrived(await this.topic.read(), signal);
      signal.throwIfAborted();
      this.scanned += read.length;
      const arrived = read.filter((message) => this.#matches(message));
      removed += Math.max(0, this.list.childElementCount + arrived.length - MAX_LIVE_ROWS);
      this.list.prepend(...arrived.slice(-MAX_LIVE_ROWS).reverse().map((message) => row(message, "new")));
      while (this.list.childElementCount > MAX_LIVE_ROWS) this.list.lastChild.remove();
      show(
        this.state,
        `Live: ${this.choice.contains ? this.#searchSummary() : `${plural(this.list.childElementCount, "record")} shown.`}`,
        removed > 0 && ` ${plural(removed, "older record")} no longer shown.`,
        tail.behind > 0 && ` ${plural(tail.behind, "record")} not read yet.`,
        tail.skipped > 0 && [" ", h("span.badge.warn", {}, `${plural(tail.skipped, "record")} skipped without being read`)],
      );
      this.save.hidden = !this.list.childElementCount;
    });
  }

  #matches(message) {
    const wanted = this.choice.contains;
    if (!wanted) return true;
    const value = valueText(message) ?? lenient.decode(storedBytes(message));
    const texts = [keyOf(message) ?? "", value, ...Object.entries(message.headers ?? {}).flat()];
    if (wanted.includes(" ")) texts.push(indented(value)); // as the record's details show it
    return texts.some((text) => folded(unescaped(text)).includes(wanted));
  }
}

const lenient = new TextDecoder();
const folded = (text) => text.normalize().toLowerCase().replace(/\s+/g, " ");

/** Return a message's value as text, decoded by its schema if it has one, or null if it is binary. */
function valueText(message) {
  const decoded = decodedValue(message);
  if (decoded?.json) return decoded.json;
  return message.value ?? null;
}

function keyOf({ key, key_b64: encoded }) {
  if (encoded === undefined) return key;
  const content = fromBase64(encoded);
  return textOf(content) ?? [...content].map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
}

/** Create an expandable row for a record. Its details are rendered when it is first expanded. */
function row(message, kind = "") {
  const text = valueText(message);
  const note = text === null ? plural(storedBytes(message).length, "byte") : deletionKind(message);
  const preview = note ? h("em", {}, note) : unescaped(text).slice(0, PREVIEW);
  const line = h(
    "summary",
    {},
    h(
      "span.where",
      { title: `partition ${message.partition}, offset ${message.offset}` },
      `${message.partition} : ${message.offset}`,
    ),
    h("time", {}, dateTime(message.timestamp_ms, { exact: true })),
    h("span.key", { title: keyOf(message) }, keyText(keyOf(message))),
    h("span.preview", {}, preview),
  );
  const element = h("details.record", { class: kind }, line);
  element.addEventListener("toggle", () => {
    if (element.open && !element.querySelector(".inside")) element.append(recordDetails(message, text));
  });
  return element;
}

const isStoredAsJson = ({ value }) => /^\s*[{["]/.test(value ?? "");
const storedValue = ({ value }) => h("details", {}, h("summary", {}, "As stored"), valueView(value));

export function recordDetails(message, text = valueText(message)) {
  const [content, decoded] = [storedBytes(message), decodedValue(message)];
  const isConverted = decoded?.json && (message.value === undefined || indented(message.value) !== indented(decoded.json));
  const saveValue = () => saveFile(`${message.partition}-${message.offset}.bin`, [content]);
  const headers = Object.entries(message.headers ?? {});
  const copy = h("button.plain", { type: "button", onclick: () => navigator.clipboard?.writeText(text) }, "Copy value");
  return h(
    "div.inside",
    {},
    properties([
      ["Partition", message.partition],
      ["Offset", count(message.offset)],
      ["Time", dateTime(message.timestamp_ms, { exact: true })],
      ["Size", bytes(content.length)],
      keyOf(message) && ["Key", h("code", {}, keyText(keyOf(message)))],
      ...headers.map(([name, value]) => [h("code", {}, name), h("code", {}, value)]),
    ]),
    decoded?.error && h("div.notice.forbidden", {}, h("strong", {}, "Not decoded: "), decoded.error),
    valueView(text, content),
    isConverted && isStoredAsJson(message) && storedValue(message),
    text !== null && navigator.clipboard ? copy : null,
    h("button.plain", { type: "button", onclick: saveValue }, isConverted ? "Save encoded value" : "Save value"),
  );
}
