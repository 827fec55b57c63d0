// Buttons, forms and confirmations. Every action runs through `attempt`, which runs it once, keeps its result in sight
// and refreshes the page. A view must not do that within the action, whose success a failed refresh would turn into an error.

import { h, hold, show } from "./dom.js";
import { dismissMessages, notifyOfResult, notifyOfWarnings } from "./notifications.js";
import { errorNotice } from "./parts.js";
import { refreshNow } from "./polling.js";

const DOUBLE_CLICK_MS = 500;

/** The second click of a double click may land on another button, which the first has brought there. */
function ignoreSecondClick(event) {
  if (event.detail <= 1) return;
  event.preventDefault();
  event.stopImmediatePropagation();
}

const actionButtonElement = (text, attributes) => h("button", { ...attributes, onclick: ignoreSecondClick }, text);

/** Create a button that calls `run`. Its error appears in the element `where`. */
export function action(text, run, { kind = "", where }) {
  const button = actionButtonElement(text, { type: "button", class: `action ${kind}`.trim() });
  button.addEventListener("click", () => attempt(button, run, where));
  return button;
}

/** Create a form that submits on Enter, or Ctrl+Enter in a text area. `send` receives the form's result area. */
export function form(parts, submit, send) {
  const outcome = h("div.outcome", { "aria-live": "polite" });
  const button = actionButtonElement(submit, { type: "submit", class: "action primary" });
  const element = h("form", {}, parts, h("div.buttons", {}, button), outcome);
  element.addEventListener("submit", (event) => {
    event.preventDefault();
    attempt(button, () => send(outcome), outcome);
  });
  element.addEventListener("keydown", (event) => {
    if (event.key !== "Enter") return;
    const isShortcut = event.ctrlKey || event.metaKey;
    if (isShortcut || (event.repeat && !event.target.matches("textarea"))) event.preventDefault();
    if (isShortcut && !event.repeat) element.requestSubmit();
  });
  return element;
}

/** Put a form behind a button that unfolds it. */
export const sheet = (title, content) => h("details.sheet", {}, h("summary.button", {}, title), content);

async function attempt(button, run, where) {
  if (button.disabled) return;
  const release = hold(button);
  const isDeliberate = untilDeliberate(button);
  dismissMessages();
  where.replaceChildren();
  try {
    await run();
  } catch (error) {
    if (error.name !== "AbortError") where.replaceChildren(errorNotice(error));
  }
  reveal(where);
  notifyOfWarnings();
  refreshNow();
  await isDeliberate;
  release();
  if (document.activeElement === document.body) button.focus({ preventScroll: true }); // a disabled button loses the focus
}

/** Resolve once pressing the button again cannot be an accident: after a moment, or when its form has been edited. */
const untilDeliberate = (button) =>
  new Promise((resolve) => {
    setTimeout(resolve, DOUBLE_CLICK_MS);
    button.form?.addEventListener("input", resolve, { once: true });
  });

/** Bring an action's result into the window, also if the user has left its page or closed its form. */
function reveal(where) {
  if (!where.hasChildNodes()) return;
  if (where.checkVisibility()) where.scrollIntoView({ block: "nearest" });
  else notifyOfResult([...where.childNodes]);
}

/** Cancel all open dialogs, as Escape would, when the user leaves the view that opened them. */
export function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog[open]")) dialog.close("no");
}

/**
 * Ask the user to confirm a destructive action, and resolve to whether they did. If `name` is given, they must type it first.
 *
 * `details` are elements to show below the consequence. If finding them takes requests, pass a promise. The dialog then opens at
 * once, and whoever confirms before they appear is asked again.
 */
export async function askToConfirm(question, consequence, verb, { details = [], ...options } = {}) {
  const further = h("div", { "aria-busy": "true" });
  const explain = (error) => h("p", {}, `What this affects cannot be checked: ${error.message}.`);
  const found = Promise.resolve(details)
    .catch(explain)
    .then((elements) => {
      show(further, elements);
      further.removeAttribute("aria-busy");
    });
  const ask = () => openDialog(question, [h("p", {}, consequence), further], verb, options);

  if (!(await ask())) return false;
  const wereShown = further.hasChildNodes();
  await found;
  return wereShown || !further.hasChildNodes() || ask();
}

function openDialog(question, content, verb, { name = null, decline = "Cancel" }) {
  return new Promise((resolve) => {
    const typed =
      name === null ? null : h("input", { autocomplete: "off", spellcheck: "false", "aria-label": `Type ${name} to confirm` });
    const yes = actionButtonElement(verb, { class: "danger", value: "yes", disabled: name !== null });
    const no = actionButtonElement(decline, { value: "no", formnovalidate: true, autofocus: name === null });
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
        content,
        typed && h("label.field", {}, h("span", {}, "Type ", h("code", {}, name), " to confirm"), typed),
        h("div.buttons", {}, yes, no),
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
