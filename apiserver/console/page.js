// What a pod or a service shows to browsers. Its scripts are somebody else's, so it is in a frame that has an origin of its own, and under an address that
// leads to this one page: they cannot reach the console, nor the API as the person who looks.

import { Refusal, json } from "./api.js";
import { button, h, put } from "./dom.js";
import { quoted } from "./words.js";

const SANDBOX = "allow-scripts allow-forms allow-popups allow-modals allow-downloads";

/** @typedef {{ port: string, text: string, isSecure: boolean }} Port */

/**
 * The ports at which there may be a page.
 * @param {import("./api.js").Kind} kind
 * @param {import("./api.js").Thing} thing
 * @returns {Port[]}
 */
export function portsOf(kind, thing) {
  const all = kind.kind === "Service" ? (thing.spec?.ports ?? []) : (thing.spec?.containers ?? []).flatMap((/** @type {any} */ one) => one.ports ?? []);
  return all
    .filter((/** @type {any} */ one) => (one.protocol ?? "TCP") === "TCP")
    .map((/** @type {any} */ one) => {
      const port = String(one.port ?? one.containerPort);
      return { port, text: one.name ? `${one.name} (${port})` : port, isSecure: /443$/.test(port) || /https/.test(`${one.name} ${one.appProtocol}`) };
    });
}

/**
 * @param {import("./api.js").Kind} kind
 * @param {import("./api.js").Thing} thing
 * @param {AbortSignal} signal
 */
export function pageView(kind, thing, signal) {
  const { namespace, name } = thing.metadata;
  const ports = portsOf(kind, thing);
  const state = h("span", { class: "quiet", role: "status" });
  const frame = h("div", { class: "fill" });
  const isSecure = h("input", { type: "checkbox", onchange: () => open() });
  const port = h("select", { "aria-label": "port", onchange: () => choose() }, ports.map((one) => h("option", { value: one.port }, one.text)));
  const way = h("input", { class: "command", "aria-label": "path", value: "/", spellcheck: "false", autocomplete: "off", onchange: () => open() });
  const choose = () => {
    isSecure.checked = ports.find((one) => one.port === port.value)?.isSecure ?? false;
    open();
  };
  let asked = 0;
  const open = async () => {
    asked += 1;
    const mine = asked;
    put(state, "opening");
    const target = `/api/v1/namespaces/${namespace}/${kind.plural}/${isSecure.checked ? "https" : "http"}:${name}:${port.value}/proxy`;
    try {
      const review = { apiVersion: "authentication.k8s.io/v1", kind: "SelfSubjectReview" };
      const { path } = await json("/console/pages", { method: "POST", query: { target }, body: review, signal });
      const address = path + way.value.replace(/^\/+/, "");
      // The API server's refusals are for this page to say, not for the frame.
      const tried = await fetch(address, { signal });
      const isAnswer = tried.ok || !tried.headers.get("content-type")?.startsWith("application/json");
      const status = isAnswer ? undefined : await tried.json().catch(() => undefined);
      tried.body?.cancel().catch(() => {});
      if (status?.kind === "Status") throw new Refusal(tried.status, status.message, status.reason);
      if (mine !== asked) return;
      put(frame, h("iframe", { class: "guest", title: `the page of ${name}`, sandbox: SANDBOX, referrerpolicy: "no-referrer", src: address }));
      put(state);
    } catch (error) {
      if (signal.aborted || mine !== asked) return;
      put(frame);
      put(state, /** @type {Error} */ (error).message);
    }
  };
  if (ports.length) queueMicrotask(choose);
  else put(state, `no port is declared; use kubectl port-forward ${kind.plural}/${quoted(name)} -n ${quoted(namespace)} 8080:PORT`);
  return h("section", { class: "fill" }, h("div", { class: "bar" }, port, h("label", null, isSecure, "https"), way, button("Reload", open), state), frame);
}
