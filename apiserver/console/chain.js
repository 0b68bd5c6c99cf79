// The path of a request, route → Service → endpoints → pods, with the first broken link marked.

import { findKind, json, listAll, path, poll } from "./api.js";
import { h, redraw } from "./dom.js";
import { icon } from "./icons.js";
import { each, linkTo, note, section } from "./widgets.js";
import { counted } from "./words.js";

/** @typedef {import("./api.js").Thing} Thing */
/** @typedef {import("./problems.js").Problem} Problem */
/** @typedef {{ route?: { kind: string, namespace: string, name: string, match: string }, namespace: string, service: string, port: string | number }} Backend */
/** @typedef {{ service?: Thing, slices?: Thing[], error?: import("./api.js").Refusal }} Target */
/** @typedef {{ kind: string, content: import("./dom.js").Child, fault?: string | false, isUnknown?: boolean }} Hop */

const ROUTES = ["ingresses.networking.k8s.io", "httproutes.gateway.networking.k8s.io", "grpcroutes.gateway.networking.k8s.io"];
const ROUTE_FAULTS = /^(IngressClassNotFound|NoAddress|NoGateway|(Route)?Rejected|GatewayNot|Certificate(Mismatch|Invalid))/;
/** With these, a request may or may not pass. */
const ROUTE_DOUBTS = /^(Misconfigured|Certificate)/;
const MAX_PATHS = 30;
const MAX_PODS = 3;

/** @param {string} kind @param {Thing} route @returns {Backend[]} */
function backendsOf(kind, { metadata: { namespace, name }, spec }) {
  /** @type {Backend[]} */
  const found = [];
  const add = (/** @type {string} */ match, /** @type {any} */ to) =>
    to &&
    found.push({
      route: { kind, namespace, name, match },
      namespace: to.namespace ?? namespace,
      service: to.name,
      port: to.port?.name ?? to.port?.number ?? to.port,
    });
  for (const rule of spec.rules ?? []) {
    for (const one of rule.http?.paths ?? []) add(`${rule.host ?? "*"}${one.path ?? ""}`, one.backend.service);
    for (const one of rule.backendRefs ?? [])
      if (one.kind === "Service") add(`${spec.hostnames?.join(", ") ?? "*"}${rule.matches?.[0]?.path?.value ?? ""}`, one);
  }
  add("Default backend", spec.defaultBackend?.service);
  return found;
}

/** The routes to a Service in its namespace, and its ports without one. @param {Thing} service @param {AbortSignal} signal @returns {Promise<Backend[]>} */
async function pathsTo({ metadata: { namespace, name }, spec }, signal) {
  const lists = ROUTES.flatMap((plural) => findKind(plural) ?? []).map(async (kind) =>
    (await listAll(path(kind, namespace), { signal }).catch(() => [])).flatMap((route) => backendsOf(kind.kind, route)),
  );
  const routed = (await Promise.all(lists)).flat().filter((backend) => backend.service === name && backend.namespace === namespace);
  const others = /** @type {any[]} */ (spec.ports ?? []).filter((own) => !routed.some(({ port }) => port === own.port || port === own.name));
  return [...routed, ...others.map(({ port }) => ({ namespace, service: name, port }))];
}

/** @param {Backend} backend @param {AbortSignal} signal @returns {Promise<Target>} */
function readTarget({ namespace, service }, signal) {
  return Promise.all([
    json(path({ group: "", version: "v1", plural: "services" }, namespace, service), { signal }),
    listAll(`/apis/discovery.k8s.io/v1/namespaces/${namespace}/endpointslices`, {
      query: { labelSelector: `kubernetes.io/service-name=${service}` },
      signal,
    }),
  ]).then(
    ([service, slices]) => ({ service, slices }),
    (error) => ({ error }),
  );
}

