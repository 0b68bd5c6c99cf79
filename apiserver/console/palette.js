// The command bar: any kind, any namespace, and objects by name, without the mouse.

import { METADATA, allKinds, findKind, listAll, path } from "./api.js";
import { h, put } from "./dom.js";
import { mayList } from "./menu.js";
import { link, selectedNamespaces, toList, toObject } from "./places.js";

/** @typedef {{ text: string, hint: string, link: string }} Entry */

/** The kinds in which a name alone is looked up. Of objects with one name, the earlier kinds come first. */
const COMMON_KINDS = [
  "deployments.apps",
  "statefulsets.apps",
  "daemonsets.apps",
  "cronjobs.batch",
  "services",
  "ingresses.networking.k8s.io",
  "gateways.gateway.networking.k8s.io",
  "httproutes.gateway.networking.k8s.io",
  "nodes",
  "configmaps",
  "secrets",
  "persistentvolumeclaims",
  "jobs.batch",
  "pods",
];
/** Lets a user finish the name of a kind before any objects are listed, in milliseconds. */
const TYPING_PAUSE = 200;

/**
 * What fits to what was typed, the best first.
 * @param {string} typed
 * @param {Entry[]} entries
 * @returns {Entry[]}
 */
export function fitting(typed, entries) {
  const wanted = typed.toLowerCase().trim();
  const rate = (/** @type {Entry} */ entry) => {
    const text = entry.text.toLowerCase();
    if (text === wanted) return 0;
    if (text.startsWith(wanted)) return 1;
    if (text.includes(wanted)) return 2;
    let at = -1;
    for (const character of wanted) {
      at = text.indexOf(character, at + 1);
      if (at < 0) return Infinity;
    }
    return 3;
  };
  const rated = entries.map((entry) => /** @type {[number, Entry]} */ ([rate(entry), entry])).filter(([rating]) => rating < Infinity);
  return rated
    .sort(([a, one], [b, other]) => a - b || one.text.length - other.text.length)
    .map(([, entry]) => entry)
    .slice(0, 12);
}

/** @param {string[]} namespaces */
export function openPalette(namespaces) {
  const selected = selectedNamespaces();
  const ns = selected.join(",");
  /** The objects of each kind that was searched. @type {Map<import("./api.js").Kind, Promise<Entry[]>>} */
  const lists = new Map();
  const objectsOf = (/** @type {import("./api.js").Kind} */ kind) => {
    const entry = (/** @type {import("./api.js").Thing} */ { metadata: { namespace, name } }) => ({
      text: name,
      hint: namespace ? `${kind.kind} in ${namespace}` : kind.kind,
      link: toObject(kind, namespace, name),
    });
    // What the user may not list is not offered.
    const read = async (/** @type {string} */ namespace) => (await listAll(path(kind, namespace), { accept: METADATA }).catch(() => [])).map(entry);
    const list = lists.get(kind) ?? Promise.all((kind.namespaced && selected.length ? selected : [""]).map(read)).then((all) => all.flat());
    lists.set(kind, list);
    return list;
  };
  const go = (/** @type {Entry} */ entry) => {
    dialog.close();
    location.hash = entry.link;
  };
  /** @type {Entry[]} */
  const entries = [
    { text: "overview", hint: "problems and capacity", link: link([], { ns }) },
    { text: "system", hint: "daemons, datastore and backups", link: link(["system"], { ns }) },
    { text: "volumes", hint: "usage and backups", link: link(["volumes"], { ns }) },
    { text: "kinds", hint: "all of them", link: link(["kinds"], { ns }) },
    ...allKinds().filter(mayList).flatMap((kind) => {
      const to = toList(kind, { ns: kind.namespaced ? ns : undefined });
      const hint = kind.group || "core";
      return [{ text: kind.plural, hint, link: to }, ...kind.shortNames.map((name) => ({ text: name, hint: kind.plural, link: to }))];
    }),
    ...namespaces.map((name) => ({ text: `ns ${name}`, hint: "its pods", link: toList({ group: "", plural: "pods" }, { ns: name }) })),
  ];
  const results = h("ul", { role: "listbox", id: "palette-results", "aria-label": "results" });
  /** @type {Entry[]} */
  let shown = [];
  let at = 0;
  const draw = () => {
    put(
      results,
      shown.map((entry, index) =>
        h(
          "li",
          { role: "option", id: `palette-${index}`, "aria-selected": index === at, onclick: () => go(entry) },
          entry.text,
          h("small", null, entry.hint),
        ),
      ),
    );
    input.setAttribute("aria-activedescendant", shown.length ? `palette-${at}` : "");
    results.children[at]?.scrollIntoView({ block: "nearest" });
  };
  let turn = 0;
  const search = async () => {
    turn += 1;
    const mine = turn;
    at = 0;
    const [first, ...rest] = input.value.trim().replace(/^:/, "").split(/\s+/);
    shown = fitting(input.value.replace(/^:/, ""), entries);
    draw();
    // `pods web` looks only for pods.
    const kinds = (rest.length ? [first] : COMMON_KINDS).flatMap((name) => findKind(name) ?? []);
    const wanted = (rest.length ? rest.join(" ") : first).toLowerCase();
    if (!wanted || !kinds.length) return;
    await new Promise((resolve) => setTimeout(resolve, TYPING_PAUSE));
    if (mine !== turn) return;
    const objects = (await Promise.all(kinds.map(objectsOf))).flat().filter(({ text }) => text.includes(wanted));
    if (mine !== turn) return;
    const chosen = at > 0 ? shown[at] : undefined;
    shown = fitting(wanted, rest.length ? objects : [...entries, ...objects]);
    at = chosen ? Math.max(0, shown.indexOf(chosen)) : 0;
    draw();
  };
  const input = h("input", {
    type: "text",
    role: "combobox",
    "aria-expanded": true,
    "aria-controls": "palette-results",
    "aria-label": "go to",
    placeholder: "A name, a kind, or both: web · deploy · pods web · ns shop",
    oninput: search,
    onkeydown: (/** @type {KeyboardEvent} */ event) => {
      if (event.key === "ArrowDown" || event.key === "ArrowUp") {
        event.preventDefault();
        at = Math.max(0, Math.min(shown.length - 1, at + (event.key === "ArrowDown" ? 1 : -1)));
        draw();
      } else if (event.key === "Enter" && shown[at]) {
        event.preventDefault();
        go(shown[at]);
      }
    },
  });
  const dialog = h("dialog", { class: "palette", "aria-label": "go to" }, input, results);
  dialog.addEventListener("close", () => dialog.remove());
  dialog.addEventListener("click", (event) => event.target === dialog && dialog.close());
  document.body.appendChild(dialog);
  dialog.showModal();
  search();
  input.focus();
}
