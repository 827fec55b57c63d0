// KV store views: namespaces, their keys, and an editor that uses compare-and-set.

import { action, askToConfirm, form, sheet } from "../shared/actions.js";
import { ApiError, fetchTime, get, write } from "../shared/api.js";
import { bytes, count, dateTime, h, keyText, plural, show } from "../shared/dom.js";
import { EditForm } from "../shared/edit_form.js";
import { field, fieldRow, NumberField, SwitchField, TextAreaField, TextField } from "../shared/fields.js";
import { setParameters } from "../shared/location.js";
import { notify } from "../shared/notifications.js";
import { fillPage, NamedList, showPage } from "../shared/paging.js";
import { properties, Table, viewButton } from "../shared/parts.js";
import { poll, refreshNow } from "../shared/polling.js";
import { exactTextOf, fromBase64, textOf, valueView } from "../shared/values.js";

const PAGE = 100;
const PREVIEW = 200;
const SCAN_PAGE = 1000;
const MAX_REQUESTS = 10;
const MAX_LOG_LAG_MS = 10_250; // as in kv/expiry_loop.py
const FIRST_PAGE = { after: null, after_b64: null };

export const keysView = (route) => [namespacesView, namespaceView, keyView][Math.min(route.path.length, 2)](route);

const keyUrl = (...path) => `#/keys/${path.map(encodeURIComponent).join("/")}`;

/** Write a key only if it still has `version`. Version 0 means that the key must not exist. */
const put = (namespace, key, value, version, ttlMs) =>
  write("PUT", ["kv", namespace, key], {
    body: value,
    headers: { "Content-Type": "application/octet-stream" },
    query: { cas: version, ttl_ms: ttlMs || null },
  });

class TtlField extends NumberField {
  isConverted = true; // into a time of expiry

  constructor(options) {
    super("TTL (seconds)", { unit: 1000, ...options });
  }

  parse(text) {
    const ttl = super.parse(text);
    if (ttl === 0) throw this.refuse("this must be more than 0, or empty");
    return ttl;
  }
}

// -- namespaces --------------------------------------------------------------------------------------------------------
function namespacesView({ page, signal }) {
  const columns = [{ title: "Namespace", kind: "wide", of: (name) => h("a", { href: keyUrl(name) }, name), by: (name) => name }];
  const table = new Table(columns, {
    key: (name) => name,
    empty: "No namespaces yet. Open one below and create a key in it.",
  });
  const name = h("input", {
    required: true,
    pattern: "[A-Za-z0-9][A-Za-z0-9._:\\-]{0,127}",
    autocomplete: "off",
    spellcheck: "false",
  });
  const another = form([h("div.fields", {}, field("Namespace", name, "Enter a new or existing name."))], "Open", () => {
    location.hash = keyUrl(name.value);
  });
  const list = new NamedList(table, ["kv"], { field: "namespaces", size: PAGE, textOf: String, signal });
  const title = h("div.title", {}, h("h1", {}, "KV store"), h("div.tools", {}, list.filter.element));
  page.append(title, table.element, list.pages, another);
  poll(5000, signal, () => list.load());
}