/** @param {Backend} backend @param {Target} target @param {Problem[]} problems @param {boolean} isServed a working gateway is known to serve the route @returns {Hop[]} */
function hopsOf({ route, namespace, service: name, port }, { service, slices = [], error }, problems, isServed) {
  const find = (/** @type {RegExp} */ reason, /** @type {string} */ kind, /** @type {string} */ name) =>
    problems.filter((one) => reason.test(one.reason) && [one.object, ...one.affects].some((object) => object.kind === kind && object.name === name));
  /** @type {Hop[]} */
  const hops = [];
  if (route) {
    const [problem] = find(ROUTE_FAULTS, route.kind, route.name).filter((one) => one.reason !== "Rejected" || one.object.kind === route.kind);
    const isUnknown = !isServed || find(ROUTE_DOUBTS, route.kind, route.name).length > 0;
    const content = [linkTo(route.kind, route.namespace, route.name), note(route.match)];
    hops.push({ kind: route.kind, content, fault: problem?.reason, isUnknown });
  }
  const title = [linkTo("Service", namespace, name), note(`port ${port}`)];
  if (!service)
    return [
      ...hops,
      error?.code === 404
        ? { kind: "Service", content: title, fault: "Does not exist" }
        : { kind: "Service", content: [title, note(error?.message)], isUnknown: true },
    ];
  if (service.spec.type === "ExternalName") return [...hops, { kind: "Service", content: [title, note(service.spec.externalName)], isUnknown: true }];
  if (`${namespace}/${name}` === "kube-system/kube-dns" && !service.spec.selector)
    return [...hops, { kind: "Service", content: [title, note("Served by kube-proxy on each node")], isUnknown: true }];
  const own = service.spec.ports?.find((/** @type {any} */ one) => one.port === port || one.name === port);
  const isRejected = find(/^Rejected/, "Service", name).length > 0;
  hops.push({ kind: "Service", content: title, fault: own ? isRejected && "Rejected by kube-proxy" : `Has no port ${port}` });
  if (!own) return hops;
  const serving = slices.filter((slice) => slice.ports?.some((/** @type {any} */ one) => (one.name ?? "") === (own.name ?? "")));
  // A dual-stack pod is in two slices.
  const endpoints = [
    ...new Map(serving.flatMap((slice) => slice.endpoints ?? []).map((one) => [one.targetRef?.name ?? one.addresses[0], one])).values(),
  ];
  const ready = endpoints.filter((one) => one.conditions?.ready !== false);
  const isAboutPort = (/** @type {Problem} */ problem) => problem.summary.split(/[ ,"]/).includes(String(own.targetPort));
  const wrongPort = find(/^WrongTargetPort/, "Service", name).some(isAboutPort) && `Wrong targetPort ${own.targetPort}`;
  const empty = !endpoints.length && (find(/^SelectorMatchesNothing/, "Service", name).length ? "The selector matches no pods" : "No endpoints");
  hops.push({
    kind: "Endpoints",
    content: [`${ready.length} of ${endpoints.length} ready`, note(`targetPort ${own.targetPort}`)],
    fault: wrongPort || empty,
  });
  const pod = (/** @type {any} */ one) => [
    linkTo("Pod", namespace, one.targetRef?.name),
    " ",
    h("small", { class: "quiet" }, one.addresses[0], !ready.includes(one) && " (not ready)"),
  ];
  const [blocked] = find(/^TrafficBlocked/, "Service", name).filter((problem) => typeof own.targetPort === "string" || isAboutPort(problem));
  const content = endpoints.length
    ? [each(endpoints.slice(0, MAX_PODS), pod), endpoints.length > MAX_PODS && note(`and ${endpoints.length - MAX_PODS} more`)]
    : "None";
  const refuses = find(/^ConnectionRefused/, "Service", name).some((problem) => typeof own.targetPort === "string" || isAboutPort(problem));
  const unreachable = route && find(/^BackendUnreachable/, "Service", name).length > 0 && "A gateway cannot connect";
  const failure = refuses ? "Connection refused" : unreachable;
  const fault = blocked ? `Blocked by NetworkPolicy ${blocked.object.name}` : !ready.length ? "No pod is ready" : failure;
  // Only the pods behind a selector and a route are tested.
  return [...hops, { kind: "Pod", content, fault, isUnknown: !route || !service.spec.selector }];
}

/** @param {Hop[]} hops @param {boolean} isDiagnosed */
function drawPath(hops, isDiagnosed) {
  const broken = hops.findIndex((hop) => hop.fault);
  const draw = (/** @type {Hop} */ hop, /** @type {number} */ at) => {
    const state = at === broken ? "broken" : !isDiagnosed || hop.isUnknown || (broken >= 0 && at > broken) ? "" : "reached";
    return h(
      "li",
      { class: state },
      h("span", { class: "hop" }, icon(hop.kind), hop.kind === "Pod" ? "Pods" : hop.kind),
      hop.content,
      at === broken && h("strong", { class: "bad" }, hop.fault),
      !state && (broken < 0 || at < broken) && h("small", { class: "quiet" }, "Not verified"),
    );
  };
  return h("ol", { class: "chain" }, hops.map(draw));
}

/** @param {import("./api.js").Kind} kind @param {() => Thing} current @param {AbortSignal} signal */
export function chainSection(kind, current, signal) {
  const isService = !kind.group && kind.kind === "Service";
  if (!isService && !ROUTES.includes(`${kind.plural}.${kind.group}`)) return undefined;
  const element = h("div");
  /** @type {Problem[]} */
  let problems = [];
  /** Links are green only if everything was checked. */
  let isDiagnosed = false;
  let isServed = false;
  let draw = () => {};
  poll(5, signal, async () => {
    const backends = isService ? await pathsTo(current(), signal) : backendsOf(kind.kind, current());
    /** @type {Map<string, Promise<Target>>} */
    const reads = new Map();
    const read = (/** @type {Backend} */ backend) => {
      const key = `${backend.namespace}/${backend.service}`;
      const target = reads.get(key) ?? readTarget(backend, signal);
      reads.set(key, target);
      return target;
    };
    const targets = await Promise.all(backends.slice(0, MAX_PATHS).map(read));
    draw = () => {
      const paths = targets.map((target, at) => drawPath(hopsOf(backends[at], target, problems, isServed), isDiagnosed));
      redraw(
        element,
        paths.length > 0 &&
          section("Request path", paths, backends.length > MAX_PATHS && note(`${counted(backends.length - MAX_PATHS, "more path")} in the YAML.`)),
      );
    };
    draw();
  });
  const update = (/** @type {import("./problems.js").Report[]} */ reports, /** @type {boolean} */ isComplete) => {
    problems = reports.flatMap((report) => report.problems);
    isDiagnosed = isComplete && reports.every((report) => !report.unchecked.length);
    isServed = reports.some((report) => report.tallies["keelson-gateway"]?.healthy > 0);
    draw();
  };
  return { element, update };
}
