// Job lists of the queue view, and the actions on jobs. The user selects jobs in a list and applies an action to them.

import { action, askToConfirm } from "../shared/actions.js";
import { get, isTransient, write } from "../shared/api.js";
import { bytes, count, dateTime, duration, h, keyText, plural, show } from "../shared/dom.js";
import { fragment, jobUrl, setParameters, withParameters } from "../shared/location.js";
import { resultNotice } from "../shared/notifications.js";
import { fillPage, showPage } from "../shared/paging.js";
import { errorNotice, onSubmitted, Table, viewButton } from "../shared/parts.js";
import { refreshNow } from "../shared/polling.js";
import { describeRefusals } from "../tasks/task_refusals.js";

const PAGE = 25;
const FILTERED_PAGE = 200;
const MAX_JOBS_PER_REQUEST = 1000;
const MAX_REQUESTS = 10;

/** The name of each state of an unfinished job, for counters, columns and tabs. */
export const STATES = { waiting: "Waiting", delayed: "Delayed", leased: "Leased", retrying: "Retrying" };
const LEVELS = { succeeded: "good", leased: "good", retrying: "warn", dead: "bad" };
// eslint-disable-next-line no-control-regex -- it looks for control characters
const BINARY = /[\0-\x08\x0e-\x1f]|\ufffd./;
const LEADING_TASK = /^\s*{\s*"task"\s*:\s*"(?:[^"\\]|\\.)*"/;
const STILL_WAITING = "A workflow that sleeps or waits for an event goes on waiting.";
const REFUSALS = {
  leased: "a worker is processing it",
  not_leased: "it is no longer leased",
  not_dead: "it is no longer a dead letter",
  finished: "it has finished",
  too_many: "too many unread records of its partition are cancelled or set to run now",
};

/**
 * The actions on jobs, by the last segment of their endpoint's path.
 *
 * `states` are those in which the action applies, and `counted` is the response's field that counts the changed jobs. An action
 * with a `consequence` asks for confirmation.
 */
const ACTIONS = {
  "run-now": { label: "Run now", states: ["delayed", "retrying"], counted: "due", done: "now due" },
  cancel: {
    label: "Cancel jobs",
    states: ["waiting", "delayed", "retrying"],
    counted: "cancelled",
    done: "cancelled",
    question: (jobs) => `Cancel ${jobs}?`,
    consequence: "This queue will never deliver a cancelled job. Other groups can still read its record.",
  },
  "dead-letter": {
    label: "Dead-letter",
    states: ["leased"],
    counted: "dead",
    done: "dead-lettered",
    question: (jobs) => `Dead-letter ${jobs}?`,
    consequence: "The lease ends without a retry. A worker that is processing the job is not interrupted.",
  },
  redrive: { label: "Redrive selected", states: ["dead"], counted: "redriven", done: "sent back to the queue" },
  discard: {
    label: "Discard selected",
    states: ["dead"],
    counted: "discarded",
    done: "discarded",
    question: (jobs) => `Discard ${jobs}?`,
    consequence: "A discarded dead letter cannot be redriven. Its record stays in the dead-letter topic.",
  },
};

export const positionText = ({ partition, offset }) => `${partition} : ${offset}`;
const jobKey = (job) => `${positionText(job)} ${job.dead_letter ? positionText(job.dead_letter) : ""}`;
export const firstLine = (text) => (text ? h("span", { title: text }, text.trim().split("\n")[0]) : "–");

export const stateBadge = ({ state }) => h("span.badge", { class: LEVELS[state] }, state);
export const runningTime = ({ running_ms: time }) => duration(time >= 1000 ? Math.round(time / 1000) * 1000 : time);

/** Return a leased job's worker, which is unknown if it gave no name or received the job from an earlier leader. */
export const workerName = ({ worker }) => worker ?? "unknown";

const HOLDER_COLUMNS = [
  { title: "Worker", kind: "topic", of: (job) => (job.state === "leased" ? workerName(job) : null) },
  { title: "Running for", kind: "number", of: runningTime, by: (job) => job.running_ms ?? -1 },
];

/** Return a job's task in a form that is safe to show, or null. */
export const taskName = (job) => keyText(taskField(job)) ?? null;

/** Return the `task` field of a JSON record, or null. The preview of a long record has it only if it is the first field. */
export function taskField({ preview = "" }) {
  const firstField = preview.match(LEADING_TASK)?.[0];
  try {
    const { task } = JSON.parse(firstField ? `${firstField}}` : preview);
    return typeof task === "string" && task ? task : null;
  } catch {
    return null;
  }
}