// -- one namespace -----------------------------------------------------------------------------------------------------
function namespaceView({ page, path: [namespace], query, signal }) {
  const table = new Table(
    [
      {
        title: "Key",
        kind: "wide",
        of: ({ key, key_b64: encoded }) =>
          key === undefined ? h("code", {}, `base64 ${encoded}`) : h("a", { href: keyUrl(namespace, key) }, keyText(key)),
        by: (item) => item.key ?? item.key_b64,
      },
      { title: "Value", kind: "content", of: ({ value }) => preview(fromBase64(value)) },
      { title: "Size", kind: "number", of: (item) => bytes(sizeOf(item)), by: sizeOf },
      { title: "Version", kind: "number", of: (item) => count(item.cas), by: (item) => item.cas },
      {
        title: "Expires",
        of: ({ expires_at_ms: at }) => (at ? dateTime(at) : "never"),
        by: (item) => item.expires_at_ms || Infinity,
      },
    ],
    { key: (item) => item.key ?? `\0${item.key_b64}`, empty: "No keys found." },
  );
  const search = h("input", { type: "search", value: query.get("prefix") ?? "", placeholder: "any", spellcheck: "false" });
  const substring = h("input", { type: "search", value: query.get("contains") ?? "", placeholder: "any", spellcheck: "false" });
  const more = h("p.buttons");
  const given = [...query].filter(([name]) => name in FIRST_PAGE);
  let start = given.length ? Object.fromEntries(given) : null;
  let next = null;
  const turnTo = (cursor) => {
    start = cursor;
    setParameters({ ...FIRST_PAGE, ...cursor });
    refreshNow();
  };
  const load = async () => {
    const [prefix, wanted, from] = [search.value, substring.value.toLowerCase(), start];
    let scanned = 0;
    const read = async (cursor) => {
      const limit = wanted ? SCAN_PAGE : PAGE;
      const listed = await get(["kv", namespace], { query: { limit, prefix, values: 1, ...cursor }, signal });
      scanned += listed.items.length;
      return { items: listed.items.filter(({ key }) => (key ?? "").toLowerCase().includes(wanted)), next: cursorAfter(listed) };
    };
    const found = await fillPage(read, from, PAGE, MAX_REQUESTS);
    if (prefix !== search.value || wanted !== substring.value.toLowerCase() || from !== start) return; // another load follows
    if (found.start !== start) turnTo(found.start);
    showPage(table, found);
    next = found.next; // `show` keeps a button whose label is unchanged, so its target is looked up when it is clicked
    show(
      more,
      start && viewButton("First page", () => turnTo(null)),
      next && viewButton("Next page", () => turnTo(next)),
      wanted !== "" && h("span.quiet", {}, `Found ${plural(found.items.length, "key")} in ${count(scanned)} scanned.`),
    );
  };
  const changed = () => {
    setParameters({ prefix: search.value, contains: substring.value });
    turnTo(null);
  };
  search.addEventListener("input", changed);
  substring.addEventListener("input", changed);
  page.append(
    breadcrumbs(),
    h("div.title", {}, h("h1", {}, namespace), newKey(namespace)),
    h("div.fields.controls", {}, field("Prefix", search), field("Contains", substring)),
    table.element,
    more,
  );
  poll(3000, signal, load);
}

function cursorAfter({ next_after: after, next_after_b64: encoded }) {
  if (encoded) return { after_b64: encoded };
  return after ? { after } : null;
}

/** Return the decoded size, in bytes, of an item's base64 value. */
const sizeOf = ({ value }) => (value.length / 4) * 3 - (value.endsWith("==") ? 2 : value.endsWith("=") ? 1 : 0);

function preview(content) {
  const text = textOf(content.subarray(0, PREVIEW)) ?? textOf(content);
  return text === null ? h("em", {}, bytes(content.length)) : h("span.preview", {}, text.slice(0, PREVIEW));
}

function newKey(namespace) {
  const key = new TextField("Key", { required: true });
  const value = new TextAreaField("Value", { rows: 4 });
  const ttl = new TtlField({ placeholder: "never" });
  const create = form([fieldRow(key, ttl), value.element], "Create key", async () => {
    await put(namespace, key.value, value.value, 0, ttl.value).catch((error) => {
      if (error.code === "cas_mismatch") error.message = "this key already exists; open it to change its value";
      throw error;
    });
    notify(`${keyText(key.value)} was created.`);
    location.hash = keyUrl(namespace, key.value);
  });
  return sheet("New key", create);
}

const breadcrumbs = (...names) =>
  h(
    "p.breadcrumbs",
    {},
    h("a", { href: "#/keys" }, "KV store"),
    " /",
    names.map((name) => [" ", h("a", { href: keyUrl(name) }, name), " /"]),
  );

