// Follows the edits in a text area, so that the line endings that the user has not touched stay as they are.
//
// A text area converts every line ending to LF, so its value can differ from the original even if nothing was edited.

const LINE_ENDING = /\r\n?|\n/g;

export const withLineFeeds = (text) => text.replace(LINE_ENDING, "\n");

const countLineFeeds = (text) => text.split("\n").length - 1;

/** Return a short stand-in for a text: its length and its FNV-1a hash. */
function fingerprint(text) {
  let hash = 0x811c9dc5;
  for (let at = 0; at < text.length; at += 1) hash = Math.imul(hash ^ text.charCodeAt(at), 0x01000193);
  return `${text.length} ${hash}`;
}

export class EditedText {
  /** The line endings that each earlier text had, by its fingerprint. */
  #history = new Map();

  constructor(original) {
    this.text = withLineFeeds(original);
    this.endings = original.match(LINE_ENDING) ?? [];
    this.newEnding = this.endings[0] ?? "\n";
  }

  /** Apply one edit, which has led to the text `typed`. It ends at `caret`, which tells it from the same edit of a neighbour. */
  update(typed, caret = 0) {
    const before = this.text;
    this.#history.set(fingerprint(before), this.endings);
    const shorter = Math.min(before.length, typed.length);
    let tail = 0;
    while (tail < Math.min(shorter, typed.length - caret) && before.at(-1 - tail) === typed.at(-1 - tail)) tail += 1;
    let head = 0;
    while (head < shorter - tail && before[head] === typed[head]) head += 1;

    const first = countLineFeeds(before.slice(0, head));
    const removed = countLineFeeds(before.slice(head, before.length - tail));
    const added = countLineFeeds(typed.slice(head, typed.length - tail));
    // Lines that are replaced by as many others keep their endings.
    if (added !== removed) {
      const inserted = Array(added).fill(this.newEnding);
      this.endings = [...this.endings.slice(0, first), ...inserted, ...this.endings.slice(first + removed)];
    }
    this.text = typed;
  }

  /** Undo or redo edits, which has led back to the text `typed`. */
  revisit(typed) {
    const endings = this.#history.get(fingerprint(typed));
    this.update(typed);
    this.endings = endings ?? this.endings;
  }

  toString() {
    const lines = this.text.split("\n");
    // A CR that is directly followed by an LF would become one line ending.
    const wouldMerge = (at) => this.endings[at] === "\r" && lines[at + 1] === "" && this.endings[at + 1] === "\n";
    return lines.map((line, at) => line + (wouldMerge(at) ? "\r\n" : (this.endings[at] ?? ""))).join("");
  }
}
