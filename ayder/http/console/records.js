// Records view of a topic: start position, search, live tail and download. The controls' state is kept in the URL.

import { get, poll } from "./api.js";
import { bytes, count, dateTime, h, keyText, plural, saveFile, show, TIME_LABEL } from "./dom.js";
import { topicUrl } from "./location.js";
import { dropdown, errorNotice, field, notify, properties } from "./parts.js";
import { MergedRecords, Tail } from "./reading.js";
import { decodedValue, storedBytes } from "./schema_values.js";
import { fromBase64, textOf, unescaped, valueView } from "./values.js";

const ROWS = 50;
const MAX_LIVE_ROWS = 500;
const MAX_SCANNED = 5000;
const MAX_PAGE_CHARACTERS = 32 << 20;
const SEARCH_PAGE = 250;
const PREVIEW = 300;
const MAX_DOWNLOAD = 100_000;
const DOWNLOAD_PAGE = 1000;

/** Show the view. `info` is the API's description of the topic, and `query` holds the URL fragment's parameters. */
export async function recordsView({ page, topic, info, query, signal }) {
  const view = new Records(topic, info, signal);
  view.read(query);
  page.append(view.element);
  await view.begin();
}

class Records {
  constructor(topic, info, signal) {
    Object.assign(this, { topic, signal });
    this.reader = null;
    this.run = new AbortController();
    const partitions = info.partitions.map(({ partition }) => [partition, `partition ${partition}`]);
    this.partition = dropdown([["", "all partitions"], ...partitions], "");
    this.from = dropdown(
      [
        ["latest", "newest first"],
        ["earliest", "oldest first"],
        ["offset", "from an offset"],
        ["time", "from a time"],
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
    const loadMore = () => this.#runTask((signal) => this.#read(signal));
    this.more = h("button", { type: "button", hidden: true, onclick: loadMore }, "Load more");
    this.save = h("button", { type: "button", onclick: () => this.#download() }, "Download");
    this.offsetField = field("Offset", this.offset);
    this.timeField = field(TIME_LABEL, this.time);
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
      h("label.switch", {}, this.live, "Live"),
    );
    controls.addEventListener("submit", (event) => event.preventDefault());
    controls.addEventListener("change", () => this.#changed());
    const heads = ["Partition : offset", "Time", "Key", "Value"].map((title) => h("span", {}, title));
    const titles = h("div.heads", { "aria-hidden": "true" }, heads);
    this.element = h("div", {}, controls, titles, this.list, this.state, h("div.buttons", {}, this.more, this.save));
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
  }

  /** Return a shareable URL fragment for the current controls. */
  #fragment() {
    const query = new URLSearchParams();
    if (this.partition.value) query.set("partition", this.partition.value);
    if (this.from.value !== "latest") query.set("from", this.from.value);
    if (this.from.value === "offset") query.set("offset", this.offset.value);
    // The time is in UTC, so that the link shows the same records in every time zone.
    if (this.from.value === "time" && this.time.value) query.set("time", new Date(this.time.value).toISOString());
    for (const [name, value] of Object.entries(this.#filter() ?? {})) query.set(name, value);
    if (this.search.value) query.set("contains", this.search.value);
    if (this.live.checked) query.set("live", "1");
    return `${topicUrl(this.topic)}${query.size ? `?${query}` : ""}`;
  }

  /** Return the query parameters with which the node selects records, or null if there are none. */
  #filter() {
    const conditions = { key: this.key.value, key_prefix: this.keyPrefix.value, header: this.header.value };
    const given = Object.entries(conditions).filter(([, value]) => value);
    return given.length ? Object.fromEntries(given) : null;
  }

  #changed() {
    if (this.live.checked) this.from.value = "latest";
    history.replaceState(null, "", this.#fragment());
    return this.begin();
  }

  /** Restart reading with the current controls. */
  async begin() {
    this.run.abort();
    this.run = new AbortController();
    this.offsetField.hidden = this.from.value !== "offset";
    this.timeField.hidden = this.from.value !== "time";
    if (this.from.value === "time" && !this.time.value) return; // no time has been chosen yet
    await this.#runTask(async (signal) => {
      const partitions = await this.#selectedPartitions(signal);
      this.reader = this.#createReader(partitions, this.search.value ? SEARCH_PAGE : ROWS);
      this.list.replaceChildren();
      if (this.#filter()) show(this.state, "Searching …");
      await this.#read(signal);
      if (this.live.checked) await this.#follow(new Tail(this.topic, partitions, this.#filter()), signal);
    });
  }

  async #selectedPartitions(signal) {
    this.info = await get(["broker", "topics", this.topic], { signal });
    return this.info.partitions.filter((item) => !this.partition.value || String(item.partition) === this.partition.value);
  }

  /** Create a reader at the selected start position. */
  #createReader(partitions, size) {
    const at = this.from.value === "time" ? new Date(this.time.value).toISOString() : this.offset.value;
    return new MergedRecords(this.info, partitions, { from: this.from.value, at, filter: this.#filter(), size });
  }

  /** Run `task` until it finishes, the controls change or the view closes, and display any error. */
  async #runTask(task) {
    const signal = AbortSignal.any([this.signal, this.run.signal]);
    signal.addEventListener("retry", ({ detail }) => detail && show(this.state, errorNotice(detail, "Request failed; retrying")));
    try {
      await task(signal);
    } catch (error) {
      if (!signal.aborted) show(this.state, errorNotice(error));
    }
  }

  /** Append the next page of matching records, scanning at most `MAX_SCANNED` records. */
  async #read(signal) {
    this.more.hidden = true;
    let [matched, scanned, characters] = [0, 0, 0];
    while (matched < ROWS && scanned < MAX_SCANNED && characters < MAX_PAGE_CHARACTERS) {
      const message = await this.reader.next(signal);
      signal.throwIfAborted();
      if (message === null) break;
      scanned += 1;
      if (!this.#matches(message)) continue;
      matched += 1;
      characters += (message.value ?? message.value_b64).length;
      this.list.append(row(message));
      if (scanned % ROWS === 0) show(this.state, `Scanned ${count(scanned)} records …`);
    }
    const shown = this.list.childElementCount;
    const searched = this.search.value ? ` found in ${count(scanned)} scanned` : "";
    const first = h("a", { href: topicUrl(this.topic, "produce") }, "Produce one");
    const noMatch = this.key.value && !this.header.value ? "No records have this key." : "No records match this filter.";
    const none = this.#filter() ? noMatch : ["No records found. ", first];
    show(this.state, shown || searched ? `${plural(shown, "record")}${searched}.` : none);
    this.save.hidden = !shown;
    this.more.hidden = this.reader.ended;
  }

  /** Download the matching records, from the selected start position, as an NDJSON file. */
  async #download() {
    if (this.save.disabled) return;
    this.save.disabled = true;
    try {
      await this.#runTask(async (signal) => {
        const reader = this.#createReader(await this.#selectedPartitions(signal), DOWNLOAD_PAGE);
        const lines = [];
        for (let scanned = 0; lines.length < MAX_DOWNLOAD; scanned += 1) {
          const message = await reader.next(signal);
          if (message === null) break;
          if (this.#matches(message)) lines.push(`${JSON.stringify(message)}\n`);
          if (scanned % 1000 === 0) this.save.textContent = `Downloading: ${count(lines.length)}`;
        }
        saveFile(`${this.topic}.ndjson`, lines, "application/x-ndjson");
        notify(`${plural(lines.length, "record")} downloaded${reader.ended ? "" : ", the limit for one file"}.`);
      });
    } finally {
      this.save.disabled = false;
      this.save.textContent = "Download";
    }
  }

