/** Checks the options of calls. */

export function rejectUnknown(options) {
  for (const name in options) throw new TypeError(`there is no option ${name}`);
}

export function hasAny(options) {
  return Object.values(options).some((value) => value !== undefined);
}

export function requireInteger(name, value, least, most) {
  const isValid = Number.isInteger(value) && value >= least && value <= most;
  if (!isValid) throw new RangeError(`${name} must be an integer from ${least} to ${most}`);
}

export function requireBoolean(name, value) {
  if (typeof value !== "boolean") throw new TypeError(`${name} must be true or false`);
}

export function requireGroupAndHandler(group, handle) {
  if (!group || typeof group !== "string" || typeof handle !== "function") throw new TypeError("give a group and a function");
}
