// A live table of objects, in the columns that the API server prints, with CPU and memory for pods and nodes.

import { follow, json, kindOf, path, poll } from "./api.js";
import { h, put } from "./dom.js";
import { eventTime } from "./events.js";
import { Grid } from "./grid.js";
import { toObject } from "./places.js";
import { ago } from "./time.js";
import { cores, quantity, size } from "./words.js";

/** `value` gives a row's text and what it sorts by. @typedef {import("./grid.js").Column & { value: (row: any) => [any, any?] }} Column */

/** @param {any} object */
const keyOf = ({ metadata }) => `${metadata.namespace ?? ""}/${metadata.name}`;

/** @param {string} time @returns {[string, number]} */
const age = (time) => [ago(time), -Date.parse(time)];

/** @param {any} row @param {number} at @param {string} column */
function cellText(row, at, column) {
  const text = row.cells[at];
  // The containers of an evicted pod can exit with 0, which the API server prints as "Completed".
  if (column === "Status" && text === "Completed" && row.conditions?.[0]?.reason === "Failed") return "Failed";
  return text === "<none>" ? "–" : text;
}

/**
 * @param {import("./api.js").Kind} kind
 * @param {{ namespaces: string[], labelSelector?: string, fieldSelector?: string, isWide?: boolean, sort?: string, sorted?: (by: string) => void,
 *   checked?: () => void, filter?: (object: any) => boolean, signal: AbortSignal }} options `checked` makes rows selectable
 */
export function liveTable(kind, { namespaces, labelSelector, fieldSelector, isWide, sort, sorted, checked, filter, signal }) {
  const scopes = kind.namespaced && namespaces.length ? namespaces : [""];
  const isAcross = kind.namespaced && namespaces.length !== 1;
  const isEvents = kind.kind === "Event" && ["", "events.k8s.io"].includes(kind.group);
  const hasUsage = !kind.group && ["Pod", "Node"].includes(kind.kind);
  const grid = new Grid({
    label: kind.plural,
    sort: sort ?? (isEvents ? "Last Seen" : isAcross ? "Namespace" : "Name"),
    sorted,
    checked: isEvents ? undefined : checked,
  });
  const count = h("span", { class: "count" });
  const message = h("p", { class: "quiet", role: "status" }, "Loading…");
  /** The server's rows. @type {Map<string, any>} */
  const rows = new Map();
  /** @type {Map<string, { cpu: number, memory: number }>} */
  let usage = new Map();
  /** @type {Column[]} */
  let columns = [];
  const loading = new Set(scopes);
  /** @type {Map<string, string>} */
  const troubles = new Map();

  const describe = () => {
    const trouble = [...troubles.values()].find(Boolean);
    put(count, `${grid.visible.length.toLocaleString()}${loading.size ? "+" : ""}`);
    put(message, trouble ? h("span", { class: "slow" }, trouble) : !grid.visible.length && (loading.size ? "Loading…" : `No ${kind.plural} found.`));
  };
  grid.element.addEventListener("counted", describe);

  const define = (/** @type {any[] | undefined} */ definitions) => {
    if (!definitions?.length || columns.length) return;
    columns = definitions.flatMap(({ name, description, priority }, at) => {
      if (priority && !isWide && !(hasUsage && name === "Node")) return [];
      /** @type {Column["value"]} */
      const value = (row) =>
        name === "Age" ? age(row.object.metadata.creationTimestamp) : isEvents && name === "Last Seen" ? age(eventTime(row.object)) : [cellText(row, at, name)];
      return [{ name, description, value }];
    });
    // The first column is the link.
    if (isEvents) columns.sort((a, b) => Number(b.name === "Object") - Number(a.name === "Object"));
    if (isAcross) columns.splice(1, 0, { name: "Namespace", value: (row) => [row.object.metadata.namespace] });
    /** @type {(name: string, resource: "cpu" | "memory", format: (value: number) => string) => Column} */
    const used = (name, resource, format) => ({
      name,
      value(row) {
        const value = usage.get(keyOf(row.object))?.[resource];
        return value === undefined ? ["–", -1] : [format(value), value];
      },
    });
    if (hasUsage)
      columns.splice(
        columns.findIndex(({ name }) => name === "Age"),
        0,
        used("CPU", "cpu", cores),
        used("Memory", "memory", size),
      );
    grid.setColumns(columns);
  };
  const show = (/** @type {any} */ row) => {
    if (filter?.(row.object) === false) return;
    const [key, { metadata, involvedObject, regarding }] = [keyOf(row.object), row.object];
    const about = isEvents && (involvedObject ?? regarding);
    const aboutKind = about?.name && kindOf(about);
    const link = aboutKind
      ? toObject(aboutKind, aboutKind.namespaced ? about.namespace : "", about.name)
      : toObject(kind, metadata.namespace, metadata.name);
    const values = columns.map((column) => column.value(row));
    metadata.managedFields = undefined;
    rows.set(key, row);
    grid.set({ key, link, metadata, cells: values.map(([text]) => text), sort: values.map(([, order]) => order) });
  };
  const remove = (/** @type {string} */ key) => {
    rows.delete(key);
    grid.remove(key);
  };
  /** Updates usage and ages, which change without a watch event. */
  const refresh = async () => {
    const metrics = { group: "metrics.k8s.io", version: "v1beta1", plural: kind.plural };
    const lists = await Promise.all(
      (hasUsage ? scopes : []).map((namespace) => json(path(metrics, namespace), { query: { labelSelector }, signal }).catch(() => ({}))),
    );
    const sum = (/** @type {any} */ item, /** @type {string} */ resource) =>
      /** @type {any[]} */ (item.containers ?? [item]).reduce((total, part) => total + quantity(part.usage?.[resource]), 0);
    usage = new Map(lists.flatMap((list) => list.items ?? []).map((item) => [keyOf(item), { cpu: sum(item, "cpu"), memory: sum(item, "memory") }]));
    rows.forEach(show);
  };

  for (const namespace of scopes) {
    const setTrouble = (/** @type {string} */ text) => {
      troubles.set(namespace, text);
      describe();
    };
    const loaded = () => loading.delete(namespace) && !loading.size && poll(15, signal, refresh);
    follow(
      path(kind, namespace),
      { query: { labelSelector, fieldSelector, includeObject: isEvents ? "Object" : "" }, asTable: true, signal },
      {
        page(list, isFirst, isLast) {
          if (isFirst) [...rows.keys()].filter((key) => !namespace || key.startsWith(`${namespace}/`)).forEach(remove);
          define(list.columnDefinitions);
          (list.rows ?? []).forEach(show);
          if (isLast) loaded();
          grid.plan();
        },
        event(type, table) {
          define(table.columnDefinitions);
          for (const row of table.rows ?? []) {
            if (type === "DELETED") remove(keyOf(row.object));
            else show(row);
          }
        },
        lost: () => setTrouble("Connection lost, reconnecting. This list may be out of date."),
        back: () => setTrouble(""),
      },
    ).catch((error) => {
      const where = namespace ? ` in ${namespace}.` : kind.namespaced ? " in all namespaces. Select one." : ".";
      loaded();
      setTrouble(error.code === 403 && !rows.size ? `You do not have permission to list ${kind.plural}${where}` : error.message);
    });
  }
  return { grid, count, message };
}
