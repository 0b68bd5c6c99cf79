// What stands where in a YAML text that somebody is writing: every key with its place, also while the rest is not right yet. It is no parser; the API server
// has one.

/** A key, or an item of a list that is a value itself.
 * @typedef {{ line: number, column: number, keys: string[], value: string, isItem: boolean, owner: number }} Entry
 *   `keys` lead to it, its own last, and an item has those of its list; `owner` is the same for all keys of one object
 */

const KEY = /^("(?:[^"\\]|\\.)*"|'(?:[^']|'')*'|[^\s#"'[\]{},&*!|>%@`-][^#]*?|-[^\s#][^#]*?)\s*:(?:\s+(.*))?$/;

/** A value without a comment behind it. @param {string} text */
const bare = (text) =>
  (/^["']/.test(text) ? text.replace(/^("(?:[^"\\]|\\.)*"|'(?:[^']|'')*')\s+#.*$/, "$1") : text.replace(/(^|\s+)#.*$/, "")).trim();

/** How many brackets stay open. @param {string} text */
function open(text) {
  const outside = text.replace(/"(?:[^"\\]|\\.)*"|'(?:[^']|'')*'/g, "");
  return (outside.match(/[[{]/g)?.length ?? 0) - (outside.match(/[\]}]/g)?.length ?? 0);
}

/** Whether a quote is not closed on its line. @param {string} text */
const isTorn = (text) => (text.startsWith('"') && !/^"(?:[^"\\]|\\.)*"$/.test(text)) || (text.startsWith("'") && !/^'(?:[^']|'')*'$/.test(text));

/**
 * @param {string} text
 * @returns {Entry[]}
 */
export function read(text) {
  /** @type {Entry[]} */
  const found = [];
  /** Those that the next line may belong to. @type {{ column: number, keys: string[], owner: number }[]} */
  const above = [];
  /** Lines that are text: deeper than this one. */
  let block = -1;
  let depth = 0;
  let quote = "";
  text.split("\n").forEach((whole, line) => {
    if (quote) {
      if (whole.trimEnd().endsWith(quote)) quote = "";
      return;
    }
    if (depth > 0) {
      depth += open(whole);
      return;
    }
    const [, indent, dashes, rest] = /** @type {RegExpExecArray} */ (/^(\s*)((?:-(?:\s+|$))*)(.*)$/.exec(whole));
    if (block >= 0 && (!whole.trim() || indent.length > block)) return;
    block = -1;
    if (rest.startsWith("#") || /^(---|\.\.\.)/.test(whole) || (!rest && !dashes)) return;
    const column = indent.length + dashes.length;
    let owner = -1;
    // A list may stand as far to the left as its key.
    const isAbove = (/** @type {{ column: number }} */ one) => one.column < column && (!dashes || one.column <= indent.length);
    while (above.length && !isAbove(above[above.length - 1])) {
      const last = above.pop();
      if (last?.column === column && !dashes) owner = last.owner;
    }
    if (owner < 0) owner = line;
    const parent = above.at(-1)?.keys ?? [];
    const match = KEY.exec(rest);
    const value = bare(match ? (match[2] ?? "") : rest);
    if (match) {
      const key = match[1].replace(/^(["'])(.*)\1$/, "$2");
      const keys = [...parent, key];
      found.push({ line, column, keys, value, isItem: false, owner });
      above.push({ column, keys, owner });
    } else if (dashes && rest) {
      found.push({ line, column, keys: parent, value, isItem: true, owner });
    }
    if (/^[|>][-+\d]*$/.test(value)) block = indent.length + (match ? dashes.length : 0);
    else if (isTorn(value)) quote = value[0];
    else if (/^[[{]/.test(value)) depth = Math.max(0, open(value));
  });
  return found;
}

/** The non-empty documents of a text, each with its first line. @param {string} text */
export function documents(text) {
  const found = [{ line: 0, text: "" }];
  for (const [at, line] of text.split(/(?<=\n)/).entries()) {
    if (/^---\s*(#.*\s*)?$/.test(line)) found.push({ line: at + 1, text: "" });
    else found[found.length - 1].text += line;
  }
  return found.filter((document) => /^\s*[^\s#]/m.test(document.text));
}

/** A JSON value as YAML, for display. @param {any} value @returns {string} */
export function toYaml(value) {
  const isNested = (/** @type {any} */ inner) => inner !== null && typeof inner === "object" && Object.keys(inner).length > 0;
  const indent = (/** @type {any} */ inner) => toYaml(inner).replaceAll("\n", "\n  ");
  if (!isNested(value)) {
    const isPlain = typeof value === "string" && /^[a-z/][\w./@:-]*\w$/i.test(value) && !/^(true|false|null|yes|no|on|off)$/i.test(value);
    return isPlain ? value : JSON.stringify(value);
  }
  if (Array.isArray(value)) return value.map((item) => `- ${indent(item)}`).join("\n");
  const field = (/** @type {[string, any]} */ [key, inner]) => {
    if (!isNested(inner)) return `${key}: ${toYaml(inner)}`;
    return Array.isArray(inner) ? `${key}:\n${toYaml(inner)}` : `${key}:\n  ${indent(inner)}`;
  };
  return Object.entries(value).map(field).join("\n");
}

/** What decides a manifest's URL. The API server checks that the two agree. @param {string} text */
export function headOf(text) {
  try {
    const { apiVersion = "", kind = "", metadata } = JSON.parse(text);
    return { apiVersion: String(apiVersion), kind: String(kind), namespace: String(metadata?.namespace ?? ""), name: String(metadata?.name ?? "") };
  } catch {
    const entries = read(text);
    const value = (/** @type {string} */ field) => entries.find(({ keys }) => keys.join(".") === field)?.value.replace(/["']/g, "") ?? "";
    return {
      apiVersion: value("apiVersion"),
      kind: value("kind"),
      namespace: /\bnamespace: *([\w-]+)/.exec(value("metadata"))?.[1] ?? value("metadata.namespace"),
      name: /\bname: *([\w.:-]+)/.exec(value("metadata"))?.[1] ?? value("metadata.name"),
    };
  }
}

/** What the cursor is at.
 * @typedef {{ parents: string[], typed: string, key: string, others: Set<string>, column: number }} Place
 *   `key` is empty where a key is to be written, and `others` are the keys that its object has
 */

/** Stands for the key that is not written yet. */
const HERE = "\u0001";

/**
 * @param {string} text
 * @param {number} at of the cursor
 * @returns {Place | undefined} nothing where neither a key nor a value belongs
 */
export function placeAt(text, at) {
  const start = text.lastIndexOf("\n", at - 1) + 1;
  const end = text.indexOf("\n", at);
  const before = text.slice(start, at);
  const line = text.slice(0, start).split("\n").length - 1;
  const match = /^(\s*(?:-\s+)*)([^\s:#]*)$/.exec(before);
  if (match) {
    const tried = read(`${text.slice(0, start)}${match[1]}${HERE}:${end < 0 ? "" : text.slice(end)}`);
    const mine = tried.find((entry) => entry.line === line);
    if (!mine || mine.keys.at(-1) !== HERE) return undefined;
    const others = tried.filter((entry) => entry.owner === mine.owner && entry !== mine && !entry.isItem).map((entry) => entry.keys.at(-1) ?? "");
    return { parents: mine.keys.slice(0, -1), typed: match[2], key: "", others: new Set(others), column: match[1].length };
  }
  const entry = read(text).find((one) => one.line === line);
  const value = /:\s+(\S*)$/.exec(before);
  if (!entry || entry.isItem || !value) return undefined;
  return {
    parents: entry.keys.slice(0, -1),
    typed: value[1],
    key: entry.keys.at(-1) ?? "",
    others: new Set(),
    column: before.length - value[1].length,
  };
}
