// The list at the top of an application's section: its problems, and then what may be intended.

import { runningTime } from "../queues/jobs.js";
import { unfinishedCount } from "../queues/queue_backlog.js";
import { ago, count, dottedName, duration, h, keyText, lagText, plural } from "../shared/dom.js";
import { jobUrl, queueUrl } from "../shared/location.js";
import { busyTime, RETAINING } from "./task_problems.js";
import { isLater, percentile } from "./task_statistics.js";

const SHOWN_OF_A_KIND = 5;
const MIN_RUNNING_MS = 1000;
const PSEUDO_TASKS = ["(unknown)", "(other)"];

/** Format a percentile with two significant digits, because a histogram is accurate only to 10%. */
export const roughDuration = (milliseconds) => duration(milliseconds && Number(milliseconds.toPrecision(2)));

/** Link a task to its jobs in a queue: the dead ones if it has any, and otherwise the unfinished ones. */
export function taskLink({ name, queue, deadJobs }) {
  if (!queue || PSEUDO_TASKS.includes(name)) return h("span", {}, dottedName(name));
  const query = new URLSearchParams({ task: name, ...(deadJobs && { state: "dead" }) });
  return h("a", { href: `${queueUrl(queue)}?${query}` }, dottedName(name));
}

export const queueLink = (queue) => h("a", { href: queueUrl(queue) }, queue.topic);

const finding = (level, label, ...text) => h("li", {}, h("span.badge", { class: level }, label), h("span", {}, text));
const withException = (exception) => (exception ? [" with ", h("code", {}, keyText(exception))] : []);

function findingsOfKind(level, label, texts) {
  const omitted = texts.length - SHOWN_OF_A_KIND;
  const shown = omitted > 0 ? [...texts.slice(0, SHOWN_OF_A_KIND), `And ${count(omitted)} more.`] : texts;
  return shown.map((text) => finding(level, label, text));
}

export const atLeast = (isPartial) => (isPartial ? "at least " : "");

/** The label and the text of each kind of problem, in the order of the list. Any other kind is a node's problem with a queue. */
const KINDS = {
  no_space: { label: "No space", text: ({ message }) => `Workflows wait, and results are not stored: ${message}.` },
  stalled: { label: "Stalled", text: stalledText },
  no_worker: { label: "No worker", text: noWorkerText },
  worker_stopped: { label: "No worker", text: noWorkerText },
  periodic_dead: { label: "Periodic task", text: diedText },
  periodic_overrun: { label: "Periodic task", text: overrunText },
  cannot_fire: { label: "Periodic task", text: ({ task }) => [taskLink(task), ` cannot fire: ${task.schedule.problem}.`] },
  failing: { label: "Failing", text: failingText },
  dead_jobs: { label: "Failing", text: deadJobsText },
  expiring: { label: "Not run", text: expiringText },
  postponed: { label: "Not run", text: postponedText },
  unknown_task: { label: "Unknown task", text: unknownText },
  periodic_unreadable: { label: "Incomplete", text: () => "This token cannot see whether the periodic tasks succeed." },
  unreadable: { label: "Incomplete", text: () => "Some jobs or statistics could not be read, so problems may be missing." },
};

export function findingList({ problems, queues, tasks }) {
  const mostDeadFirst = problems.toSorted((one, other) => (other.task?.deadJobs ?? 0) - (one.task?.deadJobs ?? 0));
  const known = Object.entries(KINDS).map(([kind, { label, text }]) => {
    const texts = mostDeadFirst.filter((problem) => problem.kind === kind).map((problem) => text(problem, queues));
    return findingsOfKind("bad", label, texts);
  });
  const ofQueues = findingsOfKind("warn", "Queue", problems.filter(({ kind }) => !(kind in KINDS)).map(queueText));
  const healthy = !problems.length && finding("good", "OK", "No problems found.");
  const notes = findingsOfKind("", "Note", queues.flatMap((queue) => [...noteTexts(queue)]));
  return h("ul.findings", {}, known, ofQueues, healthy, notes, slowFindings(tasks, queues));
}

