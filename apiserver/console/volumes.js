// The node, usage and backups of volumes. The API server gathers them, in libs/diagnosis.

import { h, redraw } from "./dom.js";
import { selectedNamespaces } from "./places.js";
import { problemCards, uncheckedNotice, watchProblems } from "./problems.js";
import { badge, each, linkTo, note, since, tableSection } from "./widgets.js";
import { counted, size } from "./words.js";

const MAX_ROWS = 200;
/** @type {Record<string, string>} */
const TONES = { critical: "bad", warning: "slow" };

/** @param {any} volume */
function cells({ name, namespace, claim, phase, node, nfsServer, capacityBytes, usage, states, ...volume }) {
  const last = volume.lastGoodBackup && [since(volume.lastGoodBackup), `, ${size(volume.backupBytes)}`];
  return [
    phase === "Bound" ? [`${namespace}/`, linkTo("PersistentVolumeClaim", namespace, claim)] : linkTo("PersistentVolume", "", name),
    linkTo("Node", "", node) || (nfsServer && `NFS ${nfsServer}`),
    size(capacityBytes),
    usage && (usage.shared ? `Disk: ${size(usage.usedBytes)} of ${size(usage.totalBytes)}` : size(usage.usedBytes)),
    volume.backupsEnabled ? last || "None yet" : ["Not backed up", last && ["; last ", last]],
    states.length ? each(states, ({ text, severity }) => badge(text, TONES[severity] ?? "")) : badge("ok", "good"),
  ];
}

/** @param {string} title @param {any[]} volumes */
function volumeTable(title, volumes) {
  const shown = volumes.toSorted((a, b) => b.states.length - a.states.length).slice(0, MAX_ROWS);
  return [
    tableSection(title, ["Claim", "Node", "Size", "Used", "Last good backup", "State"], shown, cells),
    volumes.length > MAX_ROWS && note(`${counted(volumes.length - MAX_ROWS, "more volume")} not shown.`),
  ];
}

/** For the page of a claim, volume or node. @param {import("./api.js").Kind} kind @param {import("./api.js").Thing} thing @param {AbortSignal} signal */
export function volumeSection({ group, kind }, { metadata: { namespace, name } }, signal) {
  if (group || !/^(Node|PersistentVolume(Claim)?)$/.test(kind)) return null;
  const element = h("div");
  const title = kind === "Node" ? "Volumes" : "Data";
  watchProblems({ check: "volumes", namespace, kind, name }, signal, (report) => redraw(element, volumeTable(title, report.volumes ?? [])));
  return element;
}

/** @param {AbortSignal} signal */
export function volumesView(signal) {
  const cards = problemCards(signal);
  const gaps = h("div");
  const table = h("div", null, note("Loading…"));
  const namespaces = selectedNamespaces();
  /** @type {import("./problems.js").Report[]} */
  const reports = [];
  for (const [at, namespace] of (namespaces.length ? namespaces : [""]).entries()) {
    watchProblems({ check: "volumes", namespace }, signal, (report) => {
      reports[at] = report;
      const volumes = reports.flatMap((one) => one.volumes ?? []);
      cards.update(reports.flatMap((one) => one.problems));
      redraw(gaps, uncheckedNotice(reports.flatMap((one) => one.unchecked)));
      redraw(table, volumes.length ? volumeTable(counted(volumes.length, "volume"), volumes) : note("No volumes found."));
    });
  }
  return h("main", { class: "page stack" }, h("h1", null, "Volumes"), gaps, table, cards.element);
}
