/** A consumer that shares its group's partitions with others. */

import { partitionName } from "./consumer.js";
import { splitFilter } from "./filters.js";
import { MEMBER_RETRY_MS, Member, NO_ASSIGNMENT } from "./member.js";
import { segment } from "./names.js";
import { Output } from "./output.js";
import { checkedPage } from "./records.js";
import { isRejection } from "./rejections.js";
import { RetryingTurn } from "./retrying_turn.js";
import { Turn } from "./turn.js";
import { MAX_TIMER_MS, pause } from "./waiting.js";

/** The reasons for a member's wait that are part of normal operation, and cause no warning. */
const ROUTINE_WAITS = ["owner", "standby"];

function warnOfUnmatched(policy, { unmatched }) {
  if (unmatched) policy.warn(`no topic that this token may read matches ${unmatched.join(", ")}; waiting for one`);
}

/**
 * Reads the partitions that the leader assigns to it, in *turns*. The HTTP reference has the protocol.
 *
 * A turn has one assignment, and starts at the group's committed offsets. It ends if the leader offers another assignment, the
 * lease ends, or a node rejects the member. The consumer then waits for its handler, commits, and adopts the next assignment.
 * If the lease has ended, it first joins again as a new `Member`. With retries, a turn also ends to read a record again.
 */
export class SharedConsumer {
  #hasAppliedStart = false;
  /** The partitions that `onRebalance` has been told of. */
  #reported = [];
  #waitReason = "";

  constructor(policy, options) {
    this.policy = policy;
    this.options = options;
  }

  async run() {
    const { signal, group, retries } = this.options;
    while (!signal.aborted) {
      const member = new Member(this.policy, this.options, (waiting) => this.#warnOfWait(waiting));
      const tasks = [this.#takeTurns(member).finally(() => member.leave()), member.sendHeartbeats()];
      await Promise.allSettled(tasks);
      await Promise.all(tasks); // throws the error that stopped the member, if any

      if (!signal.aborted) this.policy.warn(`this consumer's lease has ended, so it joins group ${group} again`);
      retries?.noteAssignment([]);
      await this.#reportPartitions([]);
      await pause(MEMBER_RETRY_MS, signal);
    }
  }

  async #takeTurns(member) {
    const { signal, group } = this.options;
    for (let assignment; (assignment = await member.adoptNext()); ) {
      try {
        await this.#takeTurn(member, assignment);
      } catch (error) {
        if (!isRejection(error, assignment)) throw error;
        this.policy.warn(`this consumer will continue from the offsets of group ${group}: ${error.message}`);
        await pause(MEMBER_RETRY_MS, signal); // in case the handler causes the same error each time
      }
    }
  }

  async #takeTurn(member, assignment) {
    const { partitions, hasOtherReaders, signal } = assignment;
    if (!this.#hasAppliedStart && (partitions.length > 0 || !hasOtherReaders)) {
      await this.policy.persist(signal, () => this.#applyStart(assignment));
      if (signal.aborted) return;
    }
    const { retries } = this.options;
    retries?.noteAssignment(partitions);
    const turn = new (retries ? RetryingTurn : Turn)(this.policy, this.options, member, assignment);
    await turn.withinHandlerTimeout(() => this.#reportPartitions(partitions));
    if (partitions.length > 0) await turn.run();
    else await pause(MAX_TIMER_MS, signal);
    if (turn.hasReleased) await turn.withinHandlerTimeout(() => this.#reportPartitions([]));
  }

  /**
   * If the group has no commit, commit its start in all partitions, including those of other members.
   *
   * Otherwise the first commit of one member would put the others at offset 0, which retention may have deleted. The turns read
   * without `default_from`, because it would skip the first records of a topic that is created later.
   */
  async #applyStart({ signal }) {
    const { topics, group, filter, start } = this.options;
    const query = { topics, group, ...splitFilter(filter).query, default_from: start, assignment: NO_ASSIGNMENT };
    const page = await this.policy.sendNow("GET", "/broker/records", { query, isWrite: false, signal, result: checkedPage });
    const call = { body: { topics, default_from: start }, isWrite: false, signal };
    await this.policy.sendNow("POST", `/broker/groups/${segment(group)}/start`, call);
    this.#hasAppliedStart = true;
    warnOfUnmatched(this.policy, page); // only now is it certain that such a topic will be read from its first record
  }

  async #reportPartitions(partitions) {
    const { onRebalance } = this.options;
    const gained = partitionsWithout(partitions, this.#reported);
    const lost = partitionsWithout(this.#reported, partitions);
    this.#reported = partitions;
    if (gained.length === 0 && lost.length === 0) return;
    const output = new Output();
    try {
      await output.track(() => onRebalance(gained, lost));
    } finally {
      output.close();
    }
    await output.flush();
  }

  #warnOfWait({ reason = "", message = "" } = {}) {
    const isNew = reason !== "" && reason !== this.#waitReason;
    this.#waitReason = reason;
    if (isNew && !ROUTINE_WAITS.includes(reason)) {
      const state = reason === "limit" ? "leaves out topics" : "is waiting";
      this.policy.warn(`this consumer of group ${this.options.group} ${state}, because ${message}`);
    }
  }
}

/** Return copies of those `partitions` that are not among `others`. */
function partitionsWithout(partitions, others) {
  const excluded = new Set(others.map(partitionName));
  return partitions.filter((each) => !excluded.has(partitionName(each))).map((each) => ({ ...each }));
}
