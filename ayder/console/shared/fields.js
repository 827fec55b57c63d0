// The fields of forms. Each converts between a value of the API and what the user sees, and knows whether the user has edited it.
//
// An empty field has the value null. A field whose text gives no exact value throws `InputError`, and never guesses.

import { InputError } from "./api.js";
import { h } from "./dom.js";
import { EditedText, withLineFeeds } from "./edited_text.js";

/** Create a labelled input from the `control` element, with an optional hint below it. */
export const field = (label, control, hint) =>
  h("label.field", {}, h("span", {}, label), control, hint ? h("small", {}, hint) : null);

const optionsOf = (options, chosen) =>
  options.map(([value, text]) => h("option", { value, selected: String(value) === String(chosen) }, text));

export const dropdown = (options, chosen, attributes = {}) => h("select", attributes, optionsOf(options, chosen));

/** Lay out fields in a row. */
export const fieldRow = (...fields) => h("div.fields", {}, fields.flat().map((item) => item?.element ?? item));

/** Return the values of those of the named `fields` that are not empty. */
export function filledValues(fields) {
  const values = Object.entries(fields).map(([name, { value }]) => [name, value]);
  return withoutNulls(Object.fromEntries(values));
}

export const withoutNulls = (values) => Object.fromEntries(Object.entries(values).filter(([, value]) => value !== null));

/** A text field, and the base of the others, which override `format` and `parse`. */
export class Field {
  /** Whether the node stores the value in another form, so that it cannot be compared with what was entered. */
  isConverted = false;
  #shownText;

  constructor(label, control, element) {
    Object.assign(this, { label, control, element });
    this.#shownText = this.text;
  }

  get text() {
    return this.control.value;
  }

  set text(text) {
    this.control.value = text;
  }

  format(value) {
    return String(value ?? "");
  }

  parse(text) {
    return text === "" ? null : text;
  }

  get value() {
    return this.parse(this.text);
  }

  get isEdited() {
    return this.text !== this.#shownText;
  }

  /** Show a stored value, in place of any edit. */
  set(value) {
    const text = this.format(value);
    const isAboutToType = this.text === "" && document.activeElement === this.control;
    if (text !== this.text) {
      this.text = text; // this moves the caret
      if (isAboutToType) this.control.select?.(); // or their typing would be appended
    }
    this.markStored(this.text);
  }

  /** Note that `text` is no longer an edit, because it has been stored. */
  markStored(text) {
    this.#shownText = text;
  }

  /** Describe a value in a dialog or a warning. */
  describe(value) {
    return this.format(value) || "empty";
  }

  refuse(reason) {
    return new InputError(`${this.label}: ${reason}`);
  }
}

const TEXT_ATTRIBUTES = { autocomplete: "off", spellcheck: "false" };

export class TextField extends Field {
  constructor(label, { hint, ...attributes } = {}) {
    const input = h("input", { ...TEXT_ATTRIBUTES, ...attributes });
    super(label, input, field(label, input, hint));
  }
}

/** Text of several lines, whose untouched line endings stay as they are stored. Its value is never null. */
export class TextAreaField extends Field {
  #edited = new EditedText("");

  constructor(label, { hint, ...attributes } = {}) {
    const area = h("textarea.code", { spellcheck: "false", ...attributes });
    super(label, area, field(label, area, hint));
    area.addEventListener("input", ({ inputType }) => {
      if (inputType?.startsWith("history")) this.#edited.revisit(area.value);
      else this.#edited.update(area.value, area.selectionEnd);
    });
  }

  format(value) {
    return withLineFeeds(value ?? "");
  }

  parse(text) {
    this.#edited.update(text);
    return this.#edited.toString();
  }

  set(value) {
    this.#edited = new EditedText(value ?? "");
    super.set(value);
  }
}

const NUMBER = /^\s*(\d+\.?\d*|\.\d+)(e[-+]?\d+)?\s*$/i;

/** Convert a number of `unit`s to the API's whole units. Only 0 may give 0, which often means that there is no limit. */
export function wholeUnits(text, unit, owner) {
  if (!NUMBER.test(text)) throw owner.refuse(`${text.trim() || "an empty item"} is not a number`);
  const value = Math.round(Number(text) * unit);
  if (value === 0 && /^[^e]*[1-9]/i.test(text)) throw owner.refuse(`${text.trim()} is so small that it would count as 0`);
  if (!Number.isSafeInteger(value)) throw owner.refuse(`${text.trim()} is too large`);
  return value;
}

/** A number from 0 up. With a `unit`, such as 1000 for seconds where the API has milliseconds, it may be a fraction. */
export class NumberField extends TextField {
  constructor(label, { unit = 1, ...options } = {}) {
    super(label, { type: "number", min: 0, step: unit === 1 ? 1 : "any", ...options });
    this.unit = unit;
  }

  format(value) {
    return typeof value === "number" ? String(value / this.unit) : "";
  }

  parse(text) {
    return text === "" ? null : wholeUnits(text, this.unit, this);
  }
}

/** A list of milliseconds, entered as seconds. */
export class SecondsListField extends TextField {
  format(value) {
    return (value ?? []).map((item) => item / 1000).join(", ");
  }

  parse(text) {
    return text.trim() ? text.split(",").map((item) => wholeUnits(item, 1000, this)) : [];
  }
}

/** A record's headers, one on each line. */
export class HeadersField extends Field {
  constructor(label) {
    const area = h("textarea", { rows: 2, spellcheck: "false", placeholder: "source: console" });
    super(label, area, field(label, area, "One per line, as name: value"));
  }

  parse(text) {
    const headers = new Map();
    for (const line of text.split("\n").filter((item) => item.trim())) {
      const [, name, value] = /^\s*([^:]*?)\s*:\s*(.*)$/s.exec(line) ?? [];
      if (!name) throw this.refuse(`write the line "${line}" as name: value`);
      if (headers.has(name.toLowerCase())) throw this.refuse(`a record can have only one header named ${name}`);
      headers.set(name.toLowerCase(), [name, value]);
    }
    return headers.size ? Object.fromEntries(headers.values()) : null;
  }
}

/** A choice among `[value, text]` pairs, which starts at the first. A stored value that is not among them is added. */
export class ChoiceField extends Field {
  constructor(label, options, { hint } = {}) {
    const select = dropdown(options, null);
    super(label, select, field(label, select, hint));
  }

  addOptions(values) {
    const known = new Set([...this.control.options].map(({ value }) => value));
    this.control.append(...optionsOf(values.filter((value) => !known.has(value)).map((value) => [value, value]), null));
  }

  set(value) {
    this.addOptions([this.format(value)]);
    super.set(value);
  }
}

export class SwitchField extends Field {
  constructor(label, { checked = false } = {}) {
    const box = h("input", { type: "checkbox", checked });
    super(label, box, h("label.switch", {}, box, label));
  }

  get text() {
    return this.format(this.control.checked);
  }

  set text(text) {
    this.control.checked = text === "on";
  }

  format(value) {
    return value ? "on" : "off";
  }

  parse(text) {
    return text === "on";
  }
}
