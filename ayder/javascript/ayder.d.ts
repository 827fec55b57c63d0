/** The types of ayder.js, the ayder client for Node.js. */

/** Create a client. It connects when it is used, and needs no closing. */
export function connect(options?: ConnectOptions): Client;

export interface ConnectOptions {
  /** The nodes, as an array or separated by commas. Default: `AYDER_URL`, or else `http://127.0.0.1:1109`. */
  urls?: string | readonly string[];
  /** Default: `AYDER_TOKEN`, or else `dev`. */
  token?: string;
  /** The certificates of the authorities to trust, in PEM format. Default: those that Node.js trusts. */
  ca?: string | Uint8Array;
  /** The time limit for a call, including its retries. Default: 30,000. Idempotency keys may expire after two minutes. */
  timeoutMs?: number;
  /** The number of calls that are sent at a time. Default: as many as fit on 32 connections, or on 90 if you set `timeoutMs`. */
  maxInFlight?: number;
  /** Receives the nodes' warnings, failed jobs and the errors that consumers and workers survive. Default: `console.warn`. */
  onWarning?: (message: string) => void;
}

export interface Client {
  /**
   * Store a record once, even if it has to be sent again. Anything but a string or bytes is stored as JSON.
   * Concurrent calls have no order. To keep one, await each call, or use `publishBatch` or a `producer`.
   */
  publish(topic: string, value: unknown, options?: MessageFields & WriteOptions): Promise<Receipt>;
  /** Store records atomically. Returns one receipt for each partition, in order of first appearance. */
  publishBatch(topic: string, messages: readonly Message[], options?: WriteOptions): Promise<Receipt[]>;
  /** Return a producer, which keeps the order of its records and sends them in batches. It needs no closing. */
  producer(topic: string, options?: ProducerOptions): Producer;
  /**
   * Iterate over the records of the topics, which can be patterns such as `orders.*`. There is no group, so every reader gets every
   * record. The iteration ends when there are no more, unless it has `follow`. Only each partition is in order.
   */
  read(topics: string | readonly string[], options?: ReadOptions): Records;
  /**
   * Call `handle` with each record of the topics, which can be patterns such as `orders.*`, and commit for the group.
   * A group's running consumers divide its partitions.
   * Resolves once `signal` is aborted. If `handle` throws, the earlier records are committed and the promise is rejected,
   * unless `deadLetter`, `maxAttempts` or `backoffMs` turns on retries.
   */
  consume(
    topics: string | readonly string[],
    group: string,
    handle: (record: GroupRecord) => unknown,
    options?: ConsumeOptions,
  ): Promise<void>;
  /** Like `consume`, but call `handle` with an array of records, none of which is committed until it has returned. */
  consumeBatches(
    topics: string | readonly string[],
    group: string,
    handle: (records: GroupRecord[]) => unknown,
    options?: BatchOptions,
  ): Promise<void>;
  /**
   * Call `handle` with the jobs of a queue. A job is acknowledged if `handle` returns, and retried if it throws.
   * Resolves once `signal` is aborted and the running jobs have ended.
   */
  work(topic: string, group: string, handle: (job: Job) => unknown, options?: WorkOptions): Promise<void>;
  /** The keys of a namespace in the KV store. */
  kv(namespace: string): Namespace;
  /** Send a request to any endpoint, with the same retries. An error status is thrown as an `AyderError`. */
  request(method: string, path: string, options?: RequestOptions): Promise<Response>;
}

export interface CallOptions {
  signal?: AbortSignal;
  /** Default: the client's. */
  timeoutMs?: number;
}

export interface WriteOptions extends CallOptions {
  /** Default: a random key. Derive it from your data to avoid duplicates when your program restarts, too. */
  idempotencyKey?: string;
}

export interface MessageFields {
  key?: string | Uint8Array;
  headers?: Record<string, string> | Headers;
  partition?: number;
  /** In a topic that was created with priorities. */
  priority?: number;
  /** The time before which queues do not deliver the record. */
  delayMs?: number;
  /** Whether the record deletes its key from tables. A `null` value with a key always does. */
  tombstone?: boolean;
}

export interface Message extends MessageFields {
  value: unknown;
}

export interface ProducerOptions {
  /** Whether a commit or acknowledgement waits for the records that its handler has sent, and fails with them. Default: true. */
  holdsCommits?: boolean;
}

export interface Producer {
  /**
   * Buffer a record. Resolves with its position once it is stored, or with undefined if a node of 0.15.0 has stored its batch in
   * several partitions. Rejects with `buffer_full` if 100,000 records or 64 MiB are waiting.
   * A handler need not await this: if the record is not stored, the handler's call fails, unless that call has had the error.
   */
  send(value: unknown, fields?: MessageFields): Promise<Position>;
  /** Wait for the records that were sent so far. Throws once for a lost one that counts for the caller, unless it was awaited. */
  flush(): Promise<void>;
}