// -- one key -----------------------------------------------------------------------------------------------------------
/** Return a key's `content`, its `value` as text or null, its `revision`, any `expiry`, and the `logTime` of the read. */
async function readEntry(namespace, key, signal) {
  // A key sorts first among the keys that it prefixes, so one listing returns its value, version and expiry atomically.
  const { items, log_time_ms: logTime } = await get(["kv", namespace], { query: { prefix: key, limit: 1, values: 1 }, signal });
  if (items[0]?.key !== key) {
    throw new ApiError(404, { message: "this key does not exist; it may have expired or been deleted", outcome: "not_applied" });
  }
  const [{ value, cas: revision, expires_at_ms: expiry }] = items;
  const content = fromBase64(value);
  return { content, value: exactTextOf(content), revision, expiry, logTime };
}

/** Return the TTL that keeps an entry's expiry. The time of an idle log lags, and a node's own clock may be wrong. */
async function remainingMs({ expiry, logTime }) {
  if (!expiry) return 0;
  const lag = Math.min(Math.max((await fetchTime()) - logTime, 0), MAX_LOG_LAG_MS);
  return Math.max(1, expiry - logTime - lag);
}

const expiryText = ({ expiry }) => (expiry ? dateTime(expiry) : "never");

function keyView({ page, path: [namespace, key], signal }) {
  const [about, binary, outcome] = [h("div"), h("div"), h("div.outcome")];
  const read = () => readEntry(namespace, key, signal);
  const editor = keyEditor(namespace, key, read);
  let shown = null;
  const remove = async () => {
    const { content, revision: version } = shown;
    const condition = `The key and its value (${bytes(content.length)}) are deleted only if it is still at version ${version}.`;
    if (!(await askToConfirm(`Delete ${keyText(key)}?`, condition, "Delete key"))) return;
    await write("DELETE", ["kv", namespace, key], { query: { cas: version } });
    notify(`${keyText(key)} was deleted.`);
    location.hash = keyUrl(namespace);
  };
  const button = action("Delete key", remove, { kind: "danger", where: outcome });
  const deletion = h("section.danger", {}, h("h2", {}, "Delete"), button, outcome);
  const content = h("div", { hidden: true }, about, binary, editor.element, deletion);
  page.append(breadcrumbs(namespace), h("h1", {}, keyText(key)), content);
  poll(3000, signal, async () => {
    shown = await read();
    show(
      about,
      properties([
        ["Version", count(shown.revision)],
        ["Size", bytes(shown.content.length)],
        ["Expires", expiryText(shown)],
      ]),
    );
    show(binary, shown.value === null && valueView(null, shown.content));
    editor.refresh(shown);
    content.hidden = false;
  });
}

/** Return the `element` and `refresh` of the form that changes a key's value, unless that is binary, and its expiry. */
function keyEditor(namespace, key, read) {
  const value = new TextAreaField("Value", { rows: 12 });
  const ttl = new TtlField({ placeholder: "unchanged", hint: "Counts from now" });
  const persists = new SwitchField("Remove the expiry");
  persists.isConverted = true;
  const editor = new EditForm([value.element, fieldRow(ttl), persists.element], "Save", {
    fields: { value, ttl, persists },
    read,
    describe: (current) => [
      ["Value", current.value === null ? `Binary, ${plural(current.content.length, "byte")}` : value.describe(current.value)],
      ["Its expiry", expiryText(current)],
    ],
    save: async (changes, current) => {
      if (changes.persists && changes.ttl) throw ttl.refuse("leave this empty to remove the expiry");
      const ttlMs = changes.persists ? null : (changes.ttl ?? (await remainingMs(current)));
      await put(namespace, key, changes.value ?? current.content, current.revision, ttlMs);
      return `${keyText(key)} was saved.`;
    },
  });
  const refresh = (entry) => {
    editor.refresh(entry);
    value.element.hidden = entry.value === null && !value.isEdited;
    persists.element.hidden = !entry.expiry && !persists.isEdited;
  };
  return { element: editor.element, refresh };
}
