// Small pieces that several views share.

import { findKind } from "./api.js";
import { h } from "./dom.js";
import { icon } from "./icons.js";
import { toObject } from "./places.js";
import { ago, local } from "./time.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {{ kind: string, group?: string, namespace?: string, name: string }} Reference */

/** @param {string} text @param {string} tone */
export const badge = (text, tone) => h("span", { class: `badge ${tone}` }, text);

/** @param {Child} title @param {...Child} content */
export const section = (title, ...content) => h("section", { class: "box" }, h("h2", null, title), content);

/** @param {Child} text */
export const note = (text) => h("p", { class: "quiet" }, text);

/** Shows the parts between backticks as code. @param {string} text */
export const prose = (text) => text.split("`").map((part, at) => (at % 2 ? h("code", null, part) : part));

/** @param {string | undefined} time */
export const since = (time) => time && h("time", { datetime: time, title: local(time) }, `${ago(time)} ago`);

/** Labelled values. Empty ones are left out. @param {Record<string, any>} entries */
export function facts(entries) {
  const present = Object.entries(entries).filter(([, value]) => value !== undefined && value !== null && value.length !== 0);
  return h(
    "dl",
    null,
    present.map(([label, value]) => [h("dt", null, label), h("dd", null, typeof value === "boolean" ? String(value) : value)]),
  );
}

/** One item on each line. @param {any[] | undefined} items @param {(item: any) => Child} [show] */
export const each = (items, show = String) => (items ?? []).map((item) => h("div", null, show(item)));

/** @param {Record<string, any> | undefined} map */
export const pairs = (map) => Object.entries(map ?? {}).map(([key, value]) => h("span", { class: "chip" }, `${key}=${value}`));

/** Any JSON value on one line. @param {any} value @returns {string} */
export function inline(value) {
  if (value === null || typeof value !== "object") return String(value ?? "");
  if (Array.isArray(value)) return value.map(inline).join("; ");
  const nested = (/** @type {any} */ inner) => (typeof inner === "object" ? `(${inline(inner)})` : inner);
  return Object.entries(value)
    .map(([key, inner]) => `${key}: ${nested(inner)}`)
    .join(", ");
}

/** @param {string[]} columns @param {any[]} items @param {(item: any) => Child[]} cells */
export function table(columns, items, cells) {
  const head = h(
    "thead",
    null,
    h(
      "tr",
      null,
      columns.map((name) => h("th", null, name)),
    ),
  );
  const rows = items.map((item) =>
    h(
      "tr",
      null,
      cells(item).map((cell, at) => h("td", { "data-label": columns[at] }, h("div", null, cell))),
    ),
  );
  return h("table", null, head, h("tbody", null, rows));
}

/** @param {string} title @param {string[]} columns @param {any[] | undefined} items @param {(item: any) => Child[]} cells */
export const tableSection = (title, columns, items, cells) => (items?.length ? section(title, table(columns, items, cells)) : null);

/** @param {Reference} object @param {string} [tab] @param {Record<string, string>} [query] */
export function addressOf(object, tab, query) {
  const kind = findKind(object.kind, object.group);
  return kind && toObject(kind, kind.namespaced ? object.namespace : "", object.name, tab, query);
}

/** @param {string} kind @param {string | undefined} namespace @param {string | undefined} name */
export const linkTo = (kind, namespace, name) => name && h("a", { href: addressOf({ kind, namespace, name }) }, name);

/** @param {Reference} object */
export const objectChip = (object) =>
  h("a", { class: "chip", href: addressOf(object), title: object.namespace }, icon(object.kind), `${object.kind} ${object.name}`);
