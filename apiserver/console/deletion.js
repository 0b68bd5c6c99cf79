// The Delete dialog. It offers to keep dependents only for kinds where the garbage collector is all that would delete them.

import { call, findKind, json, path } from "./api.js";
import { ask, h, put } from "./dom.js";
import { toList } from "./places.js";

/** @typedef {import("./api.js").Kind} Kind */
/** @typedef {import("./api.js").Thing} Thing */

/** What `--cascade=orphan` keeps. @type {Record<string, string>} */
const DEPENDENTS = {
  "apps/deployments": "ReplicaSets and pods",
  "apps/replicasets": "pods",
  "apps/statefulsets": "pods",
  "apps/daemonsets": "pods",
  "batch/cronjobs": "Jobs and pods",
  "batch/jobs": "pods",
  "/replicationcontrollers": "pods",
};

/** What is lost besides the object. @type {Record<string, string>} */
const WARNINGS = {
  "/namespaces": "Every object in the namespace is deleted with it, and so is the data of its volumes unless their reclaim policy is Retain.",
  "apiextensions.k8s.io/customresourcedefinitions": "Every custom resource of this kind is deleted with it, in all namespaces.",
  "/persistentvolumeclaims": "The data is deleted too, unless the reclaim policy of the PersistentVolume is Retain.",
  "/persistentvolumes": "The data is deleted too, unless the reclaim policy is Retain.",
  "/nodes": "The pods on this node are deleted too.",
};

/** The kinds that are counted in a namespace. */
const COUNTED = [["pods", ""], ["persistentvolumeclaims", ""], ["secrets", ""], ["configmaps", ""], ["services", ""], ["deployments", "apps"], ["statefulsets", "apps"]];

/**
 * The kinds whose objects go with a Namespace or CustomResourceDefinition; nothing for other objects.
 * @param {string} resource
 * @param {Thing} thing
 */
function contentsOf(resource, thing) {
  if (resource === "/namespaces") return COUNTED.map(([plural, group]) => findKind(plural, group));
  if (resource === "apiextensions.k8s.io/customresourcedefinitions") return [findKind(thing.spec.names.plural, thing.spec.group)];
  return undefined;
}

/** @param {Kind} kind @param {string} [namespace] */
async function count(kind, namespace) {
  try {
    const list = await json(path(kind, namespace), { query: { limit: "1" }, accept: "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1" });
    const total = (list.items?.length ?? 0) + (list.metadata.remainingItemCount ?? 0);
    return total > 0 && h("li", null, total === 1 ? `1 ${kind.kind}` : `${total} ${kind.kind} objects`);
  } catch (error) {
    return h("li", null, `${kind.kind}: cannot be counted (${/** @type {Error} */ (error).message})`);
  }
}

/**
 * @param {Kind} kind
 * @param {Thing} thing
 * @returns {Promise<string | void>} what to tell the user
 */
export async function confirmAndDelete(kind, thing) {
  const { namespace, name, uid } = thing.metadata;
  const resource = `${kind.group}/${kind.plural}`;
  const contents = contentsOf(resource, thing);
  const counts = h("ul", { "aria-live": "polite" });
  const counted = (contents ?? []).flatMap((inner) => (inner ? [count(inner, resource === "/namespaces" ? name : undefined)] : []));
  Promise.all(counted).then((items) => put(counts, items));
  const pattern = name.replaceAll(".", "\\.");
  const content = [
    h("p", { class: WARNINGS[resource] && "bad" }, WARNINGS[resource] ?? "The objects that it owns are deleted too."),
    contents && [counts, h("label", null, `Type ${name} to confirm `, h("input", { name: "name", required: true, pattern, autocomplete: "off" }))],
    DEPENDENTS[resource] && h("label", null, h("input", { type: "checkbox", name: "orphan" }), ` Keep its ${DEPENDENTS[resource]} (--cascade=orphan)`),
  ];
  const typed = await ask(`Delete ${kind.kind} ${name}?`, content, "Delete", { isDangerous: true });
  if (!typed) return;
  const options = { apiVersion: "v1", kind: "DeleteOptions", propagationPolicy: typed.get("orphan") ? "Orphan" : "Background", preconditions: { uid } };
  await call(path(kind, namespace, name), { method: "DELETE", body: options });
  location.hash = toList(kind, { ns: namespace });
  return `${name} is being deleted`;
}
