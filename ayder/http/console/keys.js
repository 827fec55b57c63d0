// KV store views: namespaces, their keys, and an editor that uses compare-and-set.

import { call, get, poll } from "./api.js";
import { bytes, count, dateTime, duration, h, keyText, plural, show } from "./dom.js";
import { setParameters } from "./location.js";
import { action, askToConfirm, field, form, notify, pageLinks, properties, Table } from "./parts.js";
import { edited } from "./edited_text.js";
import { exactTextOf, fromBase64, textOf, valueView } from "./values.js";

const PAGE = 100;
const PREVIEW = 200;
const SCAN_PAGE = 1000;
const MAX_SCANNED = 10_000;
const FIRST_PAGE = { after: null, after_b64: null };

export const keysView = (route) => [namespacesView, namespaceView, keyView][Math.min(route.path.length, 2)](route);

const keyUrl = (...path) => `#/keys/${path.map(encodeURIComponent).join("/")}`;

/** Write a key only if it still has `version`. Version 0 means that the key must not exist. */
const put = (namespace, key, value, version, seconds) =>
  call("PUT", ["kv", namespace, key], {
    body: value,
    headers: { "Content-Type": "application/octet-stream" },
    query: { cas: version, ttl_ms: seconds ? Math.round(Number(seconds) * 1000) : null },
  });

const secondsField = (value = "") => h("input", { type: "number", min: 0, step: "any", placeholder: "never", value });

// -- namespaces --------------------------------------------------------------------------------------------------------
async function namespacesView({ page, query, signal }) {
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
  await poll(5000, signal, async () => {
    const listed = await get(["kv"], { query: { limit: PAGE, after }, signal });
    table.update(listed.namespaces);
    show(more, pageLinks(listed.next_after));
  });
}

// -- one namespace -----------------------------------------------------------------------------------------------------
async function namespaceView({ page, path: [namespace], query, signal }) {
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
      action(text, () => {
        after = to();
        setParameters({ ...FIRST_PAGE, ...after });
        return load();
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
    load().catch(() => {}); // the next poll reports the error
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
  await poll(3000, signal, load);
}

/** Return the decoded size, in bytes, of an item's base64 value. */
const sizeOf = ({ value }) => (value.length / 4) * 3 - (value.endsWith("==") ? 2 : value.endsWith("=") ? 1 : 0);

function preview(content) {
  const text = textOf(content.subarray(0, PREVIEW)) ?? textOf(content);
  return text === null ? h("em", {}, bytes(content.length)) : h("span.preview", {}, text.slice(0, PREVIEW));
}

function newKey(namespace) {
  const [key, value, seconds] = [
    h("input", { required: true, autocomplete: "off", spellcheck: "false" }),
    h("textarea.code", { rows: 4, spellcheck: "false" }),
    secondsField(),
  ];
  const sheet = form(
    [h("div.fields", {}, field("Key", key), field("TTL (seconds)", seconds)), field("Value", value)],
    "Create key",
    async () => {
      await put(namespace, key.value, value.value, 0, seconds.value);
      location.hash = keyUrl(namespace, key.value);
    },
  );
  return h("details.sheet", {}, h("summary.button", {}, "New key"), sheet);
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
async function keyView({ page, path: [namespace, key], signal }) {
  const sheet = h("div");
  page.append(breadcrumbs(namespace), h("h1", {}, keyText(key)), sheet);
  const load = async () => {
    // A key sorts first among the keys that it prefixes, so one listing returns its value, version and expiry atomically.
    const {
      items: [found],
      log_time_ms: now,
    } = await get(["kv", namespace], { query: { prefix: key, limit: 1, values: 1 }, signal });
    if (found?.key === key)
      sheet.replaceChildren(...editor(namespace, key, found, found.expires_at_ms ? found.expires_at_ms - now : 0, load));
    else sheet.replaceChildren(h("p.quiet", {}, "This key does not exist. It may have expired or been deleted."));
  };
  await load();
}

function editor(namespace, key, { value, cas: version }, remainingMs, load) {
  const content = fromBase64(value);
  const text = exactTextOf(content);
  const outcome = h("div.outcome");
  const remove = action(
    "Delete key",
    async () => {
      const condition = `The key and its value (${bytes(content.length)}) are deleted only if it is still at version ${version}.`;
      if (!(await askToConfirm(`Delete ${keyText(key)}?`, condition, "Delete key"))) return;
      await call("DELETE", ["kv", namespace, key], { query: { cas: version } });
      notify(`${keyText(key)} was deleted.`);
      location.hash = keyUrl(namespace);
    },
    { kind: "danger", where: outcome },
  );
  const about = properties([
    ["Version", count(version)],
    ["Size", bytes(content.length)],
    ["Expires", remainingMs ? `in ${duration(remainingMs)}` : "never"],
  ]);
  const others = [action("Reload", load, { where: outcome }), remove];
  if (text === null) return [about, valueView(null, content), h("div.buttons", {}, others), outcome];
  const textarea = h("textarea.code", { rows: Math.min(24, Math.max(4, text.split("\n").length + 1)), spellcheck: "false" });
  textarea.value = text;
  const seconds = secondsField(remainingMs ? Math.round(remainingMs / 1000) : "");
  const change = form(
    [field("Value", textarea), h("div.fields", {}, field("TTL (seconds)", seconds))],
    "Save",
    async () => {
      await put(namespace, key, edited(text, textarea.value), version, seconds.value);
      notify(`${keyText(key)} was saved.`);
      await load();
    },
  );
  change.querySelector(".buttons").append(...others);
  return [about, change, outcome, h("p.quiet", {}, "Save and Delete fail if the key has changed since you loaded it.")];
}