function valueCell(job) {
  const { key, preview, value_bytes: size } = job;
  const task = taskName(job);
  // The badge has the name, so the little space that is left goes to the arguments.
  const text = task ? preview.replace(LEADING_TASK, "{").replace(/^{\s*,\s*/, "{") : preview;
  const value = BINARY.test(preview) ? h("em", {}, bytes(size)) : h("span.preview", { title: preview }, text);
  return [task && [h("span.badge.task", {}, task), " "], key && [h("strong", {}, keyText(key)), " "], value].filter(Boolean);
}

export const appliesTo = (verb, job) => ACTIONS[verb].states.includes(job.state);

/** Create the button of an action. `run` is called when it is clicked, and its error is shown in `outcome`. */
export const actionButton = (verb, label, run, outcome) =>
  action(label, run, { kind: ACTIONS[verb].consequence ? "danger" : "", where: outcome });

/** Resolve to whether to redrive dead jobs. Without a `prompt`, ask only if the workers would refuse workflows among them. */
export async function confirmRedrive(path, jobs, prompt = null) {
  const details = await describeRefusals(path, jobs.map((job) => ({ task: taskField(job), ...job })));
  if (!details.length && !prompt) return true;
  const question = prompt?.question ?? `Redrive ${plural(jobs.length, "job")}?`;
  return askToConfirm(question, prompt?.consequence ?? "A workflow that is refused is dead again.", "Redrive", { details });
}

/**
 * Apply an action to jobs of the queue at `path`, and show the result in `outcome`. Return false if the user declines.
 *
 * A redrive can have a `prompt`, with the `question` and the `consequence` to confirm.
 */
export async function applyAction(verb, label, path, chosen, outcome, prompt = null) {
  const { counted, done, question, consequence } = ACTIONS[verb];
  const jobs = chosen.map(({ partition, offset }) => ({ partition, offset }));
  const confirm = () => askToConfirm(question(plural(jobs.length, "job")), consequence, label, { decline: "Keep" });
  if (consequence && !(await confirm())) return false;
  if (verb === "redrive" && !(await confirmRedrive(path, chosen, prompt))) return false;
  let changed = 0;
  let failure = null;
  const problems = [];
  try {
    for await (const response of sendInBatches([...path, verb], jobs)) {
      changed += response[counted];
      for (const job of response.refused ?? []) {
        problems.push(`${positionText(job)} was not changed: ${REFUSALS[job.reason] ?? job.reason}.`);
      }
      if (response.skipped) problems.unshift(`${plural(response.skipped, "job")} skipped.`);
      if (response.failed) problems.unshift(`${plural(response.failed, "job")} could not be moved.`);
    }
  } catch (error) {
    if (!changed) throw error;
    failure = errorNotice(error, "The request for the remaining jobs failed");
  }
  const omitted = problems.length > PAGE ? [`And ${count(problems.length - PAGE)} more.`] : [];
  const note = verb === "run-now" && chosen.some(taskField) ? ` ${STILL_WAITING}` : "";
  const summary = `${plural(changed, "job")} ${done}.${note}`;
  const lines = [summary, ...problems.slice(0, PAGE), ...omitted].map((line) => h("p", {}, line));
  show(outcome, resultNotice(lines, { isPartial: problems.length > 0 || failure !== null }), failure);
  return true;
}

async function* sendInBatches(path, allJobs) {
  for (let start = 0; start < allJobs.length; start += MAX_JOBS_PER_REQUEST) {
    const jobs = allJobs.slice(start, start + MAX_JOBS_PER_REQUEST);
    let response = {};
    do {
      response = await write("POST", path, { body: { jobs, cursor: response.next_cursor } });
      yield response;
    } while (response.next_cursor);
  }
}

/** One page of a queue's jobs, with a check box for each and buttons that act on the selection. */
class JobList {
  #choices = new Map();

  /** `queue` is `{topic, group, path, signal}`: the queue's names and API path, and the view's signal. */
  constructor(queue, { state, columns, verbs, empty }) {
    Object.assign(this, { queue, state, task: fragment().query.get("task") });
    [this.problem, this.pages, this.outcome] = [h("div"), h("span.buttons"), h("div.outcome", { "aria-live": "polite" })];
    this.table = new Table(
      [
        { title: "Job", kind: "wide", of: (job) => this.#choice(job, jobUrl(queue, job)) },
        { title: "Key and value", kind: columns.includes(HOLDER_COLUMNS[0]) ? "content narrow" : "content brief", of: valueCell },
        ...columns,
        { title: "Failure reason", kind: "text long", of: (job) => firstLine(job.reason) },
      ],
      { key: jobKey, empty },
    );
    this.all = h("input", { type: "checkbox", onchange: () => this.#selectAll(this.all.checked) });
    this.buttons = new Map(verbs.map((verb) => [verb, this.#button(verb)]));
    this.tools = h("div.buttons", {}, h("label.switch", {}, this.all, "Select all"), [...this.buttons.values()], this.pages);
    this.element = h("div", {}, this.problem, this.table.element, this.tools, this.outcome);
    this.#selectionChanged();
  }

  /** Fetch and show the current page. A rejected request is shown in place of the list, so the rest of the view still works. */
  async load() {
    const start = fragment().query.get("cursor");
    let page = { items: [], start, next: null };
    let problem = null;
    try {
      page = await fillPage((cursor, found) => this.#read(cursor, found), start, PAGE, MAX_REQUESTS);
    } catch (error) {
      if (!error.status || isTransient(error)) throw error;
      problem = errorNotice(error);
    }
    if (page.start !== start && !this.queue.signal.aborted) setParameters({ cursor: page.start });
    const keys = new Set(page.items.map(jobKey));
    for (const key of this.#choices.keys()) if (!keys.has(key)) this.#choices.delete(key);
    show(this.problem, problem);
    const noneOfTask = this.task && `None found for the task ${keyText(this.task)}. Jobs that have succeeded are not listed.`;
    showPage(this.table, page, noneOfTask || this.table.none);
    this.table.element.hidden = problem !== null;
    this.tools.hidden = !page.items.length && !page.start && !page.next;
    // The old buttons stay while their labels are the same, so they must look up the cursor when they are clicked.
    this.nextCursor = page.next;
    const first = page.start && viewButton("First page", () => this.#turnTo(null));
    show(this.pages, first, page.next && viewButton("Next page", () => this.#turnTo(this.nextCursor)));
    this.#selectionChanged();
  }

  /** The node examines a limited number of records per request, and cannot filter by task, so a page may take several. */
  async #read(cursor, found) {
    const { path, signal } = this.queue;
    const limit = this.task ? FILTERED_PAGE : PAGE - found;
    const page = await get([...path, "jobs"], { query: { state: this.state, limit, cursor }, signal });
    return { items: page.jobs.filter((job) => !this.task || taskField(job) === this.task), next: page.next_cursor };
  }

  /** Return a job's check box and link. They are created once, so that the selection survives a refresh. */
  #choice(job, href) {
    if (!this.#choices.has(jobKey(job))) {
      const label = `Select job ${positionText(job)}`;
      const box = h("input", { type: "checkbox", "aria-label": label, onchange: () => this.#selectionChanged() });
      this.#choices.set(jobKey(job), h("label.choice", {}, box, h("a", { href }, positionText(job))));
    }
    return this.#choices.get(jobKey(job));
  }

  #turnTo(cursor) {
    setParameters({ cursor });
    refreshNow();
  }

  #selectAll(isSelected) {
    for (const cell of this.#choices.values()) cell.control.checked = isSelected;
    this.#selectionChanged();
  }

  /** Return the selected jobs to which an action applies. */
  selected(verb) {
    const isSelected = (job) => this.#choices.get(jobKey(job)).control.checked;
    return this.table.items.filter((job) => isSelected(job) && appliesTo(verb, job));
  }

  #selectionChanged() {
    for (const [verb, holder] of this.buttons) holder.disabled = !this.selected(verb).length;
    this.all.checked = this.#choices.size > 0 && [...this.#choices.values()].every((cell) => cell.control.checked);
  }

  /** Create an action's button. It is in a field set, which stays disabled without a selection while `action` enables it. */
  #button(verb) {
    return h("fieldset.bare", {}, actionButton(verb, ACTIONS[verb].label, () => this.apply(verb), this.outcome));
  }

  /** Apply an action to the selected jobs. */
  async apply(verb) {
    if (await applyAction(verb, ACTIONS[verb].label, this.queue.path, this.selected(verb), this.outcome)) this.#selectAll(false);
  }
}

/** Create the field that restricts the lists to the jobs of one task. */
export function taskFilter() {
  const value = fragment().query.get("task");
  const input = h("input", { type: "search", placeholder: "Full name of a task", spellcheck: "false", value });
  onSubmitted(input, () => {
    location.hash = withParameters({ task: input.value.trim(), cursor: null });
  });
  return h("label.filter", {}, h("span.visually-hidden", {}, "Filter by task"), input);
}

/** Create the tabs that select a state. */
export function stateTabs(state) {
  const tab = ([name, title]) =>
    h("a", { href: withParameters({ state: name, cursor: null }), "aria-current": name === state ? "page" : null }, title);
  return h("div.tabs.close", {}, Object.entries({ "": "Unfinished", ...STATES, dead: "Dead letters" }).map(tab));
}

/** Create the list of the jobs in one of `STATES`, or in all of them if `state` is empty. */
export const unfinishedJobs = (queue, state, deadLetterTopic) =>
  new JobList(queue, {
    state,
    columns: [
      { title: "State", of: stateBadge },
      { title: "Attempt", kind: "number", of: (job) => count(job.attempt), by: (job) => job.attempt },
      ...(state === "" || state === "leased" ? HOLDER_COLUMNS : []),
      { title: "Time left", kind: "number", of: (job) => duration(job.ends_in_ms || null), by: (job) => job.ends_in_ms ?? 0 },
    ],
    verbs: ["run-now", "cancel", ...(deadLetterTopic ? ["dead-letter"] : [])],
    empty: `No ${state || "unfinished"} jobs.`,
  });

/** Create the list of the dead letters that can still be redriven. */
export const deadJobs = (queue) =>
  new JobList(queue, {
    state: "dead",
    columns: [
      { title: "Attempts", kind: "number", of: (job) => count(job.attempt) },
      { title: "Time", of: (job) => dateTime(job.timestamp_ms) },
    ],
    verbs: ["redrive", "discard"],
    empty: "No dead letters.",
  });
