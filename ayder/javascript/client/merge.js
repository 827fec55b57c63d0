/** Merges the records of a consumer's partitions by timestamp. */

/** Beyond this, the order is approximate. That happens with hundreds of partitions, or if the node cannot leave them all out. */
const MAX_MERGE_BYTES = 64 << 20;
const ENTRY_OVERHEAD_BYTES = 600;

/**
 * The node divides a page among the partitions, whatever their timestamps. This holds the entries that another partition's next
 * record may precede, and the next read leaves their partitions out.
 *
 * A partition is *open* while the node may have more of its records. An entry's `mergeTimeMs` is the highest timestamp among the
 * held ones of its partition up to it, so sorting by that keeps each partition in offset order.
 */
export class TimestampMerge {
  #entries = [];
  #bytes = 0;
  /** For each partition that has entries here, the `mergeTimeMs` of the last. */
  #lastTimes = new Map();
  #open = new Set();
  #partitions;

  /** @param {string[]} partitions Their names. */
  constructor(partitions) {
    this.#partitions = partitions;
  }

  get isEmpty() {
    return this.#entries.length === 0;
  }

  get heldPartitions() {
    return [...this.#lastTimes.keys()];
  }

  /** Add the entries of a page, and return those that can be handled, in order. */
  add(entries, isTruncated) {
    if (!isTruncated) this.#open = new Set(this.heldPartitions.filter((name) => this.#open.has(name)));
    else if (this.#open.size === 0) this.#open = new Set(this.#partitions);

    for (const entry of entries) {
      const { partitionName: name, record } = entry;
      entry.mergeTimeMs = Math.max(record.timestampMs, this.#lastTimes.get(name) ?? -Infinity);
      this.#lastTimes.set(name, entry.mergeTimeMs);
      if (isTruncated) this.#open.add(name);
      this.#bytes += sizeOf(entry);
      this.#entries.push(entry);
    }
    return this.#takeUntil(this.#horizonMs());
  }

  drop(name) {
    this.#open.delete(name);
    this.#lastTimes.delete(name);
    this.#remove((entry) => entry.partitionName === name);
  }

  /** Return the time up to which no unread record can come first. */
  #horizonMs() {
    let horizonMs = Infinity;
    if (this.#bytes >= MAX_MERGE_BYTES) return horizonMs;
    for (const name of this.#open) horizonMs = Math.min(horizonMs, this.#lastTimes.get(name) ?? -Infinity);
    return horizonMs;
  }

  #takeUntil(horizonMs) {
    for (const [name, timeMs] of this.#lastTimes) if (timeMs <= horizonMs) this.#lastTimes.delete(name);
    return this.#remove((entry) => entry.mergeTimeMs <= horizonMs).sort((one, other) => one.mergeTimeMs - other.mergeTimeMs);
  }

  #remove(isRemoved) {
    const removed = [];
    const kept = [];
    for (const entry of this.#entries) (isRemoved(entry) ? removed : kept).push(entry);
    this.#entries = kept;
    for (const entry of removed) this.#bytes -= sizeOf(entry);
    return removed;
  }
}

function sizeOf({ record }) {
  return record.value.length + ENTRY_OVERHEAD_BYTES;
}
