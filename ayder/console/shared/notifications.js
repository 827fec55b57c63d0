// Tells the user how an action ended.
//
// The warnings of all responses are collected here. The next report of success includes them, so a success with a warning never
// looks like one without. Those that no report has taken are shown when the action ends.

import { onWarning } from "./api.js";
import { h } from "./dom.js";

const SUCCESS_MS = 8000;

const messages = h("div.messages", { role: "status", "aria-live": "polite" });
const pendingWarnings = new Set();

/** Add a warning to the report of the running action. It continues a sentence after "but". */
export const warn = (warning) => pendingWarnings.add(warning);

onWarning(warn);

function takeWarnings() {
  const warnings = [...pendingWarnings];
  pendingWarnings.clear();
  return warnings;
}

function addMessage(message) {
  if (!messages.isConnected) document.body.append(messages);
  messages.append(message);
}

/** Show a message until the user dismisses it or starts another action. */
function addLastingMessage(kind, content) {
  const dismiss = h("button.plain", { type: "button", onclick: () => message.remove() }, "Dismiss");
  const message = h(`div.message.lasting.${kind}`, {}, h("div", {}, content), dismiss);
  addMessage(message);
}

export function dismissMessages() {
  for (const message of messages.querySelectorAll(".lasting")) message.remove();
}

/** Report a success, given as a sentence, in a corner of the window. */
export function notify(text) {
  const warnings = takeWarnings();
  if (warnings.length) {
    addLastingMessage("warning", `${text.replace(/\.$/, "")}, but ${warnings.join("; and ")}.`);
    return;
  }
  const message = h("div.message", {}, text);
  addMessage(message);
  setTimeout(() => message.remove(), SUCCESS_MS);
}

/** Show the notices of an action whose own place is out of sight. */
export const notifyOfResult = (notices) => addLastingMessage("result", notices);

export function notifyOfWarnings() {
  for (const warning of takeWarnings()) addLastingMessage("warning", `Warning: ${warning}.`);
}

/** Create a report of success to show in the page. `isPartial` says that some of the work was not done. */
export function resultNotice(content, { isPartial = false } = {}) {
  const warnings = takeWarnings().map((warning) => h("p", {}, h("strong", {}, "Warning: "), `${warning}.`));
  return h(`div.notice.${isPartial || warnings.length ? "forbidden" : "done"}`, {}, content, warnings);
}