export interface Position {
  partition: number;
  offset: bigint;
}

export interface Receipt {
  partition: number;
  /** The offset of the first of `count` records. */
  offset: bigint;
  count: number;
  /** Whether an earlier request with the same idempotency key had stored the records. */
  duplicate: boolean;
}

export interface Content {
  /** The bytes, which are a `Buffer`. */
  value: Uint8Array;
  /** Throws if the bytes are not UTF-8. */
  text(): string;
  /**
   * An integer that a number cannot hold exactly becomes a bigint. A fraction of over 17 digits becomes an object whose
   * `String()` has them all, and on which arithmetic throws.
   */
  json<T = any>(): T;
}

export interface StoredRecord extends Content {
  topic: string;
  partition: number;
  offset: bigint;
  timestampMs: number;
  /** Empty if the record has no key. For a key that is not UTF-8, use `keyBytes`. */
  key: string;
  keyBytes: Uint8Array;
  headers: Record<string, string>;
  /** Whether the record has the header `ayder-tombstone`, and so deletes its key. */
  readonly isTombstone: boolean;
}

/**
 * A read with `follow` or `start: "latest"` asks for its position when it is called. Await it to be sure that it has one:
 * it then gets every record that is stored later, however late the iteration begins.
 */
export interface Records extends AsyncIterableIterator<StoredRecord>, Promise<AsyncIterableIterator<StoredRecord>> {}

export interface ReadOptions extends CallOptions {
  /**
   * Where to start in each partition. `last:10` needs `key` and a single topic, and means the key's last ten records.
   * A topic that is created later is read from its first record. Default: `earliest`.
   */
  start?: "earliest" | "latest" | `last:${number}` | `tail:${number}` | `time:${string}` | Date;
  /** Whether to wait for new records and topics, through any outage, until `signal` is aborted. Default: false. */
  follow?: boolean;
  /** Whether to leave out erased records, which are empty. Default: false. */
  skipErased?: boolean;
  /** Only the records with this key. */
  key?: string;
  keyPrefix?: string;
  /** Only the records with one of these header values, as in `type:order.*,refund.made`. */
  header?: string;
  /** Only this partition of a single topic. */
  partition?: number;
  /**
   * Whether to search only the partition to which `key` hashes, which is much faster in a large topic. That misses the key's
   * records from before partitions were added, and those whose producer chose a partition. Default: false.
   */
  ownPartition?: boolean;
  /** Only the records whose timestamp is at least this. A number is in milliseconds, and a string in the form of RFC 3339. */
  since?: Date | number | string | null;
  /** Only the records whose timestamp is before this. */
  until?: Date | number | string | null;
  /** Only the records before this offset. It needs `partition` or `ownPartition`. `last:10` counts back from it. */
  endOffset?: bigint | number | null;
  /** The maximum number of records in one response. Lower it on a slow link. Default: 2,000. */
  pageSize?: number;
}

export interface GroupRecord extends StoredRecord {
  /**
   * The `member` for this record's `commit` in a transaction. If the consumer has lost the partition, the
   * transaction is rejected. Let the handler throw that error, and `consume` continues from the group's offsets.
   */
  member: string;
  /** With retries, this is aborted after `handlerTimeoutMs`. The call has then failed, and can no longer commit. */
  signal?: AbortSignal;
}

export interface Job extends StoredRecord {
  /** The number of this delivery, starting at 1. */
  attempt: number;
  /** Identifies this delivery, for example in the `ack` operation of a transaction. */
  receipt: string;
  /**
   * Aborted if the lease is lost, or at the end of `timeoutMs` or `graceMs`.
   * The job is then not acknowledged, even if the handler returns.
   */
  signal: AbortSignal;
}

