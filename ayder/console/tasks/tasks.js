// Task view: for each application, its problems, a chart of the day, and its tasks, backlog, dead jobs, queues and workers.

import { applyAction, firstLine, stateBadge, STATES } from "../queues/jobs.js";
import { deadBadge, limitedBadge, pausedBadge, stateCount } from "../queues/queue_parts.js";
import { ruleText } from "../schedules/timing.js";
import { action } from "../shared/actions.js";
import { ago, count, h, keyText, lagText, plural, show } from "../shared/dom.js";
import { applicationUrl, jobUrl } from "../shared/location.js";
import { errorNotice, filterField, problemCount, Table } from "../shared/parts.js";
import { poll } from "../shared/polling.js";
import { dayChart } from "./task_chart.js";
import { atLeast, findingList, queueLink, roughDuration, taskLink } from "./task_findings.js";
import { hasNoWorker } from "./task_problems.js";
import { queuePath } from "./task_samples.js";
import { findJobForm } from "./task_search.js";
import { percentile } from "./task_statistics.js";
import { listApplications, readStatus } from "./task_status.js";
import { declaredTasks } from "./task_store.js";

const SHOWN_APPLICATIONS = 5;
const SHOWN_ROWS = 500;
const FIGURES_NOTE = "Workers store these figures about every 10 seconds, so one that is killed loses its latest attempts.";

export function tasksView({ page, path: [chosen], signal }) {
  const sections = new Map();
  const [tabs, content] = [h("div"), h("div")];
  const filter = filterField("Filter tasks", () => sections.forEach((section) => section.draw()));
  page.append(h("div.title", {}, h("h1", {}, "Tasks"), h("div.tools", {}, filter.element)), tabs, content);
  poll(5000, signal, async () => {
    const all = await listApplications(signal);
    const wanted = all.filter(({ name }) => chosen === undefined || name === chosen);
    const shown = wanted.slice(0, SHOWN_APPLICATIONS);
    for (const { name } of shown) {
      if (!sections.has(name)) sections.set(name, new ApplicationSection(name, filter, signal));
    }
    await Promise.all(shown.map((application) => sections.get(application.name).load(application)));
    const omitted = wanted.length - shown.length;
    const note = omitted > 0 && h("p.quiet", {}, `Only the first ${shown.length} are shown. Open the others by name.`);
    show(tabs, all.length > 1 && applicationTabs(all, chosen), note);
    show(content, shown.length ? shown.map(({ name }) => sections.get(name).element) : noApplication());
  });
}

function applicationTabs(applications, chosen) {
  const tab = (title, href, isCurrent) => h("a", { href, "aria-current": isCurrent ? "page" : null }, title);
  const named = applications.map(({ name }) => tab(name, applicationUrl(name), name === chosen));
  return h("div.tabs.close", {}, tab("All applications", "#/tasks", chosen === undefined), named);
}

function noApplication() {
  const text = "No application found. One appears when its tasks are deployed, if this token can see its topics. See ";
  return h("div.table-frame", {}, h("p.quiet", {}, text, h("code", {}, "ayder docs guides/tasks"), "."));
}

class ApplicationSection {
  #status = null;

