// Where in the console one is: all of it stands in the address, so that a link brings a colleague to the same view.

/** @typedef {{ parts: string[], query: URLSearchParams }} Place */

/**
 * Reads `#/apps/deployments?ns=web`.
 * @param {string} hash
 * @returns {Place}
 */
export function read(hash) {
  const [way, query = ""] = hash.replace(/^#\/?/, "").split("?");
  return { parts: way.split("/").filter(Boolean).map(decodeURIComponent), query: new URLSearchParams(query) };
}

/**
 * @param {string[]} parts
 * @param {Record<string, string | undefined>} [query]
 */
export function link(parts, query = {}) {
  const search = new URLSearchParams();
  for (const [name, value] of Object.entries(query)) if (value) search.set(name, value);
  const text = search.toString();
  return `#/${parts.map(encodeURIComponent).join("/")}${text ? `?${text}` : ""}`;
}

/** The selection of the last page that was not an object's. */
let lastSelection = "";

/** The namespaces that the address selects. An object's page keeps those of the page before it. Empty for all. */
export function selectedNamespaces() {
  const { parts, query } = read(location.hash);
  const selection = query.get("ns") ?? (parts[0] === "object" ? lastSelection : "");
  // There, it is the namespace of the new objects.
  if (parts[0] !== "create") lastSelection = selection;
  return [...new Set(selection.split(",").filter(Boolean))];
}

/** The core group has no name, and an address needs one. @param {string} group */
export const shown = (group) => group || "core";
/** @param {string} text */
export const groupOf = (text) => (text === "core" ? "" : text);

/**
 * The page of an object.
 * @param {{ group: string, plural: string }} kind
 * @param {string | undefined} namespace
 * @param {string} name
 * @param {string} [tab]
 * @param {Record<string, string>} [query]
 */
export function toObject(kind, namespace, name, tab, query) {
  const parts = ["object", shown(kind.group), kind.plural, namespace || "-", name];
  return link(tab ? [...parts, tab] : parts, query);
}

/**
 * The list of a kind.
 * @param {{ group: string, plural: string }} kind
 * @param {Record<string, string | undefined>} [query]
 */
export const toList = (kind, query) => link(["list", shown(kind.group), kind.plural], query);

/**
 * Changes what follows the `?` and keeps the way; no new step of the browser's history.
 * @param {Record<string, string>} changes
 */
export function adjust(changes) {
  const { parts, query } = read(location.hash);
  for (const [name, value] of Object.entries(changes)) {
    if (value) query.set(name, value);
    else query.delete(name);
  }
  history.replaceState(null, "", link(parts, Object.fromEntries(query)));
}