  async #follow(tail, signal) {
    await poll(1000, signal, async () => {
      const arrived = (await tail.arrived(signal)).filter((message) => this.#matches(message));
      this.list.prepend(...arrived.reverse().map((message) => row(message, "new")));
      while (this.list.childElementCount > MAX_LIVE_ROWS) this.list.lastChild.remove();
      show(this.state, `Live: ${plural(this.list.childElementCount, "record")} shown.`);
      this.more.hidden = true;
      this.save.hidden = !this.list.childElementCount;
    });
  }

  #matches(message) {
    if (!this.search.value) return true;
    const wanted = folded(this.search.value);
    const value = valueText(message) ?? lenient.decode(storedBytes(message));
    const texts = [keyOf(message) ?? "", value, ...Object.entries(message.headers ?? {}).flat()];
    return texts.some((text) => folded(unescaped(text)).includes(wanted));
  }
}

const lenient = new TextDecoder();
const folded = (text) => text.normalize().toLowerCase();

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
  const preview = text === null ? h("em", {}, plural(storedBytes(message).length, "byte")) : unescaped(text).slice(0, PREVIEW);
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

export function recordDetails(message, text = valueText(message)) {
  const [content, decoded] = [storedBytes(message), decodedValue(message)];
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
    text !== null && navigator.clipboard ? copy : null,
    h("button.plain", { type: "button", onclick: saveValue }, decoded?.json ? "Save encoded value" : "Save value"),
  );
}
