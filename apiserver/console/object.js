// One object: its header, its actions, and the view of the selected tab.

import { actionBar } from "./actions.js";
import { findKind, follow, json, path } from "./api.js";
import { detailsView } from "./details.js";
import { h, put, redraw } from "./dom.js";
import { editorView } from "./editor.js";
import { filesView } from "./files.js";
import { icon } from "./icons.js";
import { logView } from "./logs.js";
import { pageView } from "./page.js";
import { groupOf, selectedNamespaces, toList, toObject } from "./places.js";
import { podQuery } from "./selectors.js";
import { summary } from "./status.js";
import { terminalView } from "./terminal.js";
import { badge, note } from "./widgets.js";
import { many } from "./words.js";
import { kept } from "./workspace.js";

/** @typedef {import("./api.js").Kind} Kind */
/** @typedef {import("./api.js").Thing} Thing */

const WITH_LOGS = ["Pod", "Deployment", "ReplicaSet", "StatefulSet", "DaemonSet", "Job", "Service", "ReplicationController"];

/** @param {Kind} kind @param {Thing} thing */
function tabsOf(kind, thing) {
  const isCore = (/** @type {string[]} */ ...kinds) => !kind.group && kinds.includes(kind.kind);
  return [
    { id: "state", title: "Details", key: "d", applies: true },
    { id: "yaml", title: "YAML", key: "y", view: editorView, applies: true },
    { id: "logs", title: "Logs", key: "l", view: logView, applies: WITH_LOGS.includes(kind.kind) && !!podQuery(kind, thing) },
    { id: "terminal", title: "Terminal", key: "s", view: terminalView, applies: isCore("Pod") },
    { id: "files", title: "Files", view: filesView, applies: isCore("Pod") },
    { id: "page", title: "Page", view: pageView, applies: isCore("Pod", "Service") },
  ].filter((tab) => tab.applies);
}

/** @param {import("./places.js").Place} place @param {AbortSignal} signal */
export function objectView(place, signal) {
  const [, group, plural, space, name, tabId] = place.parts;
  const namespace = space === "-" ? "" : space;
  const kind = findKind(plural, groupOf(group));
  if (!kind) return h("main", { class: "page" }, h("h1", null, name), h("p", { class: "bad" }, "The cluster does not serve this kind."));
  const trail = h(
    "nav",
    { class: "trail", "aria-label": "breadcrumb" },
    icon(kind.kind),
    h("a", { href: toList(kind, { ns: selectedNamespaces().join(",") }) }, many(kind.kind)),
    namespace && [" / ", h("a", { href: toList(kind, { ns: namespace }) }, namespace)],
  );
  const [state, notice] = [h("span"), h("div", { role: "status" })];
  const header = h("header", { class: "bar" }, h("div", { class: "title" }, trail, h("h1", null, name), state));
  const page = h("main", { class: "page fill" }, header, notice, note("Loading…"));
  const warn = (/** @type {string} */ text) => put(notice, text && h("p", { class: "notice slow" }, icon("slow"), text));

  const open = (/** @type {Thing} */ first) => {
    const tabs = tabsOf(kind, first);
    const tab = tabs.find(({ id }) => id === tabId) ?? tabs[0];
    const links = tabs.map(({ id, title, key }) =>
      h("a", { href: toObject(kind, namespace, name, id), "data-key": key, "aria-current": id === tab.id ? "page" : undefined }, title),
    );
    const actions = actionBar(kind);
    const details = tab.view ? undefined : detailsView(kind, first, signal);
    warn("");
    header.append(actions.element);
    page.className = `page ${details ? "stack" : "fill"}`;
    put(page, header, h("nav", { class: "tabs", "aria-label": "views" }, links), notice, details?.element ?? tab.view?.(kind, first, signal));
    const update = (/** @type {Thing | undefined} */ thing) => {
      actions.element.hidden = !thing;
      if (!thing) return put(state, badge("Deleted", "bad"));
      // Another object now has this name.
      if (details && thing.metadata.uid !== first.metadata.uid) return void dispatchEvent(new HashChangeEvent("hashchange"));
      const status = summary(kind.kind, thing);
      redraw(state, status && badge(...status));
      actions.update(thing);
      details?.update(thing);
    };
    update(first);
    follow(
      path(kind, namespace),
      { query: { fieldSelector: `metadata.name=${name.replace(/[\\,=]/g, "\\$&")}` }, signal },
      {
        page: (list) => update(list.items?.[0]),
        event: (type, thing) => update(type === "DELETED" ? undefined : thing),
        lost: () => warn("Connection lost, reconnecting. This page may be out of date."),
        back: () => warn(""),
      },
    ).catch((error) => warn(`This page does not update: ${error.message}`));
  };
  const load = () => json(path(kind, namespace, name), { signal }).then(open, fail);
  const fail = (/** @type {import("./api.js").Refusal} */ error) => {
    if (signal.aborted) return;
    put(page, header, notice, kept(toObject(kind, namespace, name, tabId)));
    warn(error.code === 404 ? `This ${kind.kind} does not exist.` : error.message);
    if (!error.code || error.code >= 429) setTimeout(load, 5000);
  };
  load();
  return page;
}
