// Components shared by the views: tables, forms, dialogs and notifications.

import { ApiError, asCurl } from "./api.js";
import { count, h, show } from "./dom.js";
import { fragment, setParameters, withParameters } from "./location.js";

/**
 * A sortable table that is updated in place. On a narrow screen, each row becomes a card with labelled values.
 *
 * Each column is `{title, of, kind, by}`: `of` renders an item's cell, `kind` is a CSS class, and `by` returns the sort key.
 * The URL parameter `sort` holds the title of the sorted column, after a minus sign if the order is descending.
 */
export class Table {
  constructor(columns, { key, empty = "Nothing here yet." }) {
    Object.assign(this, { columns, key, items: [], rows: new Map(), sorted: null, descending: false });
    this.body = h("tbody", { role: "rowgroup" });
    this.empty = h("p.quiet", { hidden: true }, empty);
    this.heads = columns.map((column) =>
      h("th", { class: column.kind, scope: "col", role: "columnheader" }, column.by ? this.#sorter(column) : column.title),
    );
    const head = h("thead", { role: "rowgroup" }, h("tr", { role: "row" }, this.heads));
    this.table = h("table", { role: "table" }, head, this.body);
    this.element = h("div.table-frame", {}, this.table, this.empty);
    const [, minus, title] = /^(-?)(.*)$/s.exec(fragment().query.get("sort") ?? "");
    this.#sortBy(columns.find((column) => column.by && column.title === title) ?? null, minus === "-");
  }

  update(items = this.items) {
    this.items = items;
    const old = this.rows;
    this.rows = new Map(this.#ordered().map((item) => [this.key(item), old.get(this.key(item)) ?? this.#row()]));
    for (const item of items) {
      [...this.rows.get(this.key(item)).cells].forEach((cell, at) => show(cell, this.columns[at].of(item) ?? "–"));
    }
    const rows = [...this.rows.values()];
    if (rows.length !== this.body.rows.length || rows.some((row, at) => row !== this.body.rows[at]))
      this.body.replaceChildren(...rows);
    this.table.hidden = !items.length;
    this.empty.hidden = items.length > 0;
  }

  /** Create a sort button. Numbers sort descending first and text ascending; a third click restores the original order. */
  #sorter(column) {
    const number = column.kind === "number";
    const clicked = () => {
      if (this.sorted !== column) this.#sortBy(column, number);
      else this.#sortBy(this.descending === number ? column : null, !number);
      setParameters({ sort: this.sorted && `${this.descending ? "-" : ""}${column.title}` });
      this.update();
    };
    return h("button.sorter", { type: "button", onclick: clicked }, column.title);
  }

  #sortBy(sorted, descending) {
    Object.assign(this, { sorted, descending });
    this.columns.forEach((column, at) => {
      if (column === sorted) this.heads[at].setAttribute("aria-sort", descending ? "descending" : "ascending");
      else this.heads[at].removeAttribute("aria-sort");
    });
  }

  #ordered() {
    if (!this.sorted) return this.items;
    const side = this.descending ? -1 : 1;
    const valued = this.items.map((item) => [this.sorted.by(item) ?? "", item]);
    return valued.sort(([one], [other]) => side * compare(one, other)).map(([, item]) => item);
  }

  #row = () =>
    h(
      "tr",
      { role: "row" },
      this.columns.map((column) => h("td", { class: column.kind, role: "cell", "data-title": column.title })),
    );
}

function compare(one, other) {
  if (typeof one === "number" && typeof other === "number") return one === other ? 0 : one - other;
  return String(one).localeCompare(String(other), "en", { numeric: true });
}

/** Create a field that filters a list as the user types, and is kept in the URL. Return its `element` and `matches(text)`. */
export function filterField(label, changed) {
  const value = fragment().query.get("filter");
  const input = h("input", { type: "search", placeholder: "Press / to filter", spellcheck: "false", value });
  input.addEventListener("input", () => {
    setParameters({ filter: input.value });
    changed();
  });
  return {
    element: h("label.filter", {}, h("span.visually-hidden", {}, label), input),
    matches: (text) => text.toLowerCase().includes(input.value.trim().toLowerCase()),
  };
}

/** Create the links to the first and the next page of a list. `nextAfter` is null on the last page. */
export const pageLinks = (nextAfter) => [
  fragment().query.has("after") && h("a.button", { href: withParameters({ after: null }) }, "First page"),
  nextAfter && h("a.button", { href: withParameters({ after: nextAfter }) }, "Next page"),
];

/** Create a list of labelled values from `[["Role", "leader"], …]`. Falsy entries are skipped. */
export function properties(pairs) {
  return h(
    "dl.properties",
    {},
    pairs.filter(Boolean).map(([name, ...value]) => h("div", {}, h("dt", {}, name), h("dd", {}, ...value))),
  );
}

