// The list at the top of an application's section: its problems, and then its slowest task and longest-running job.

import { ago, count, dottedName, duration, h, keyText, lagText, plural } from "./dom.js";
import { runningTime } from "./jobs.js";
import { jobUrl, queueUrl } from "./location.js";
import { unfinishedCount } from "./queue_backlog.js";
import { isLater, percentile } from "./task_statistics.js";
import { hasNoWorker, isFailing, lastRunDied, workersHaveStopped } from "./task_status.js";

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

export function findingList({ statistics, queues, tasks }) {
  const failing = tasks.filter((task) => isFailing(task) && !lastRunDied(task));
  failing.sort((one, other) => other.deadJobs - one.deadJobs);
  const stopped = queues.filter((queue) => workersHaveStopped(queue, statistics.workers));
  const problems = [
    ...findingsOfKind("bad", "No worker", [...queues.filter(hasNoWorker), ...stopped].map(noWorkerText)),
    ...findingsOfKind("bad", "Periodic task", tasks.flatMap(periodicTexts)),
    ...findingsOfKind("bad", "Failing", failing.map(failingText)),
    ...findingsOfKind("bad", "Unknown task", tasks.flatMap(unknownTexts)),
    ...findingsOfKind("warn", "Queue", queues.flatMap(queueTexts)),
  ];
  const hasReadAll = !statistics.isForbidden && queues.every((queue) => !queue.unfinished.error && !queue.deadJobs.error);
  const isHealthy = hasReadAll && !problems.length;
  return h("ul.findings", {}, problems, isHealthy && finding("good", "OK", "No problems found."), slowFindings(tasks, queues));
}

function noWorkerText(queue) {
  const jobs = plural(unfinishedCount(queue), "job");
  const workers = queue.recent_workers.length ? ", and its workers seem to have stopped" : " and no worker";
  return [queueLink(queue), ` has ${jobs}${workers}. The longest wait is ${lagText(queue.lag_seconds)}.`];
}

function periodicTexts(task) {
  const { lastRun, schedule } = task;
  const texts = [
    lastRunDied(task) && [" died", withException(lastRun.exception), " in its last run, ", ago(lastRun.at_ms), "."],
    schedule?.problem && ` cannot fire: ${schedule.problem}.`,
  ];
  return texts.filter(Boolean).map((text) => [taskLink(task), text]);
}

function failingText(task) {
  const failures = task.retried + task.dead;
  const deadJobs = `${task.queue?.deadJobs.isPartial ? "at least " : ""}${plural(task.deadJobs, "dead job")}`;
  if (!failures) return [taskLink(task), ` has ${deadJobs}.`];
  const share = ` failed in ${count(failures)} of ${plural(failures + task.succeeded, "run")}`;
  const latest = task.last_exception && [", most recently", withException(task.last_exception)];
  const hasRecovered = isLater(task.last_success_ms, task.last_failure_ms);
  const recovery = hasRecovered && " succeeded in its last run, but";
  return [taskLink(task), recovery, share, latest, task.deadJobs ? `, and has ${deadJobs}.` : "."];
}

const unknownTexts = ({ name, unknownIn }) =>
  unknownIn.map(({ queue, jobs }) => {
    const amount = `${queue.unfinished.isPartial ? "at least " : ""}${plural(jobs.length, "job")}`;
    return [taskLink({ name, queue }), ` has ${amount} in ${queue.topic}, but no live worker of that queue declares it.`];
  });

function queueTexts(queue) {
  const problems = (queue.problems ?? []).filter(({ kind }) => kind !== "retaining" && kind !== "paused");
  const unnamed = queue.deadJobs.jobs.filter(({ task }) => task === null).length;
  const texts = [
    queue.paused && " is paused.",
    unnamed && ` has ${plural(unnamed, "dead job")} without a task's name.`,
    ...problems.map(({ kind, message }) => ` is ${kind}: ${message}.`),
  ];
  return texts.filter(Boolean).map((text) => [queueLink(queue), text]);
}

const greatest = (items, of) => items.filter(of).sort((one, other) => of(other) - of(one))[0];

/** No duration is too long for every application, so these are always shown. A job that never ends is in no histogram. */
function slowFindings(tasks, queues) {
  const plainTasks = tasks.filter((task) => !task.is_workflow); // a workflow's duration includes its waiting
  const slowest = greatest(plainTasks, (task) => percentile(task.duration, 95));
  const running = queues.flatMap((queue) => queue.leased.jobs.map((job) => ({ ...job, queue })));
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