function noWorkerText({ queue }) {
  const jobs = plural(unfinishedCount(queue), "job");
  const workers = queue.recent_workers.length ? ", and its workers seem to have stopped" : " and no worker";
  return [queueLink(queue), ` has ${jobs}${workers}. The longest wait is ${lagText(queue.lag_seconds)}.`];
}

function stalledText({ queue }) {
  return [queueLink(queue), ` has due jobs, but no slot has become free for ${roughDuration(busyTime(queue))}.`];
}

function diedText({ task }) {
  return [taskLink(task), " died", withException(task.lastRun.exception), " in its last run, ", ago(task.lastRun.at_ms), "."];
}

function overrunText({ task }) {
  const { queue, job, occurrences } = task.currentRun;
  const link = h("a", { href: jobUrl(queue, job) }, "its run");
  return [taskLink(task), " has not finished ", link, ` after at least ${count(occurrences)} more occurrences.`];
}

const deadCount = (task, queues) => atLeast(queues.some((queue) => queue.deadJobs.isPartial)) + plural(task.deadJobs, "dead job");

function deadJobsText({ task }, queues) {
  return task ? [taskLink(task), ` has ${deadCount(task, queues)}.`] : "Some dead jobs name no task.";
}

function failingText({ task }, queues) {
  const failures = task.retried + task.dead;
  const share = ` failed in ${count(failures)} of ${plural(failures + task.succeeded, "attempt")}`;
  const latest = task.last_exception && [", most recently", withException(task.last_exception)];
  const hasRecovered = isLater(task.last_success_ms, task.last_failure_ms);
  const recovery = hasRecovered && " succeeded in its last attempt, but";
  return [taskLink(task), recovery, share, latest, task.deadJobs ? `, and has ${deadCount(task, queues)}.` : "."];
}

function expiringText({ task }) {
  const { expired } = task.skipped;
  const ended = plural(expired + task.succeeded + task.dead, "job");
  return [taskLink(task), ` had ${count(expired)} of ${ended} expire without running.`];
}

function postponedText({ task }) {
  const causes = Object.keys(task.postponed).sort().join(", ");
  return [taskLink(task), ` has jobs that workers postpone (${keyText(causes)}).`];
}

function unknownText({ task: { name }, queue, jobs }) {
  const amount = atLeast(queue.unfinished.isPartial) + plural(jobs.length, "job");
  return [taskLink({ name, queue }), ` has ${amount} in ${queue.topic}, but no live worker of that queue declares it.`];
}

const queueText = ({ queue, kind, message }) => [queueLink(queue), ` is ${kind}: ${message}.`];

function* noteTexts(queue) {
  if (queue.paused) yield [queueLink(queue), " is paused."];
  const retaining = queue.problems?.find(({ kind }) => kind === RETAINING);
  if (retaining) yield queueText({ queue, ...retaining });
  for (const { state, jobs, isPartial, error } of [...queue.unfinished.samples, queue.deadJobs]) {
    if (!isPartial || error) continue;
    yield [queueLink(queue), ` may have more ${state} jobs than the ${count(jobs.length)} that were examined.`];
  }
}

const greatest = (items, of) => items.filter(of).sort((one, other) => of(other) - of(one))[0];

/** No duration is too long for every application, so these are always shown. A job that never ends is in no histogram. */
function slowFindings(tasks, queues) {
  const plainTasks = tasks.filter((task) => !task.is_workflow); // a workflow's duration includes its waiting
  const slowest = greatest(plainTasks, (task) => percentile(task.duration, 95));
  const isRunning = ({ state }) => state === "leased";
  const running = queues.flatMap((queue) => queue.unfinished.jobs.filter(isRunning).map((job) => ({ ...job, queue })));
  const longest = greatest(running, (job) => job.running_ms);
  const findings = [];
  if (slowest) {
    const [median, high] = [50, 95].map((percent) => roughDuration(percentile(slowest.duration, percent)));
    findings.push(finding("", "Slowest", taskLink(slowest), ` takes ${median} (median), and ${high} at the 95th percentile.`));
  }
  if (longest?.running_ms >= MIN_RUNNING_MS) {
    const link = h("a", { href: jobUrl(longest.queue, longest) }, keyText(longest.task) ?? "A job");
    findings.push(finding("", "Longest running", link, ` has been running for ${runningTime(longest)}.`));
  }
  return findings;
}
