// The API server's diagnosis, kept current and shown as cards. The rules are in libs/diagnosis.

import { actionsOf, patch } from "./actions.js";
import { PODS, call, discover, findKind, json, path, poll } from "./api.js";
import { ask, attempt, button, h, put, redraw } from "./dom.js";
import { icon } from "./icons.js";
import { plain } from "./logstream.js";
import { link } from "./places.js";
import { addressOf, badge, note, objectChip, prose, since } from "./widgets.js";
import { counted } from "./words.js";

/** @typedef {import("./widgets.js").Reference} Reference */
/** @typedef {{ action: string, object: Reference, field: string }} Fix */
/** @typedef {{ namespace: string, pod: string, container: string, previous: boolean }} LogRef */
/**
 * @typedef {{ severity: string, reason: string, object: Reference, summary: string, detail: string, remedy: string, since?: string,
 *   affects: Reference[], affectedPods: number, affectedOthers: number, log?: LogRef, fixes: Fix[] }} Problem
 */
/** @typedef {{ name: string, object?: Reference, health: string, detail: string }} Component */
/** @typedef {{ problems: Problem[], omitted: number, acknowledged?: number, components?: Component[], volumes?: any[], unchecked: { what: string, why: string }[], tallies: Record<string, { healthy: number, total: number }> }} Report */
/** @typedef {{ check: string, namespace?: string, kind?: string, name?: string }} Question */

/** Seconds between runs of each check. @type {Record<string, number>} */
const INTERVALS = { resources: 4, nodes: 8, volumes: 8, "custom-resources": 8, "control-plane": 15, certificates: 600 };
const LOG_LINES = 4;
const ACKNOWLEDGED = "keelson.dev/acknowledged";

/** The datastore and the backups have no API object. @param {Reference} object */
const isClusterPart = (object) => object.kind === "Cluster" && object.group === "keelson.dev";

/** @returns {Report} */
export const emptyReport = () => ({ problems: [], omitted: 0, unchecked: [], tallies: {} });

/** @param {Question} query @param {AbortSignal} signal @param {(report: Report) => void} update */
export function watchProblems(query, signal, update) {
  let report = emptyReport();
  const seconds = () =>
    Math.min(INTERVALS[query.check], report.problems.length || report.unchecked.some(({ why }) => why !== "permission denied") ? 30 : Infinity);
  poll(seconds, signal, async () => {
    try {
      report = await json("/console-api/problems", { query, signal: AbortSignal.any([signal, AbortSignal.timeout(75000)]) });
      if (report.problems.some(({ object }) => !isClusterPart(object) && !findKind(object.kind, object.group))) await discover();
    } catch (error) {
      // The last known problems stay, marked as out of date.
      report = {
        ...report,
        tallies: {},
        components: [],
        unchecked: [{ what: query.check.replace("-", " "), why: `no current data, retrying: ${/** @type {Error} */ (error).message}` }],
      };
    }
    if (!signal.aborted) update(report);
  });
}

/** @param {Report["unchecked"]} gaps */
export function uncheckedNotice(gaps) {
  const reasons = [...new Set(gaps.map(({ why }) => why))];
  const line = (/** @type {string} */ why) =>
    h(
      "p",
      null,
      h("strong", null, "Not checked: "),
      `${[...new Set(gaps.filter((gap) => gap.why === why).map(({ what }) => what))].join(", ")} (${why})`,
    );
  return gaps.length > 0 && h("div", { class: "notice slow" }, icon("slow"), h("div", null, reasons.map(line)));
}

/** @param {Report[]} reports */
export function acknowledgedNote(reports) {
  const count = reports.reduce((sum, report) => sum + (report.acknowledged ?? 0), 0);
  return count > 0 && note(prose(`${counted(count, "warning")} hidden by the annotation \`${ACKNOWLEDGED}\`.`));
}

/** @param {import("./api.js").Kind} kind @param {Reference} object @param {string} reason */
async function acknowledge(kind, object, reason) {
  const text = `This hides the warning for all users, until you remove ${reason} from the annotation \`${ACKNOWLEDGED}\`. It returns if it becomes critical.`;
  if (!(await ask(`Acknowledge ${reason} of ${object.name}?`, h("p", null, prose(text)), "Acknowledge"))) return;
  const thing = await json(path(kind, object.namespace, object.name));
  const reasons = [thing.metadata.annotations?.[ACKNOWLEDGED], reason].filter(Boolean).join(",");
  await patch(kind, thing, { metadata: { annotations: { [ACKNOWLEDGED]: reasons } } });
  return `${reason} acknowledged`;
}

/** @type {Record<string, string>} */
const ACTIONS = { delete: "Delete", drain: "Drain", resume: "Resume", rollBack: "Roll back", uncordon: "Uncordon" };

