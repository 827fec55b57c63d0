/** The limits that several modules use. */

export const FIRST_BACKOFF_MS = 50;
/** The time that a stopping consumer or worker allows for its last request, or for handlers that it has aborted. */
export const CLEANUP_MS = 5000;
/** The time limits of that last request. It would have no time for a retry if it waited for a silent node as usual. */
export const LAST_REQUEST = { timeoutMs: CLEANUP_MS, hedgeAfterMs: CLEANUP_MS / 2 };
/** The number of receipts that a node accepts in one request. */
export const MAX_RECEIPTS = 10_000;
/** Shorter than the idle timeouts of nodes and proxies, so that no write is sent on a connection that is being closed. */
export const IDLE_CONNECTION_MS = 4000;
/** A page in NDJSON has its cursor and gaps in headers, which for many topics exceed the default of Node.js. */
export const MAX_HEAD_BYTES = 128 * 1024;
