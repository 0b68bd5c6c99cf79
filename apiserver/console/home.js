// The namespace in which a user starts who cannot see the whole cluster.

import { PODS, may } from "./api.js";
import { h, put } from "./dom.js";
import { person } from "./session.js";
import { note } from "./widgets.js";

const storageKey = () => `namespace/${person.name}`;

/** @returns {Promise<string | undefined>} empty for a user who sees all namespaces, and nothing if the user must be asked */
export async function findHome() {
  if (await may("list", PODS)) return "";
  for (const namespace of [person.namespace, localStorage.getItem(storageKey()), "default"]) {
    if (namespace && (await may("list", PODS, namespace))) return namespace;
  }
  return undefined;
}

/** Kubernetes cannot list the namespaces that a user has access to. @param {(namespace: string) => void} chosen */
export function askForHome(chosen) {
  const field = h("input", { required: true, list: "namespaces", autocomplete: "off" });
  const message = h("p", { class: "bad", role: "alert" });
  const submit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    const namespace = field.value.trim();
    if (!(await may("list", PODS, namespace))) return put(message, `You do not have permission to list pods in ${namespace}.`);
    localStorage.setItem(storageKey(), namespace);
    chosen(namespace);
  };
  return h(
    "main",
    { class: "login box" },
    h("h1", null, "Choose your namespace"),
    note("Your access is limited to some namespaces. This browser remembers your choice, and the top bar selects others."),
    h("form", { onsubmit: submit }, h("label", { class: "field" }, "Namespace", field), h("button", { class: "primary" }, "Open")),
    message,
  );
}
