// KV store views: namespaces, their keys, and an editor that uses compare-and-set.

import { action, askToConfirm, form, sheet } from "../shared/actions.js";
import { ApiError, fetchTime, get, InputError, write } from "../shared/api.js";
import { bytes, count, dateTime, h, keyText, plural, show } from "../shared/dom.js";
import { EditForm } from "../shared/edit_form.js";
import { field, fieldRow, NumberField, TextAreaField, TextField } from "../shared/fields.js";
import { setParameters } from "../shared/location.js";
import { notify } from "../shared/notifications.js";
import { pageLinks, properties, Table, viewButton } from "../shared/parts.js";
import { poll, refreshNow } from "../shared/polling.js";
import { exactTextOf, fromBase64, textOf, valueView } from "../shared/values.js";

const PAGE = 100;
const PREVIEW = 200;
const SCAN_PAGE = 1000;
const MAX_SCANNED = 10_000;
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

const ttlField = (options) => new NumberField("TTL (seconds)", { unit: 1000, ...options });

// -- namespaces --------------------------------------------------------------------------------------------------------
function namespacesView({ page, query, signal }) {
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
  const more = h("p.buttons");
  const after = query.get("after");
  page.append(h("h1", {}, "KV store"), table.element, more, another);
  poll(5000, signal, async () => {
    const listed = await get(["kv"], { query: { limit: PAGE, after }, signal });
    table.update(listed.namespaces);
    show(more, pageLinks(listed.next_after));
  });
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
  let after = Object.fromEntries([...query].filter(([name]) => name in FIRST_PAGE));
  let next = {};
  const load = async () => {
    if (substring.value) return scan();

    const listed = await get(["kv", namespace], { query: { limit: PAGE, prefix: search.value, values: 1, ...after }, signal });
    table.update(listed.items);
    next = listed.next_after_b64 ? { after_b64: listed.next_after_b64 } : { after: listed.next_after };
    // `show` keeps a button whose label is unchanged, so its target is looked up when it is clicked.
    const pageButton = (text, to) =>
      viewButton(text, () => {
        after = to();
        setParameters({ ...FIRST_PAGE, ...after });
        refreshNow();
      });
    show(
      more,
      Object.keys(after).length > 0 && pageButton("First page", () => ({})),
      (listed.next_after ?? listed.next_after_b64) && pageButton("Next page", () => next),
    );
  };
  /** Show the keys that contain the search text, scanning at most `MAX_SCANNED` keys. */
  const scan = async () => {
    const [wanted, found] = [substring.value.toLowerCase(), []];
    let [from, scanned] = [{}, 0];
    do {
      const options = { query: { limit: SCAN_PAGE, prefix: search.value, values: 1, ...from }, signal };
      const listed = await get(["kv", namespace], options);
      found.push(...listed.items.filter(({ key }) => key?.toLowerCase().includes(wanted)));
      scanned += listed.items.length;
      from = listed.next_after_b64
        ? { after_b64: listed.next_after_b64 }
        : listed.next_after
          ? { after: listed.next_after }
          : null;
    } while (from && found.length < PAGE && scanned < MAX_SCANNED);
    if (wanted !== substring.value.toLowerCase()) return; // the search text changed during the scan
    table.update(found);
    const hint = from ? " More keys were not scanned; narrow the search with a prefix." : "";
    const summary = `Found ${plural(found.length, "key")} in ${count(scanned)} scanned.${hint}`;
    show(more, h("span.quiet", {}, summary));
  };
  const changed = () => {
    after = {};
    setParameters({ ...FIRST_PAGE, prefix: search.value, contains: substring.value });
    refreshNow();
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

/** Return the decoded size, in bytes, of an item's base64 value. */
const sizeOf = ({ value }) => (value.length / 4) * 3 - (value.endsWith("==") ? 2 : value.endsWith("=") ? 1 : 0);

function preview(content) {
  const text = textOf(content.subarray(0, PREVIEW)) ?? textOf(content);
  return text === null ? h("em", {}, bytes(content.length)) : h("span.preview", {}, text.slice(0, PREVIEW));
}

function newKey(namespace) {
  const key = new TextField("Key", { required: true });
  const value = new TextAreaField("Value", { rows: 4 });
  const ttl = ttlField({ placeholder: "never" });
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
/** Return a key's `content`, its `value` as text or null, its `version`, any `expiry`, and the `logTime` of the read. */
async function readEntry(namespace, key, signal) {
  // A key sorts first among the keys that it prefixes, so one listing returns its value, version and expiry atomically.
  const { items, log_time_ms: logTime } = await get(["kv", namespace], { query: { prefix: key, limit: 1, values: 1 }, signal });
  if (items[0]?.key !== key) {
    throw new ApiError(404, { message: "this key does not exist; it may have expired or been deleted", outcome: "not_applied" });
  }
  const [{ value, cas: version, expires_at_ms: expiry }] = items;
  const content = fromBase64(value);
  return { content, value: exactTextOf(content), version, expiry, logTime };
}

/** Return the TTL that keeps an entry's expiry. The time of an idle log lags, and a node's own clock may be wrong. */
async function remainingMs({ expiry, logTime }) {
  if (!expiry) return 0;
  const lag = Math.min(Math.max((await fetchTime()) - logTime, 0), MAX_LOG_LAG_MS);
  return Math.max(1, expiry - logTime - lag);
}

function keyView({ page, path: [namespace, key], signal }) {
  const [about, binary, outcome] = [h("div"), h("div"), h("div.outcome")];
  const read = () => readEntry(namespace, key, signal);
  const editor = keyEditor(namespace, key, read);
  let shown = null;
  const remove = async () => {
    const { content, version } = shown;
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
        ["Version", count(shown.version)],
        ["Size", bytes(shown.content.length)],
        ["Expires", shown.expiry ? dateTime(shown.expiry) : "never"],
      ]),
    );
    show(binary, shown.value === null && valueView(null, shown.content));
    editor.refresh(shown);
    editor.element.hidden = shown.value === null && !editor.isEdited;
    content.hidden = false;
  });
}

function keyEditor(namespace, key, read) {
  const value = new TextAreaField("Value", { rows: 12 });
  const ttl = ttlField({ placeholder: "unchanged", hint: "Counts from now; 0 for never" });
  ttl.isConverted = true; // into a time of expiry
  return new EditForm([value.element, fieldRow(ttl)], "Save", {
    fields: { value, ttl },
    read,
    save: async (changes, current) => {
      const text = changes.value ?? current.value;
      if (text === null) throw new InputError("the value is now binary, which this form cannot save");
      await put(namespace, key, text, current.version, changes.ttl ?? (await remainingMs(current)));
      return `${keyText(key)} was saved.`;
    },
  });
}
