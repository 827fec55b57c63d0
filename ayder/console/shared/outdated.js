// The notice that stays at the top of the window while a page is not current.

import { clock, h, show } from "./dom.js";
import { errorNotice } from "./parts.js";
import { onPollingChange, pollingProblems } from "./polling.js";

const SLOW = "The node has not responded yet.";

/** Create the notice for the `page` element, which is greyed out while it has old figures. */
export function outdatedNotice(page, monitor, signal) {
  const element = h("div.outdated", { role: "alert" });
  const update = () => {
    const lost = monitor.lost && { error: monitor.lost, updatedAt: monitor.reading?.time ?? null, isRetrying: true };
    const problems = [...pollingProblems(), lost].filter(Boolean);
    const problem = problems.find(({ error }) => error) ?? problems[0];
    page.classList.toggle("stale", problems.some(({ updatedAt }) => updatedAt !== null));
    show(element, problem && describe(problem));
  };
  onPollingChange(update, signal);
  monitor.follow(signal, update);
  return element;
}

function describe({ error, updatedAt, isRetrying }) {
  const title = updatedAt === null ? "This page has not loaded" : `This page has not been updated since ${clock(updatedAt)}`;
  const advice = isRetrying ? "The console keeps trying." : "Reload the page to try again.";
  if (!error) return h("div.notice.forbidden", {}, h("strong", {}, title), h("p", {}, SLOW));
  return errorNotice(error, title, error.status === 403 ? null : advice);
}
