// The first page: the root cause of each current problem, and the cluster's usage.

import { findKind, json, listAll } from "./api.js";
import { h, put, redraw } from "./dom.js";
import { usageCharts } from "./figures.js";
import { icon } from "./icons.js";
import { selectedNamespaces, toList } from "./places.js";
import { acknowledgedNote, emptyReport, problemCards, uncheckedNotice, watchProblems } from "./problems.js";
import { watchWebhookCalls } from "./webhooks.js";
import { badge, note } from "./widgets.js";
import { counted, quantity } from "./words.js";

/** @typedef {import("./problems.js").Report} Report */

const TILES = { Node: "Nodes healthy", Deployment: "Deployments healthy", Pod: "Pods ready", PersistentVolumeClaim: "PVCs healthy" };

/** @param {Report[]} reports @param {string} ns */
function tiles(reports, ns) {
  return Object.entries(TILES).map(([name, label]) => {
    const kind = findKind(name);
    // Every namespace's report counts the same nodes.
    const tallies = reports.flatMap((report) => report.tallies[name] ?? []).slice(0, kind?.namespaced ? undefined : 1);
    if (!kind || !tallies.length) return null;
    const [healthy, total] = tallies.reduce(([a, b], tally) => [a + tally.healthy, b + tally.total], [0, 0]);
    const schedulable = name === "Node" && reports.find((report) => report.tallies.SchedulableNode)?.tallies.SchedulableNode;
    const cordoned = schedulable ? schedulable.total - schedulable.healthy : 0;
    return h(
      "a",
      { class: "tile box", href: toList(kind, { ns }) },
      h("span", { class: "quiet" }, icon(name), label),
      h("span", null, h("strong", null, healthy.toLocaleString()), ` / ${total.toLocaleString()}`, cordoned > 0 && ` · ${cordoned} cordoned`),
      h(
        "span",
        { class: `meter ${healthy < total ? "short" : ""}` },
        h("i", { style: { width: `${total && Math.floor((100 * healthy) / total)}%` } }),
      ),
    );
  });
}

/** @param {AbortSignal} signal */
export function overview(signal) {
  const namespaces = selectedNamespaces();
  const verdict = h("div", { class: "actions", role: "status" });
  const [counts, notices, rest, usage] = [h("div", { class: "tiles" }), h("div"), h("div"), h("div")];
  const cards = problemCards(signal);
  /** One for each check; undefined until it has answered. @type {(Report | undefined)[]} */
  const slots = [];
  const draw = () => {
    const reports = slots.flatMap((report) => report ?? []);
    const problems = reports.flatMap((report) => report.problems).sort((a, b) => a.severity.localeCompare(b.severity));
    const gaps = reports.flatMap((report) => report.unchecked);
    const omitted = reports.reduce((sum, report) => sum + report.omitted, 0);
    const isComplete = reports.length === slots.length;
    cards.update(problems);
    const [critical, warnings] = ["bad", "slow"].map((tone) => cards.element.querySelectorAll(`.mark.${tone}`).length);
    redraw(
      verdict,
      critical > 0 && badge(`${critical} critical`, "bad"),
      warnings > 0 && badge(counted(warnings, "warning"), "slow"),
      !isComplete && badge("Checking…", ""),
    );
    redraw(counts, tiles(reports, namespaces.join(",")));
    redraw(notices, uncheckedNotice(gaps));
    const calm = gaps.length
      ? note("No problems are known, but the checks are incomplete.")
      : h("div", { class: "notice good" }, icon("good"), h("strong", null, "No problems found."));
    redraw(
      rest,
      isComplete && !problems.length && calm,
      acknowledgedNote(reports),
      omitted > 0 && note(`${counted(omitted, "more problem")} not shown. Select a namespace to narrow the list.`),
    );
  };
  const slot = () => {
    const at = slots.push(undefined) - 1;
    return (/** @type {Report} */ report) => {
      slots[at] = report;
      draw();
    };
  };
  for (const namespace of namespaces.length ? namespaces : [""]) {
    for (const check of ["resources", "custom-resources", "certificates"]) watchProblems({ check, namespace }, signal, slot());
  }
  for (const what of namespaces) {
    // A misspelled namespace must not look healthy.
    const gaps = json(`/api/v1/namespaces/${encodeURIComponent(what)}`, { signal }).then(
      () => [],
      (error) => (error.code === 404 ? [{ what, why: "no such namespace" }] : []),
    );
    gaps.then((unchecked) => ({ ...emptyReport(), unchecked })).then(slot());
  }
  if (!namespaces.length) {
    watchProblems({ check: "control-plane" }, signal, slot());
    watchWebhookCalls(signal, slot());
    const chart = (/** @type {import("./api.js").Thing[]} */ nodes) => {
      const total = (/** @type {string} */ resource) => nodes.reduce((sum, node) => sum + quantity(node.status?.allocatable?.[resource]), 0);
      put(usage, usageCharts({ kind: "nodes", limits: { cpu: total("cpu"), memory: total("memory") } }, signal));
    };
    // The diagnosis reports nodes that cannot be listed.
    listAll("/api/v1/nodes", { signal }).then(chart, () => {});
  }
  draw();
  const title = namespaces.length ? `Overview of ${namespaces.join(", ")}` : "Overview";
  return h(
    "main",
    { class: "page stack" },
    h("header", { class: "bar" }, h("h1", null, title), verdict),
    counts,
    notices,
    cards.element,
    rest,
    usage,
  );
}