  constructor(name, filter, signal) {
    Object.assign(this, { name, filter, signal });
    [this.findings, this.chart, this.deadNote] = [h("div"), h("div"), h("div")];
    this.outcome = h("div.outcome", { "aria-live": "polite" });
    this.tasks = limited(taskTable());
    this.dead = limited(deadTable((key) => this.#redrive(key), this.outcome));
    this.notRun = limited(notRunTable());
    this.notRunPart = h("div.not-run", {}, h("h3", {}, "Not run in the last day"), this.notRun.element);
    this.backlog = limited(backlogTable());
    this.backlogPart = h("div.task-backlog", {}, h("h3", {}, "Queued jobs"), this.backlog.element);
    this.queues = limited(queueTable());
    this.workers = limited(workerTable());
    this.figures = h("div.task-figures", {}, this.chart, this.tasks.element, h("p.quiet", {}, FIGURES_NOTE));
    this.workerPart = h("div.task-workers", {}, h("h3", {}, "Live workers"), this.workers.element);
    this.element = h(
      "section.application",
      {},
      h("h2", {}, name),
      this.findings,
      this.figures,
      h("div.dead-jobs", {}, h("h3", {}, "Dead jobs"), this.dead.element, this.deadNote, this.outcome),
      this.notRunPart,
      this.backlogPart,
      h("div.task-queues", {}, h("h3", {}, "Queues"), this.queues.element),
      this.workerPart,
      h("h3", {}, "Find a job"),
      findJobForm(name, signal),
    );
  }

  async load(application) {
    this.#status = await readStatus(application, this.#status, this.signal);
    this.draw();
  }

  draw() {
    if (!this.#status) return;
    const { statistics, queues, tasks, problems, backlog, deadGroups } = this.#status;
    const unreadable = queues.find((queue) => queue.unfinished.error)?.unfinished.error;
    const notices = [statisticsNotice(this.name, statistics), unreadable && errorNotice(unreadable)];
    show(this.findings, findingList(this.#status), notices);

    // Zeros would claim that nothing has run, when nothing was recorded.
    this.figures.hidden = this.workerPart.hidden = !hasRecords(statistics);
    show(this.chart, dayChart(statistics.hours));
    const matching = tasks.filter(({ name }) => this.filter.matches(name));
    const withProblems = new Set(problems.map(({ task }) => task));
    const hasProblem = (task) => withProblems.has(task) || Boolean(task.lacksWorker);
    this.tasks.update(matching.sort((one, other) => hasProblem(other) - hasProblem(one)));

    const notRun = matching.flatMap(notRunRows);
    this.notRun.update(notRun);
    this.notRunPart.hidden = !notRun.length;
    this.backlog.update(backlog.filter(({ task }) => this.filter.matches(task ?? "")));
    this.backlogPart.hidden = !backlog.length;

    const groups = deadGroups.filter(({ task, exception }) => this.filter.matches(`${task ?? ""} ${exception ?? ""}`));
    this.dead.update(groups.sort((one, other) => other.jobs.length - one.jobs.length));
    this.dead.element.hidden = !groups.length && queues.some((queue) => queue.deadJobs.isPartial);
    show(this.deadNote, queues.map(({ deadJobs: { error } }) => error && errorNotice(error)));
    this.queues.update(queues);
    this.workers.update(statistics.workers);
  }

  /** A button stays while the table is refreshed, so it looks up its group when it is clicked. */
  async #redrive(key) {
    const { queue, task, jobs } = this.#status.deadGroups.find((group) => group.key === key);
    const question = `Redrive ${plural(jobs.length, "job")}${task ? ` of ${keyText(task)}` : ""}?`;
    const consequence = `Each goes back to ${queue.topic}, and runs again with new attempts.`;
    await applyAction("redrive", "Redrive", queuePath(queue), jobs, this.outcome, { question, consequence });
  }
}

const hasRecords = ({ hours, workers }) => hours.length > 0 || workers.length > 0;

function statisticsNotice(application, statistics) {
  const scope = h("code", {}, `kv:${application}.statistics`);
  if (statistics.isForbidden) {
    const hidden = "so it cannot see attempts, durations, live workers, unknown tasks, or how periodic tasks ended.";
    return h("div.notice.forbidden", {}, "This token lacks the scope ", scope, `, ${hidden}`);
  }
  if (hasRecords(statistics)) return null;
  const text = "No worker has recorded statistics in the last day. Workers do so if their token allows ";
  return h("p.quiet", {}, text, scope, ".");
}

/** Wrap a table so that it shows at most `SHOWN_ROWS`. Any sender can invent the names of tasks. */
function limited(table) {
  const note = h("div");
  const update = (items) => {
    table.update(items.slice(0, SHOWN_ROWS));
    show(note, items.length > SHOWN_ROWS && h("p.quiet", {}, `And ${count(items.length - SHOWN_ROWS)} more.`));
  };
  return { element: h("div", {}, table.element, note), update };
}

const numberColumn = (title, of, format = count) => ({
  title,
  kind: "number",
  of: (item) => format(of(item)),
  by: (item) => of(item) ?? -1,
});

function taskTable() {
  const warningCount = (number) => (number ? h("span.badge.warn", {}, count(number)) : count(number));
  const percentileColumn = (title, name, percent) =>
    numberColumn(title, (task) => percentile(task[name], percent), roughDuration);
  return new Table(
    [
      { title: "Task", kind: "wide", of: taskCell, by: (task) => task.name },
      numberColumn("Succeeded", (task) => task.succeeded),
      numberColumn("Retried", (task) => task.retried, warningCount),
      numberColumn("Died", (task) => task.dead, problemCount),
      percentileColumn("Duration median", "duration", 50),
      percentileColumn("Duration p95", "duration", 95),
      percentileColumn("Wait median", "wait", 50),
      percentileColumn("Wait p95", "wait", 95),
      { title: "Last success", of: ({ last_success_ms: time }) => time && ago(time), by: (task) => task.last_success_ms ?? 0 },
      { title: "Last failure", kind: "content narrow", of: lastFailure, by: (task) => task.last_failure_ms ?? 0 },
    ],
    { key: (task) => task.name, empty: "No tasks found." },
  );
}

function taskCell(task) {
  const { schedule, unknownIn } = task;
  const unknown = unknownIn.length > 0 && [" ", h("span.badge.bad", {}, "unknown")];
  const noWorker = task.lacksWorker && [" ", h("span.badge.bad", {}, "no worker")];
  const workflow = task.is_workflow && [" ", h("span.badge", { title: "Its duration includes its waiting" }, "workflow")];
  const rule = schedule && [h("br"), h("small", {}, ruleText(schedule)), pausedBadge(schedule)];
  return [taskLink(task), workflow, unknown, noWorker, rule];
}

const exceptionType = (name) => h("code", { title: name }, keyText(name));

function lastFailure({ last_failure_ms: time, last_exception: exception }) {
  return time && [ago(time), exception && [h("br"), exceptionType(exception)]];
}

function deadTable(redrive, outcome) {
  const name = ({ task, queue }) => (task ? taskLink({ name: task, queue, deadJobs: true }) : h("em", {}, "unnamed"));
  const message = ({ latest: { reason }, exception }) => firstLine(exception ? reason.slice(exception.length + 1) : reason);
  return new Table(
    [
      { title: "Task", kind: "wide", of: name },
      { title: "Exception", kind: "content narrow", of: ({ exception }) => exception && exceptionType(exception) },
      { title: "Latest message", kind: "content brief", of: message },
      { title: "Queue", of: ({ queue }) => queue.name },
      { title: "Jobs", kind: "number", of: ({ queue, jobs }) => atLeast(queue.deadJobs.isPartial) + count(jobs.length) },
      { title: "Latest job", of: ({ queue, latest }) => h("a", { href: jobUrl(queue, latest) }, ago(latest.timestamp_ms)) },
      { title: "", kind: "number", of: ({ key }) => action("Redrive", () => redrive(key), { kind: "small", where: outcome }) },
    ],
    { key: (group) => group.key, empty: "No dead jobs found." },
  );
}

function notRunRows(task) {
  const rowsOf = (verb) => Object.entries(task[verb]).map(([cause, number]) => ({ task, verb, cause, number }));
  return [...rowsOf("skipped"), ...rowsOf("postponed")];
}

function notRunTable() {
  return new Table(
    [
      { title: "Task", kind: "wide", of: ({ task }) => taskLink(task) },
      { title: "Action", of: ({ verb }) => verb },
      { title: "Cause", of: ({ cause }) => keyText(cause) },
      numberColumn("Count", ({ number }) => number),
    ],
    { key: ({ task, verb, cause }) => JSON.stringify([task.name, verb, cause]) },
  );
}

function backlogTable() {
  const name = ({ task, queue }) => (task ? taskLink({ name: task, queue }) : h("em", {}, "unnamed"));
  return new Table(
    [
      { title: "Task", kind: "wide", of: name },
      { title: "Queue", of: ({ queue }) => queue.name },
      { title: "State", of: stateBadge },
      { title: "Jobs", kind: "number", of: (group) => atLeast(group.isPartial) + count(group.count) },
    ],
    { key: ({ queue, task, state }) => JSON.stringify([queue.name, task, state]), empty: "No jobs found." },
  );
}

function queueTable() {
  const workers = (queue) => (hasNoWorker(queue) ? h("span.badge.bad", {}, "none") : count(queue.recent_workers.length));
  return new Table(
    [
      { title: "Queue", kind: "wide", of: (queue) => [queueLink(queue), pausedBadge(queue), limitedBadge(queue)] },
      ...Object.entries(STATES).map(([state, title]) => ({ title, kind: "number", of: (queue) => stateCount(queue, state) })),
      { title: "Dead letters", kind: "number", of: deadBadge },
      { title: "Time lag", kind: "number", of: (queue) => lagText(queue.lag_seconds) },
      { title: "Recent workers", kind: "number", of: workers },
    ],
    { key: (queue) => queue.topic },
  );
}

function workerTable() {
  // The list is kept for each worker, so that it stays open when the table is refreshed.
  const taskList = (worker) => {
    const tasks = declaredTasks(worker);
    const list = table.rows.get(worker.name).querySelector("details") ?? h("details");
    return show(list, h("summary", {}, plural(tasks.length, "task")), tasks.map(keyText).join("\n"));
  };
  const table = new Table(
    [
      { title: "Worker", kind: "wide", of: (worker) => keyText(worker.name) },
      { title: "Queues", kind: "topic", of: (worker) => worker.queues.join(", ") },
      { title: "Slots per queue", kind: "number", of: (worker) => count(worker.slots) },
      { title: "Started", of: (worker) => ago(worker.started_ms) },
      { title: "Known tasks", kind: "text long", of: taskList },
    ],
    { key: (worker) => worker.name, empty: "No worker has reported in the last minute." },
  );
  return table;
}
