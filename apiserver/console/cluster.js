// The cluster's name and color, from the ConfigMap kube-public/keelson-console.

import { call, json } from "./api.js";
import { ask, attempt, button, h, put } from "./dom.js";
import { note } from "./widgets.js";

const NAME = "keelson-console";
export const CONFIG_MAP = `/api/v1/namespaces/kube-public/configmaps/${NAME}`;
const RBAC = "rbac.authorization.k8s.io";
/** All have enough contrast with white text. */
const COLORS = new Map(Object.entries({ teal: "#0b7268", blue: "#1d5fd1", purple: "#7140c9", green: "#26742e", orange: "#ad4e00", red: "#c22a2a" }));

const cluster = { name: location.host, color: "teal" };
let pageTitle = "";

export const clusterButton = button("", () => attempt(rename), { class: "cluster", title: "Name this cluster" });

/** @param {string} title */
export function setTitle(title) {
  pageTitle = title;
  document.title = `${title} · ${cluster.name} · Keelson`;
}

export async function loadCluster() {
  const { data } = await json(CONFIG_MAP).catch(() => ({}));
  // Behind `keelson console`, the page's own address says nothing about the cluster.
  const address = async () => (await json("/api").catch(() => ({}))).serverAddressByClientCIDRs?.[0]?.serverAddress;
  cluster.name = data?.name || (location.protocol === "http:" && (await address())) || location.host;
  cluster.color = COLORS.has(data?.color) ? data.color : "teal";
  document.documentElement.style.setProperty("--cluster", COLORS.get(cluster.color) ?? "");
  put(clusterButton, cluster.name);
  setTitle(pageTitle);
}

async function rename() {
  const colors = [...COLORS.keys()].map((color) => h("option", { selected: color === cluster.color }, color));
  const fields = [
    h("label", { class: "field" }, "Name", h("input", { name: "name", value: cluster.name, required: true, maxlength: 40 })),
    h("label", { class: "field" }, "Color", h("select", { name: "color" }, colors)),
    note(`Saved in the ConfigMap kube-public/${NAME}, with a Role that lets all authenticated users read it.`),
  ];
  const form = await ask("Name this cluster", fields, "Save");
  if (!form) return;
  const apply = (/** @type {string} */ path, /** @type {object} */ object) =>
    call(path, {
      method: "PATCH",
      type: "application/apply-patch+yaml",
      query: { fieldManager: NAME, force: true },
      body: { metadata: { name: NAME }, ...object },
    });
  const grant = (/** @type {string} */ kind, /** @type {object} */ fields) =>
    apply(`/apis/${RBAC}/v1/namespaces/kube-public/${kind.toLowerCase()}s/${NAME}`, { apiVersion: `${RBAC}/v1`, kind, ...fields });
  await apply(CONFIG_MAP, { apiVersion: "v1", kind: "ConfigMap", data: Object.fromEntries(form) });
  await grant("Role", { rules: [{ apiGroups: [""], resources: ["configmaps"], resourceNames: [NAME], verbs: ["get"] }] });
  await grant("RoleBinding", {
    roleRef: { apiGroup: RBAC, kind: "Role", name: NAME },
    subjects: [{ apiGroup: RBAC, kind: "Group", name: "system:authenticated" }],
  });
  await loadCluster();
}
