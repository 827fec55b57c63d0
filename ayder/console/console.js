// Entry point: sign-in, routing by URL fragment, and the node status in the navigation bar.
//
// Each view gets an abort signal that cancels its requests and timers when another view opens.

import { clusterView } from "./cluster/cluster.js";
import { health } from "./cluster/health.js";
import { Monitor } from "./cluster/metrics.js";
import { overviewView } from "./cluster/overview.js";
import { groupsView } from "./groups/groups.js";
import { keysView } from "./keys/keys.js";
import { manualView } from "./manual.js";
import { queuesView } from "./queues/queues.js";
import { schedulesView } from "./schedules/schedules.js";
import { schemasView } from "./schemas/schemas.js";
import { closeDialogs, form } from "./shared/actions.js";
import { accepts, hasToken, onSignedOut, useToken } from "./shared/api.js";
import { h, show } from "./shared/dom.js";
import { field } from "./shared/fields.js";
import { fragment } from "./shared/location.js";
import { outdatedNotice } from "./shared/outdated.js";
import { untilLoaded } from "./shared/polling.js";
import { queryView } from "./streams/query.js";
import { streamsView } from "./streams/streams.js";
import { tasksView } from "./tasks/tasks.js";
import { topicsView } from "./topics/topics.js";
import { webhooksView } from "./webhooks/webhooks.js";

const VIEWS = {
  overview: ["Overview", overviewView],
  topics: ["Topics", topicsView],
  groups: ["Groups", groupsView],
  queues: ["Queues", queuesView],
  tasks: ["Tasks", tasksView],
  schedules: ["Schedules", schedulesView],
  webhooks: ["Webhooks", webhooksView],
  keys: ["KV store", keysView],
  schemas: ["Schemas", schemasView],
  query: ["Query", queryView],
  streams: ["Continuous queries", streamsView],
  cluster: ["Cluster", clusterView],
  manual: ["Manual", manualView],
};
const LOOPBACK = /^(localhost|127\.\d+\.\d+\.\d+|\[::1\])$/;

const page = h("main", { id: "page", tabindex: "-1" });
const viewFrame = h("div.view-frame");
let monitor = null;
let session = new AbortController();
let currentView = new AbortController();

/** Parse the URL fragment. `#/topics/orders?from=earliest` has the name `topics`, the path `["orders"]` and a query. */
function parseRoute() {
  const { path, query } = fragment();
  const [name, ...rest] = path.slice(1).split("/").filter(Boolean).map(decoded);
  return { name: Object.hasOwn(VIEWS, name) ? name : "overview", path: rest, query };
}

function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part; // a hand-typed URL may contain invalid percent-encoding
  }
}

function open({ movesFocus = false } = {}) {
  currentView.abort();
  closeDialogs();
  currentView = new AbortController();
  const { signal } = currentView;
  const { name, path, query } = parseRoute();
  const [title, view] = VIEWS[name];
  for (const link of document.querySelectorAll("nav a")) {
    if (link.hash === `#/${name}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  scrollTo(0, 0);
  document.querySelector("nav [aria-current]").scrollIntoView({ block: "nearest", inline: "nearest" });
  document.title = `${path[0] ?? title} · ayder`;
  // A view whose first requests fail is opened again, so each attempt has its own signal.
  let attempt = null;
  signal.addEventListener("abort", () => attempt.abort());
  untilLoaded(signal, async () => {
    attempt?.abort();
    attempt = new AbortController();
    const content = h("div.view");
    viewFrame.replaceChildren(content);
    await view({ page: content, path, query, signal: attempt.signal, monitor });
    // The link that had the focus is gone, or is far from the view.
    const start = content.querySelector(".panel") ?? page;
    if (movesFocus && !signal.aborted && !page.contains(document.activeElement)) start.focus({ preventScroll: true });
  });
}

/** Create the one-line node status shown on every page, and keep the page's health colour up to date. */
function statusLine() {
  const [text, problem] = [h("span"), h("strong")];
  const line = h("a.node-status", { href: "#/overview", title: "The node that serves this console" }, h("i.dot"), text, problem);
  monitor.follow(session.signal, () => {
    const { level, title } = health(monitor);
    document.body.dataset.health = level;
    const { reading, lost } = monitor;
    show(text, reading && [reading.node, !lost && ` · ${reading.ready.role}`]);
    show(problem, level === "good" || level === "none" ? "" : title);
  });
  return line;
}

function signedIn() {
  session = new AbortController();
  monitor = new Monitor(); // another token may see other metrics
  page.replaceChildren(outdatedNotice(viewFrame, monitor, session.signal), viewFrame);
  const links = Object.entries(VIEWS).map(([name, [title]]) => h("li", {}, h("a", { href: `#/${name}` }, title)));
  const signOut = h("button.plain", { type: "button", onclick: () => signedOut() }, "Sign out");
  const brand = h("a.brand", { href: "#/overview" }, h("img", { src: "icon.svg", alt: "", width: 24, height: 24 }), "ayder");
  const skip = h("button.skip", { type: "button", onclick: () => page.focus() }, "Skip to content");
  document.body.replaceChildren(
    h("header", {}, skip, brand, h("nav", { "aria-label": "Views" }, h("ul", {}, links)), statusLine(), signOut),
    page,
  );
  monitor.run(session.signal);
  open();
}

function signedOut() {
  useToken(null);
  session.abort();
  currentView.abort();
  closeDialogs();
  delete document.body.dataset.health;
  const token = h("input", {
    type: "password",
    name: "token",
    autocomplete: "off",
    spellcheck: "false",
    autofocus: true,
    value: LOOPBACK.test(location.hostname) ? "dev" : null,
  });
  const hint =
    "Kept until you close this tab. With no tokens configured, use dev on loopback, or else the token printed at start-up.";
  const sign = form([field("Token", token, hint)], "Sign in", async (outcome) => {
    if (!(await accepts(token.value))) {
      outcome.replaceChildren(h("div.notice.failed", {}, "Invalid token. Check it and try again."));
      token.select();
      return;
    }
    useToken(token.value);
    signedIn();
  });
  const logo = h("img", { src: "icon.svg", alt: "", width: 48, height: 48 });
  document.body.replaceChildren(h("main.sign", {}, logo, h("h1", {}, "ayder"), h("p", {}, location.host), sign));
  token.select();
}

/** Handle keyboard shortcuts: `/` focuses the search field and Escape leaves a field. */
function shortcut(event) {
  const typing = event.target.closest?.("input, textarea, select, dialog");
  if (event.key === "/" && !typing && !event.ctrlKey && !event.metaKey) {
    const search = document.querySelector("input[type=search]");
    if (search) {
      event.preventDefault();
      search.focus();
    }
  } else if (event.key === "Escape" && typing && !event.target.closest("dialog")) event.target.blur();
}

addEventListener("hashchange", () => {
  if (!session.signal.aborted && hasToken()) open({ movesFocus: true });
});
addEventListener("keydown", shortcut);
onSignedOut(() => {
  if (hasToken()) signedOut();
});

if (hasToken()) signedIn();
else if (await accepts("").catch(() => false)) {
  useToken(""); // the node allows access without a token
  signedIn();
} else signedOut();
