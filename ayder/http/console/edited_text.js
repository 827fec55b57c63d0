// Applies an edit made in a text area to the original text without changing any other character.
//
// A text area converts every line ending to LF, so its value can differ from the original even if nothing was edited.

const normalise = (text) => text.replace(/\r\n?/g, "\n");

/** Convert an index in the normalised text to the corresponding index in the original. */
function originalIndex(original, characters) {
  let at = 0;
  for (let passed = 0; passed < characters; passed += 1) at += original.startsWith("\r\n", at) ? 2 : 1;
  return at;
}

/** Return `original` with only the edited span replaced. Inserted lines use the original's first line ending. */
export function edited(original, typed) {
  const before = normalise(original);
  const shorter = Math.min(before.length, typed.length);
  let head = 0;
  while (head < shorter && before[head] === typed[head]) head += 1;
  let tail = 0;
  while (tail < shorter - head && before.at(-1 - tail) === typed.at(-1 - tail)) tail += 1;
  const lineEnd = /\r\n?|\n/.exec(original)?.[0] ?? "\n";
  const added = typed.slice(head, typed.length - tail).replaceAll("\n", lineEnd);
  const rest = original.slice(originalIndex(original, before.length - tail));
  return original.slice(0, originalIndex(original, head)) + added + rest;
}