/** Show a count that should be zero, such as that of lost records. */
export const problemCount = (number) => (number ? h("span.badge.bad", {}, count(number)) : count(number));

/** Turn an API error message into a sentence. A leading field name such as `ttl_ms` is not capitalised. */
const sentence = (text) =>
  `${text.replace(/^[a-z]+ /, (word) => word[0].toUpperCase() + word.slice(1))}${text.endsWith(".") ? "" : "."}`;

/** Create a notice for an error. A 403 is styled as a restriction, because the rest of the console still works. */
export function errorNotice(error, title = "Request failed") {
  const forbidden = error.status === 403;
  const isApiError = error instanceof ApiError;
  return h(
    `div.notice.${forbidden ? "forbidden" : "failed"}`,
    { role: "status" },
    h("strong", {}, forbidden ? "Permission denied" : isApiError ? title : "Console error"),
    h("p", {}, sentence(error.message)),
    isApiError && error.outcome === "unknown" ? h("p", {}, "The operation may have been applied. Check before you retry.") : null,
    isApiError && error.code ? h("code", {}, error.code) : null,
  );
}

/** Create a collapsible section with the curl command for a request. */
export const curlDetails = (...call) =>
  h("details", {}, h("summary", {}, "Show curl command"), h("pre.value", { tabindex: 0 }, asCurl(...call)));

/** Create a labelled input from the `control` element, with an optional hint below it. */
export const field = (label, control, hint) =>
  h("label.field", {}, h("span", {}, label), control, hint ? h("small", {}, hint) : null);

export const dropdown = (options, chosen, attributes = {}) =>
  h(
    "select",
    attributes,
    options.map(([value, text]) => h("option", { value, selected: String(value) === String(chosen) }, text)),
  );

/** Create a button that is disabled while `run` is in progress. Errors appear in `where`, or else as a notification. */
export function action(text, run, { kind = "", where = null } = {}) {
  const button = h("button", { type: "button", class: kind }, text);
  button.addEventListener("click", () => attempt(button, run, where));
  return button;
}

/** Create a form that submits on Enter, or Ctrl+Enter in a text area. `send` receives the form and its result area. */
export function form(parts, submit, send) {
  const outcome = h("div.outcome", { "aria-live": "polite" });
  const button = h("button.primary", { type: "submit" }, submit);
  const element = h("form", {}, parts, h("div.buttons", {}, button), outcome);
  element.addEventListener("submit", (event) => {
    event.preventDefault();
    attempt(button, () => send(element, outcome), outcome);
  });
  element.addEventListener("keydown", (event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) element.requestSubmit();
  });
  return element;
}

async function attempt(button, run, where) {
  if (button.disabled) return;
  button.disabled = true;
  where?.replaceChildren();
  try {
    await run();
  } catch (error) {
    if (error.name === "AbortError") return;
    if (where) where.replaceChildren(errorNotice(error));
    else notify(error.message, "failed");
  } finally {
    button.disabled = false;
  }
}

/** Cancel all open dialogs, as Escape would, when the user leaves the view that opened them. */
export function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog[open]")) dialog.close("no");
}

const messages = h("div.messages", { role: "status", "aria-live": "polite" });

/** Show a notification that disappears automatically. */
export function notify(text, kind = "done") {
  if (!messages.isConnected) document.body.append(messages);
  const message = h(`div.message.${kind}`, {}, text);
  messages.append(message);
  setTimeout(() => message.remove(), kind === "failed" ? 20_000 : 8000);
}

/**
 * Ask the user to confirm a destructive action, and resolve to whether they did. If `name` is given, they must type it first.
 * `details` is an element to show below the consequence.
 */
export function askToConfirm(question, consequence, verb, { name = null, details = null, decline = "Cancel" } = {}) {
  return new Promise((resolve) => {
    const typed =
      name === null ? null : h("input", { autocomplete: "off", spellcheck: "false", "aria-label": `Type ${name} to confirm` });
    const yes = h("button.danger", { value: "yes", disabled: name !== null }, verb);
    typed?.addEventListener("input", () => {
      yes.disabled = typed.value !== name;
    });
    const dialog = h(
      "dialog",
      { "aria-label": question },
      h(
        "form",
        { method: "dialog" },
        h("h2", {}, question),
        h("p", {}, consequence),
        details,
        typed && h("label.field", {}, h("span", {}, "Type ", h("code", {}, name), " to confirm"), typed),
        h("div.buttons", {}, yes, h("button", { value: "no", formnovalidate: true, autofocus: name === null }, decline)),
      ),
    );
    dialog.addEventListener("close", () => {
      dialog.remove();
      resolve(dialog.returnValue === "yes" && !yes.disabled);
    });
    document.body.append(dialog);
    dialog.showModal();
  });
}
