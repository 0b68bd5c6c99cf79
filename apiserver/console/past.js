// Metrics from before the page was opened. The API keeps none, so they come from the Prometheus that the ConfigMap kube-public/keelson-console
// names. It is queried through the API server, with the user's permissions.

import { findKind, json, path } from "./api.js";
import { CONFIG_MAP } from "./cluster.js";

/** How many points a chart has. */
export const POINTS = 120;

/** @typedef {{ label: string, show: "cores" | "size" | "rate", limit?: "cpu" | "memory", query: string }} Series */
/** @typedef {{ kind: "nodes" | "pods", namespace?: string, name?: string }} Subject */

/** @type {string | undefined} */
let known;

/** Where the cluster's Prometheus is asked, if there is one that the person may see. */
export async function prometheus() {
  known ??= await find().catch(() => undefined);
  return known;
}

/** Somebody else may log in. */
export function forgetPrometheus() {
  known = undefined;
}

async function find() {
  const services = findKind("services", "");
  if (!services) return undefined;
  const { data } = await json(CONFIG_MAP).catch((error) => {
    if (error.code === 404 || error.code === 403) return {};
    throw error;
  });
  let service;
  if (data?.prometheus === undefined) {
    // Any tenant can set this label, so a second Service with it must not win.
    const { items } = await json(path(services), { query: { labelSelector: "keelson.dev/prometheus=true" } });
    if (items?.length === 1) [service] = items;
  } else {
    const [namespace, name] = data.prometheus.trim().split("/");
    if (namespace && name) service = await json(path(services, namespace, name));
  }
  const ports = service?.spec?.ports ?? [];
  const port = ports.find((/** @type {any} */ one) => /^(https?-?)?web$|^https?$/.test(one.name ?? "")) ?? ports[0];
  if (!port) return undefined;
  const scheme = port.appProtocol === "https" || /^https/.test(port.name ?? "") ? "https" : "http";
  return path(services, service.metadata.namespace, `${scheme}:${service.metadata.name}:${port.port}`, "proxy/api/v1/query_range");
}

/** A value in a query. @param {string} text */
const quoted = (text) => JSON.stringify(text);

/**
 * What is asked about a pod, a node or all nodes: cAdvisor's figures, with the label `node` that deploy/prometheus and others give them. Pure.
 * @param {Subject} of
 * @param {number} window seconds over which a rate is taken
 * @returns {Series[]}
 */
export function seriesOf(of, window) {
  const own =
    of.kind === "pods"
      ? `namespace=${quoted(of.namespace ?? "")},pod=${quoted(of.name ?? "")}`
      : `id="/"${of.name ? `,node=${quoted(of.name)}` : ""}`;
  const containers = of.kind === "pods" ? `${own},container!="",container!="POD"` : own;
  const rate = (/** @type {string} */ name, /** @type {string} */ labels) => `sum(rate(${name}{${labels}}[${window}s]))`;
  return [
    { label: "CPU", show: "cores", limit: "cpu", query: rate("container_cpu_usage_seconds_total", containers) },
    { label: "Memory", show: "size", limit: "memory", query: `sum(container_memory_working_set_bytes{${containers}})` },
    { label: "Received", show: "rate", query: rate("container_network_receive_bytes_total", own) },
    { label: "Sent", show: "rate", query: rate("container_network_transmit_bytes_total", own) },
    { label: "Disk", show: "size", query: `sum(container_fs_usage_bytes{${containers}})` },
  ];
}

/**
 * The values of a query over the last seconds, one for each point; NaN where there was none.
 * @param {string} address
 * @param {string} query
 * @param {number} span
 * @param {AbortSignal} signal
 * @returns {Promise<import("./chart.js").Point[]>}
 */
export async function range(address, query, span, signal) {
  const step = span / (POINTS - 1);
  const end = Date.now() / 1000;
  const start = end - span;
  const answer = await json(address, { query: { query, start: start.toFixed(3), end: end.toFixed(3), step: step.toFixed(3) }, signal });
  const values = new Array(POINTS).fill(Number.NaN);
  for (const [time, value] of answer.data?.result?.[0]?.values ?? []) {
    const at = Math.round((time - start) / step);
    if (at >= 0 && at < POINTS) values[at] = Number(value);
  }
  return values.map((value, at) => ({ time: 1000 * (start + at * step), value }));
}
