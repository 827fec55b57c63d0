// A form that changes something stored. It saves only what its user has edited, and checks that this took effect.

import { askToConfirm, form } from "./actions.js";
import { InputError } from "./api.js";
import { h, show } from "./dom.js";
import { notify, warn } from "./notifications.js";
import { valueView } from "./values.js";

const isSame = (one, other) => JSON.stringify(one ?? null) === JSON.stringify(other ?? null);

export class EditForm {
  /**
   * `parts` are the form's elements, and `fields` its `Field`s by name. `submit` is the text of its button.
   *
   * - `read()` fetches the stored values by name, or null if the form is to create them.
   * - `confirm(changes, current)`, which is optional, explains the consequences and resolves to whether to go on.
   * - `save(changes, current)` writes the edited values and returns the sentence that reports it. `current` has just been read,
   *   for endpoints that replace everything or take a version.
   */
  constructor(parts, submit, { fields, read, confirm = null, save }) {
    Object.assign(this, { fields: Object.entries(fields), read, confirm, save });
    this.element = form(parts, submit, (outcome) => this.#submit(outcome));
  }

  get isEdited() {
    return this.fields.some(([, item]) => item.isEdited);
  }

  /** Show newly read values in the fields that the user has not edited. */
  refresh(values) {
    for (const [name, item] of this.fields) {
      if (!item.isEdited) item.set(values[name] ?? null);
    }
  }

  /** Like `refresh`, and also take the user's edits as edits of these values. */
  rebase(values) {
    for (const [name, item] of this.fields) item.stored = values[name] ?? null;
    this.refresh(values);
  }

  async #submit(outcome) {
    let current = await this.read();
    const edits = this.fields
      .filter(([, item]) => current === null || item.isEdited)
      .map(([name, item]) => ({ name, item, text: item.text, value: item.value }));
    if (!edits.length) {
      show(outcome, h("p.quiet", {}, "Nothing has been edited, so nothing was saved."));
      return;
    }

    const changes = Object.fromEntries(edits.map(({ name, value }) => [name, value]));
    if (current && this.confirm) {
      if (!(await this.confirm(changes, current))) return;
      current = await this.#readAgain();
    }
    while (current && conflictsOf(edits, current).length) {
      if (!(await confirmOverwriting(conflictsOf(edits, current), current))) return;
      this.rebase(current);
      current = await this.#readAgain();
    }

    const report = await this.save(changes, current);
    for (const { item, text, value } of edits) item.markStored(value, text);
    await this.#checkEffect(edits);
    notify(report);
  }

  async #readAgain() {
    const current = await this.read();
    if (current === null) throw new InputError("someone has deleted this meanwhile, so nothing was saved");
    return current;
  }

  /** Read the values back, and warn of each that differs. An empty field asks for a default, which may be any value. */
  async #checkEffect(edits) {
    let stored;
    try {
      stored = await this.#readAgain();
    } catch (error) {
      if (error.name !== "AbortError") warn(`the result could not be read back (${error.message})`);
      return;
    }
    for (const { name, item, value } of edits) {
      const isComparable = value !== null && !item.isConverted;
      if (isComparable && !isSame(value, stored[name])) warn(`${item.label} is now ${shortened(item.describe(stored[name]))}`);
    }
    this.refresh(stored);
  }
}

const shortened = (text) => (text.length > 100 ? `${text.slice(0, 100)}…` : text);

/** Return the edits of values that someone else has changed since the user began to edit them. */
const conflictsOf = (edits, current) =>
  edits.filter(({ name, item, value }) => !isSame(item.stored, current[name]) && !isSame(value, current[name]));

function confirmOverwriting(conflicts, current) {
  const describe = ({ name, item }) => [h("p", {}, `${item.label} is now:`), valueView(item.describe(current[name]))];
  const details = conflicts.map(describe);
  const consequence = "Saving replaces that change with yours. If you cancel, your edit stays in the form.";
  return askToConfirm("Someone has changed this since you began to edit it", consequence, "Overwrite", { details });
}
