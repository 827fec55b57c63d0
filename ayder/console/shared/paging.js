// Lists that the node returns in pages. A list says "none" only if the whole of it has no match.

import { get } from "./api.js";
import { h, show } from "./dom.js";
import { fragment, setParameters, withParameters } from "./location.js";
import { filterField } from "./parts.js";
import { refreshNow } from "./polling.js";

const MAX_REQUESTS = 50;

/**
 * Collect about `size` matching items, from the cursor `start`, which is null at the beginning of the list.
 *
 * `read(cursor, found)` fetches one of the node's pages, and returns its matching `items` and the `next` cursor, or null at the
 * end. The result has the same fields, and its own `start`. If nothing is left from `start` on, it is the first page instead.
 */
export async function fillPage(read, start, size, maxRequests = MAX_REQUESTS) {
  const items = [];
  let next = start;
  for (let requests = 0; requests < maxRequests && items.length < size; requests += 1) {
    const page = await read(next, items.length);
    items.push(...page.items);
    next = page.next;
    if (next === null) break;
  }
  if (!items.length && next === null && start !== null) return fillPage(read, null, size, maxRequests);
  return { items, start, next };
}

/** Show a result of `fillPage` in a table. */
export function showPage(table, { items, next }, none = table.none) {
  show(table.empty, next === null ? none : "None found so far. The next page continues the search.");
  table.update(items);
}

/** A table of named things, with the links to its other `pages` and a `filter`, which searches all of them. */
export class NamedList {
  pages = h("p.buttons");

  /** `field` holds the items in the responses of `path`. `textOf(item)` is the text that the filter searches. */
  constructor(table, path, { field = path.at(-1), size, query = {}, textOf, signal }) {
    Object.assign(this, { table, path, field, size, query, textOf, signal });
    this.filter = filterField(`Filter ${field}`, () => {
      setParameters({ after: null });
      refreshNow();
    });
  }

  /** Fetch and show the page that the URL names, and return its items. `prepare` may replace them before they are shown. */
  async load(prepare = (items) => items) {
    const wanted = this.filter.text();
    const page = await fillPage((after) => this.#read(after), fragment().query.get("after"), this.size);
    const items = await prepare(page.items);
    this.signal.throwIfAborted();
    if (wanted !== this.filter.text()) return this.table.items; // `refreshNow` has asked for another load

    setParameters({ after: page.start });
    showPage(this.table, { ...page, items });
    const link = (text, after) => h("a.button", { href: withParameters({ after }) }, text);
    show(this.pages, page.start !== null && link("First page", null), page.next !== null && link("Next page", page.next));
    return items;
  }

  async #read(after) {
    const page = await get(this.path, { query: { ...this.query, limit: this.size, after }, signal: this.signal });
    const items = page[this.field].filter((item) => this.filter.matches(this.textOf(item)));
    return { items, next: page.next_after ?? null };
  }
}
