/** A read's filter. The node applies it, except that a key which is too long for a URL is sent as a prefix, and compared here. */

const MAX_ESCAPED_KEY_LENGTH = 4096;
/** A prefix may have 1,024 bytes. */
const PREFIX_CHARACTERS = 256;

/** Return the query parameters of a filter, and a function that tells whether a record from the node really matches. */
export function splitFilter(filter) {
  const { key, key_prefix, own_partition } = filter;
  const isTooLong = typeof key === "string" && encodeURIComponent(key).length > MAX_ESCAPED_KEY_LENGTH;
  if (!isTooLong || key_prefix !== undefined || own_partition) return { query: filter, matches: () => true };
  const query = { ...filter, key: undefined, key_prefix: [...key].slice(0, PREFIX_CHARACTERS).join("") };
  return { query, matches: (record) => record.key === key };
}
