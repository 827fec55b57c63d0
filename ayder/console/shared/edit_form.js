// A form that changes something stored. It saves only what its user has edited, and checks that this took effect.
//
// A save is conditional on the version that its user saw when they began to edit, whichever fields they and others have changed.

import { askToConfirm, form } from "./actions.js";
import { InputError } from "./api.js";
import { h, show } from "./dom.js";
import { notify, warn } from "./notifications.js";
import { valueView } from "./values.js";

const isSame = (one, other) => JSON.stringify(one ?? null) === JSON.stringify(other ?? null);

export class EditForm {
  /** The stored values on which the user's edit is based. */
  #seen = null;

  /**
   * `parts` are the form's elements, and `fields` its `Field`s by name. `submit` is the text of its button.
   *
   * - `read()` fetches the stored values by name, or null if the form is to create them. It adds `revision` if the node has one.
   * - `confirm(changes, current)`, which is optional, explains the consequences and resolves to whether to go on.
   * - `save(changes, current)` writes the edited values and returns the sentence that reports it, or null if the user has
   *   declined. `current` has just been read, for endpoints that replace everything or take a version.
   * - `describe(current)`, which is optional, returns the `[label, text]` pairs that show someone else's change.
   */
  constructor(parts, submit, { fields, read, confirm = null, save, describe = null }) {
    Object.assign(this, { fields: Object.entries(fields), read, confirm, save, describe });
    this.element = form(parts, submit, (outcome) => this.#submit(outcome));
  }

  get isEdited() {
    return this.fields.some(([, item]) => item.isEdited);
  }

  /** Show newly read values in the fields that the user has not edited. */
  refresh(values) {
    if (!this.isEdited || this.#seen === null) this.#seen = values;
    for (const [name, item] of this.fields) {
      if (!item.isEdited) item.set(values[name] ?? null);
    }
  }

  /** Like `refresh`, and also take the user's edits as edits of these values. */
  rebase(values) {
    this.#seen = values;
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
    let isConfirmed = !this.confirm;
    while (current !== null) {
      if (this.#hasChanged(current, changes)) {
        if (!(await this.#confirmOverwriting(current, changes))) return;
        this.rebase(current);
        isConfirmed = !this.confirm; // the consequences may be others now
      } else if (!isConfirmed) {
        if (!(await this.confirm(changes, current))) return;
        isConfirmed = true;
      } else break;
      current = await this.#readAgain();
    }

    const report = await this.save(changes, current);
    if (report === null) return;
    for (const { item, text } of edits) item.markStored(text);
    await this.#checkEffect(edits);
    notify(report);
  }

  #changedFields(current) {
    return this.fields.filter(([name]) => !isSame(this.#seen?.[name], current[name]));
  }

  /** If the user's own edits are already stored, as after a lost response, saving them again overwrites nothing. */
  #hasChanged(current, changes) {
    if (Object.entries(changes).every(([name, value]) => isSame(value, current[name]))) return false;
    return this.#changedFields(current).length > 0 || !isSame(this.#seen?.revision, current.revision);
  }

  #confirmOverwriting(current, changes) {
    const changed = this.#changedFields(current);
    const pairs = this.describe?.(current) ?? changed.map(([name, item]) => [item.label, item.describe(current[name])]);
    const details = pairs.map(([label, text]) => [h("p", {}, `${label} is now:`), valueView(text)]);
    const isReplaced = changed.some(([name]) => name in changes);
    const effect = isReplaced ? "Saving replaces that change with yours." : "Saving applies your edit to the new version.";
    const consequence = `${effect} If you cancel, your edit stays in the form.`;
    const question = "Someone has changed this since you began to edit it";
    return askToConfirm(question, consequence, isReplaced ? "Overwrite" : "Save anyway", { details });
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
    this.rebase(stored);
  }
}

const shortened = (text) => (text.length > 100 ? `${text.slice(0, 100)}…` : text);
