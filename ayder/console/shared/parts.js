// Components shared by the views: tables, lists of properties and notices.

import { ApiError, asCurl, InputError } from "./api.js";
import { count, h, show } from "./dom.js";
import { fragment, setParameters } from "./location.js";

/**
 * A sortable table that is updated in place. On a narrow screen, each row becomes a card with labelled values.
 *
 * Each column is `{title, of, kind, by}`: `of` renders an item's cell, `kind` is a CSS class, and `by` returns the sort key.
 * The URL parameter `sort` holds the title of the sorted column, after a minus sign if the order is descending.
 */
export class Table {
  constructor(columns, { key, empty = "Nothing here yet." }) {
    Object.assign(this, { columns, key, none: empty, items: [], rows: new Map(), sorted: null, descending: false });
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

/** Create a field that filters a list as the user types, and is kept in the URL. Return `element`, `text` and `matches`. */
export function filterField(label, changed) {
  const value = fragment().query.get("filter");
  const input = h("input", { type: "search", placeholder: "Press / to filter", spellcheck: "false", value });
  input.addEventListener("input", () => {
    setParameters({ filter: input.value });
    changed();
  });
  return {
    element: h("label.filter", {}, h("span.visually-hidden", {}, label), input),
    text: () => input.value,
    matches: (text) => text.toLowerCase().includes(input.value.trim().toLowerCase()),
  };
}

/** Call `submit` on Enter, and when a search field is cleared. A `change` event would redraw the page under the next click. */
export function onSubmitted(input, submit) {
  input.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || event.isComposing) return;
    event.preventDefault();
    submit();
  });
  input.addEventListener("input", () => input.type === "search" && !input.value && submit());
}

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

function errorTitle(error, title) {
  if (error instanceof InputError) return "Nothing was sent";
  if (!(error instanceof ApiError)) return "Console error";
  return error.status === 403 ? "Permission denied" : title;
}

/** Create a notice for an error. A 403 is styled as a restriction, because the rest of the console still works. */
export function errorNotice(error, title = "Request failed", advice = null) {
  const isApiError = error instanceof ApiError;
  return h(
    `div.notice.${error.status === 403 ? "forbidden" : "failed"}`,
    { role: "status" },
    h("strong", {}, errorTitle(error, title)),
    h("p", {}, sentence(error.message), advice && ` ${advice}`),
    isApiError && error.outcome === "unknown" ? h("p", {}, "The operation may have been applied. Check before you retry.") : null,
    isApiError && error.code ? h("code", {}, error.code) : null,
  );
}

/** Create a button that only changes what is shown, such as the page of a list. */
export const viewButton = (text, run) => h("button", { type: "button", onclick: run }, text);

/** Create a collapsible section with the curl command for a request. */
export const curlDetails = (...call) =>
  h("details", {}, h("summary", {}, "Show curl command"), h("pre.value", { tabindex: 0 }, asCurl(...call)));
