/** The limits that several modules use. */

export const FIRST_BACKOFF_MS = 50;
/** The time that a stopping consumer or worker allows for its last request, or for handlers that it has aborted. */
export const CLEANUP_MS = 5000;
/** The time limits of that last request. It would have no time for a retry if it waited for a silent node as usual. */
export const LAST_REQUEST = { timeoutMs: CLEANUP_MS, hedgeAfterMs: CLEANUP_MS / 2 };
/** The number of receipts that a node accepts in one request. */
export const MAX_RECEIPTS = 10_000;