export interface ConsumeOptions {
  /** Where a group starts that has never committed. Default: `earliest`. */
  start?: "earliest" | "latest";
  /** Only the records with this key. */
  key?: string;
  keyPrefix?: string;
  /** Only the records with one of these header values, as in `type:order.*,refund.made`. */
  header?: string;
  /** Whether to pass erased records, which are empty, without calling the handler. Default: true. */
  skipErased?: boolean;
  /**
   * The time between commits, which then do not hold up the next page. After a kill, the records since the last commit are
   * read again. 0 commits after each page. Default: 1,000.
   */
  commitIntervalMs?: number;
  /** The maximum number of records in one response. Default: 2,000. */
  pageSize?: number;
  /** A group's running consumers always divide its partitions, and need the same filter. */
  share?: true;
  /**
   * The time after which a running handler loses the partitions, if another member can have them. It is not interrupted, and the
   * consumer joins again when it returns. With retries, the call is abandoned instead, and counts as an attempt. Default: 300,000.
   */
  handlerTimeoutMs?: number;
  /** Called and awaited between records when the partitions have changed, and after a clean stop. */
  onRebalance?: (gained: TopicPartition[], lost: TopicPartition[]) => unknown;
  /**
   * The topic for records that fail their last attempt. This and the next two options each turn on retries: a
   * failure pauses only its partition. Without this topic, a record is retried for ever.
   */
  deadLetter?: string;
  /** With `Infinity`, only a `PermanentError` or a record's third timeout makes a dead letter. Default: 5. */
  maxAttempts?: number;
  /** The delay after each attempt. The last one repeats. Default: 1, 10 and 60 seconds. */
  backoffMs?: readonly number[];
  signal?: AbortSignal;
}

export interface TopicPartition {
  topic: string;
  partition: number;
}

export interface BatchOptions extends ConsumeOptions {
  /** The maximum number of records in a batch. They can be from several partitions, each in order. Default: 500. */
  size?: number;
  /** How long a record waits for its batch to fill. After a stop, an incomplete batch is left unhandled. Default: 500. */
  maxWaitMs?: number;
}

export interface WorkOptions {
  /** Where a queue starts whose group has never committed. A restart with `latest` skips nothing. Default: `earliest`. */
  start?: "earliest" | "latest";
  /** The maximum number of running jobs. Default: 1. */
  concurrency?: number;
  /**
   * Whether a slot whose jobs are short takes as many as it can finish in 20 ms, and acknowledges them together. After a kill,
   * they are all delivered again. Default: true.
   */
  prefetch?: boolean;
  /** The time after which the jobs of a dead worker are redelivered. Default: 30,000. */
  leaseMs?: number;
  /** The time after which a job's signal is aborted and its attempt fails. Default: no limit. */
  timeoutMs?: number;
  /** The time that running jobs get after `signal` is aborted. Default: no limit. */
  graceMs?: number;
  signal?: AbortSignal;
  /** This and the following options are settings of the queue. They apply to all its workers, and stay if omitted. */
  order?: "none" | "key" | "partition";
  /** The topic for jobs that fail their last attempt. */
  deadLetter?: string;
  maxAttempts?: number;
  /** The delay after each attempt. The last one repeats. */
  backoffMs?: readonly number[];
}

export interface Namespace {
  /** Returns null if the key does not exist. */
  get(key: string | Uint8Array, options?: CallOptions): Promise<Entry | null>;
  /** Returns the key's new version. */
  put(key: string | Uint8Array, value: unknown, options?: KeyOptions & { ttlMs?: number }): Promise<bigint>;
  /** Returns whether the key existed. */
  delete(key: string | Uint8Array, options?: KeyOptions): Promise<boolean>;
}

export interface KeyOptions extends WriteOptions {
  /** The version that the key must have, or 0 if it must be absent. Otherwise the error is `cas_mismatch`. */
  cas?: bigint | number;
}

export interface Entry extends Content {
  /** The key's version. */
  cas: bigint;
}

export interface RequestOptions extends CallOptions {
  query?: Record<string, string | number | bigint | boolean | undefined>;
  headers?: Record<string, string> | Headers;
  /** Encoded like a record's value. */
  body?: unknown;
  idempotencyKey?: string;
  /**
   * Whether to retry after an attempt that may have taken effect. Default: only reads, and writes with an idempotency key.
   */
  repeatable?: boolean;
  /** Extra time for a long poll or other slow request. Default: `query.wait_ms`. */
  waitMs?: number;
}

export interface Response extends Content {
  status: number;
  /** By their names in lower case. */
  headers: Record<string, string | undefined>;
}

/** A failed request. */
export class AyderError extends Error {
  private constructor();
  /** Whether the operation certainly did not happen, or may have. */
  outcome: "not_applied" | "unknown";
  /** The node's error code, or `aborted`, `unreachable`, `no_response`, `bad_response` or `buffer_full`. */
  code: string;
  /** The HTTP status, or 0 if there was no response. */
  status: number;
  /** The other fields of the node's response. */
  details: Record<string, any>;
  /** Whether the same call may succeed later. */
  temporary: boolean;
  /** The key with which the write can be repeated safely. */
  idempotencyKey: string | undefined;
}

/** Throw this from a handler to make its job or record a dead letter without further attempts. */
export class PermanentError extends Error {}
