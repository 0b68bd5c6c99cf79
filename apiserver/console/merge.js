// Three-way merge of YAML texts by lines. Changes that overlap become a conflict with markers, as in git.

import { compare } from "./diff.js";

/** Lines `start` to `end` (exclusive) of the base, and what one side has in their place. @typedef {{ start: number, end: number, lines: string[], isMine: boolean }} Hunk */

const MARKERS = { mine: "<<<<<<< your changes", middle: "=======", theirs: ">>>>>>> the cluster" };

/** @param {string} text */
export const hasConflictMarkers = (text) => /^(<{7}|>{7})( |$)|^={7}$/m.test(text);

/**
 * @param {string[]} base
 * @param {string[]} changed
 * @param {boolean} isMine
 */
function hunksOf(base, changed, isMine) {
  /** @type {Hunk[]} */
  const hunks = [];
  let position = 0;
  for (const { sign, text } of compare(base, changed)) {
    if (sign === " ") {
      position += 1;
      continue;
    }
    if (hunks.at(-1)?.end !== position) hunks.push({ start: position, end: position, lines: [], isMine });
    const hunk = hunks[hunks.length - 1];
    if (sign === "+") hunk.lines.push(text);
    else hunk.end = position += 1;
  }
  return hunks;
}

/** @param {string} line */
const indentOf = (line) => (line.trim() ? line.search(/\S/) : Infinity);

/**
 * Whether a later hunk cannot be applied independently of an earlier one.
 * @param {string[]} base
 * @param {Hunk} earlier
 * @param {Hunk} later
 */
function interferes(base, earlier, later) {
  if (later.start !== earlier.end) return later.start < earlier.end;
  // Both insert at one place, in an order that neither has chosen.
  if (earlier.start === later.end) return true;
  // Adjacent hunks are independent unless the later one is nested in a line that the earlier one adds or removes.
  const outermost = [...base.slice(earlier.start, earlier.end), ...earlier.lines].reduce((least, line) => Math.min(least, indentOf(line)), Infinity);
  return later.lines.length > 0 && indentOf(later.lines[0]) > outermost;
}

/**
 * @param {string} baseText
 * @param {string} mine
 * @param {string} theirs
 * @returns {string}
 */
export function merge(baseText, mine, theirs) {
  const base = baseText.split("\n");
  const hunks = [...hunksOf(base, mine.split("\n"), true), ...hunksOf(base, theirs.split("\n"), false)];
  hunks.sort((a, b) => a.start - b.start || a.end - b.end);
  /** @type {Hunk[][]} */
  const groups = [];
  for (const hunk of hunks) {
    const group = groups.at(-1);
    if (group?.some((earlier) => interferes(base, earlier, hunk))) group.push(hunk);
    else groups.push([hunk]);
  }
  /** @type {string[][]} */
  const parts = [];
  let position = 0;
  for (const group of groups) {
    const start = group[0].start;
    const end = Math.max(...group.map((hunk) => hunk.end));
    const [left, right] = [true, false].map((isMine) => applied(base, start, end, group.filter((hunk) => hunk.isMine === isMine)));
    parts.push(base.slice(position, start));
    if (group.length === 1) parts.push(group[0].lines);
    else if (left.join("\n") === right.join("\n")) parts.push(left);
    else parts.push([MARKERS.mine], left, [MARKERS.middle], right, [MARKERS.theirs]);
    position = end;
  }
  return [...parts, base.slice(position)].flat().join("\n");
}

/**
 * A range of the base with the hunks of one side.
 * @param {string[]} base
 * @param {number} start
 * @param {number} end
 * @param {Hunk[]} hunks
 */
function applied(base, start, end, hunks) {
  const parts = hunks.flatMap((hunk, index) => [base.slice(hunks[index - 1]?.end ?? start, hunk.start), hunk.lines]);
  return [...parts, base.slice(hunks.at(-1)?.end ?? start, end)].flat();
}