/** @param {Fix} fix @param {string} reason */
function fixButton({ action, object, field }, reason) {
  const anchor = (/** @type {string} */ text, /** @type {string | undefined} */ href) => h("a", { class: "button", href }, text);
  if (action === "edit") return anchor(`Edit ${field && field !== "spec" ? field : object.kind}`, addressOf(object, "yaml", { field }));
  if (action === "create") return anchor(`Create ${object.kind}`, link(["create"], { kind: object.kind, ns: object.namespace, name: object.name }));
  const kind = findKind(object.kind, object.group);
  if (action === "acknowledge") return kind && button("Acknowledge", () => attempt(() => acknowledge(kind, object, reason)), { class: "plain" });
  if (!ACTIONS[action] || !kind) return anchor(`Open ${object.kind}`, addressOf(object));
  const run = async () =>
    actionsOf(kind, await json(path(kind, object.namespace, object.name)))
      .find(({ name }) => name === ACTIONS[action])
      ?.act();
  return button(ACTIONS[action], () => attempt(run));
}

/** @param {Problem} problem @param {HTMLElement} excerpt */
function cardContent(problem, excerpt) {
  const { object, log, affects, affectedPods, affectedOthers } = problem;
  const tone = problem.severity === "critical" ? "bad" : "slow";
  const logs =
    log &&
    addressOf({ kind: "Pod", group: "", namespace: log.namespace, name: log.pod }, "logs", {
      container: log.container,
      previous: log.previous ? "1" : "",
    });
  const counts = [affectedOthers && counted(affectedOthers, "other object"), affectedPods && counted(affectedPods, "pod")].filter(Boolean);
  return [
    h("span", { class: `mark ${tone}`, role: "img", "aria-label": problem.severity }, icon(tone)),
    h(
      "div",
      { class: "cause" },
      h(
        "h2",
        null,
        h("a", { href: isClusterPart(object) ? link(["system"]) : addressOf(object) }, `${object.kind} ${object.namespace ? `${object.namespace}/` : ""}${object.name}`),
        ` ${problem.summary}`,
      ),
      h("p", { class: "quiet" }, badge(problem.reason, tone), " ", problem.detail, problem.since && [" · ", since(problem.since)]),
      log && excerpt,
      affects.length + counts.length > 0 &&
        h(
          "div",
          { class: "affects" },
          "Affects ",
          affects.map(objectChip),
          counts.map((text) => h("span", { class: "chip" }, text)),
        ),
    ),
    h(
      "div",
      { class: "remedy" },
      h("p", null, prose(problem.remedy)),
      h("div", { class: "actions" }, logs && h("a", { class: "button", href: logs }, "View log"), problem.fixes.map((fix) => fixButton(fix, problem.reason))),
    ),
  ];
}

/** A list of cards that changes in place, so that focus and selected text survive an update. @param {AbortSignal} signal */
export function problemCards(signal) {
  const element = h("div", { class: "cards" });
  /** @type {Map<string, { card: HTMLElement, excerpt: HTMLElement, shown: string, logReadAt: number }>} */
  const cards = new Map();
  /** One log at a time, so that they do not take all of the browser's connections. */
  let reading = Promise.resolve();
  const readLog = async (/** @type {LogRef} */ { namespace, pod, container, previous }, /** @type {HTMLElement} */ excerpt) => {
    const query = { container, previous, tailLines: LOG_LINES, limitBytes: 2000 };
    try {
      const answer = await call(path(PODS, namespace, pod, "log"), { query, signal: AbortSignal.any([signal, AbortSignal.timeout(5000)]) });
      redraw(excerpt, plain(await answer.text()).trimEnd() || null);
    } catch (error) {
      if (!excerpt.textContent) put(excerpt, `Cannot read the log: ${/** @type {Error} */ (error).message}`);
    }
  };
  const update = (/** @type {Problem[]} */ problems) => {
    const wanted = new Map(problems.map((problem) => [JSON.stringify([problem.object, problem.reason]), problem]));
    for (const [key, { card }] of cards) {
      if (wanted.has(key)) continue;
      card.remove();
      cards.delete(key);
    }
    for (const [at, [key, problem]] of [...wanted].entries()) {
      const entry = cards.get(key) ?? { card: h("article", { class: "problem" }), excerpt: h("pre", { class: "excerpt" }), shown: "", logReadAt: 0 };
      cards.set(key, entry);
      const [{ log }, text] = [problem, JSON.stringify(problem)];
      if (entry.shown !== text || !log) redraw(entry.card, cardContent(problem, entry.excerpt));
      entry.shown = text;
      if (log && Date.now() - entry.logReadAt > 15000) {
        entry.logReadAt = Infinity;
        reading = reading.then(async () => {
          await readLog(log, entry.excerpt);
          entry.logReadAt = Date.now();
        });
      }
      if (element.children[at] !== entry.card) element.insertBefore(entry.card, element.children[at] ?? null);
    }
  };
  return { element, update };
}
