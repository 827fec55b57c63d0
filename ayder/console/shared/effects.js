// The figures in a dialog. Each is exact, or a bound that says so. A page estimates none: it asks the node for a dry run.

import { post } from "./api.js";
import { plural } from "./dom.js";

/** What a dialog says in place of its figures while the cluster is being upgraded. */
export const UNCOUNTED = "The leader runs an earlier release, so it cannot say how many.";

/** Return the effect that a POST request would have now, or null if the leader rejects the parameter `dry_run`. */
export async function fetchEffect(path, body) {
  try {
    return (await post(path, { body, query: { dry_run: 1 }, showsWarnings: true })).effect;
  } catch (error) {
    if (error.payload?.parameter !== "dry_run") throw error;
    return null;
  }
}

/** Format one of an effect's counts: "8 jobs", or "up to 8 jobs". */
export function figure(effect, name, noun) {
  const bound = effect.is_upper_bound && effect[name] > 0 ? "up to " : "";
  return bound + plural(effect[name], noun);
}
