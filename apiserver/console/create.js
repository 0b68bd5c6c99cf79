// Creates objects from a template, a file or pasted YAML.

import { Refusal, discover, findKind, json, kindOf, path } from "./api.js";
import { codeEditor } from "./code.js";
import { ask, button, h, put, tell } from "./dom.js";
import { link, selectedNamespaces, toObject } from "./places.js";
import { explainRejection } from "./rejection.js";
import { Schema } from "./schema.js";
import { TEMPLATES, template } from "./templates.js";
import { keep, kept, release } from "./workspace.js";
import { documents, headOf } from "./yaml.js";

/** The kind of a manifest, in the version that it names. @param {string} text */
function kindIn(text) {
  const head = headOf(text);
  const [kind, version] = [kindOf(head), /(?:^|\/)([a-z0-9-]+)$/.exec(head.apiVersion)?.[1]];
  return kind && version ? { ...kind, version } : undefined;
}

/** @param {string} text @param {string} namespace for a manifest without one @param {boolean} isDryRun @param {boolean} mayUpdate */
async function post(text, namespace, isDryRun, mayUpdate) {
  const head = headOf(text);
  if (!head.kind || !head.apiVersion) throw new Error("Each object needs apiVersion and kind.");
  if (!kindIn(text)) await discover();
  const kind = kindIn(text);
  if (!kind) throw new Error(`The cluster does not serve ${head.kind} in ${head.apiVersion}.`);
  const query = { fieldManager: "keelson-console", fieldValidation: "Strict", dryRun: isDryRun ? "All" : "" };
  const target = kind.namespaced ? head.namespace || namespace : "";
  const result = (/** @type {import("./api.js").Thing} */ { metadata }, /** @type {boolean} */ existed) => ({
    title: `${kind.kind} ${metadata.name}`,
    address: toObject(kind, metadata.namespace, metadata.name),
    existed,
  });
  try {
    return result(await json(path(kind, target), { method: "POST", type: "application/yaml", body: text, query }), false);
  } catch (error) {
    if (!mayUpdate || !head.name || !(error instanceof Refusal) || error.reason !== "AlreadyExists") throw error;
    const apply = { method: "PATCH", type: "application/apply-patch+yaml", body: text, query: { ...query, force: true } };
    return result(await json(path(kind, target, head.name), apply), true);
  }
}

/** @param {string[]} titles */
function confirmUpdate(titles) {
  const items = titles.map((title) => h("li", null, title));
  const text = "These objects exist. The fields in your text replace theirs, as with kubectl apply --server-side --force-conflicts.";
  return ask("Update existing objects?", [h("p", null, text), h("ul", { class: "names", tabindex: 0 }, items)], "Update", { isDangerous: true });
}

/** @param {import("./places.js").Place} place */
export function createView({ query }) {
  const [namespace = "default"] = selectedNamespaces();
  const [wanted, name] = [query.get("kind") ?? "Deployment", query.get("name") ?? "example"];
  const address = link(["create"], { ns: namespace, kind: wanted, name });
  const draft = kept(address);
  if (draft) return draft;

  const said = h("div", { class: "said", "aria-live": "polite" });
  let pristine = "";
  const submit = async () => {
    const pending = documents(editor.text.value);
    if (create.disabled || !pending.length) return;
    create.disabled = true;
    editor.text.readOnly = true;
    let current = pending[0];
    /** @type {string[]} */
    const created = [];
    try {
      // What follows a Namespace or CRD may depend on it, and cannot be tried before that exists.
      const barrier = pending.findIndex(({ text }) => ["Namespace", "CustomResourceDefinition"].includes(headOf(text).kind));
      /** The titles of the objects that exist, by their text. @type {Map<string, string>} */
      const existing = new Map();
      for (const [at, document] of pending.entries()) {
        current = document;
        const mayFail = barrier >= 0 && at > barrier;
        const trial = await post(current.text, namespace, true, true).catch((error) => (mayFail ? undefined : Promise.reject(error)));
        if (trial?.existed) existing.set(current.text, trial.title);
      }
      if (existing.size && !(await confirmUpdate([...existing.values()]))) return;
      for (current of pending) {
        const object = await post(current.text, namespace, false, existing.has(current.text));
        created.push(object.address);
        tell(`${object.title} ${object.existed ? "updated" : "created"}`);
      }
      release(address);
      location.hash = created[0];
    } catch (error) {
      if (created.length) {
        editor.set(
          pending
            .slice(created.length)
            .map(({ text }) => text)
            .join("---\n"),
        );
        current = { ...current, line: 0 };
      }
      const { sentences, problems } = explainRejection(/** @type {Error} */ (error), current);
      put(
        said,
        sentences.map((text) => h("p", { class: "bad" }, text)),
        h("p", null, created.length ? `Created ${created.length} of ${pending.length}. The editor now holds the rest.` : "Nothing was created."),
      );
      editor.reject(problems);
    } finally {
      create.disabled = false;
      editor.text.readOnly = false;
    }
  };
  const schemaOf = async (/** @type {string} */ text) => {
    const kind = kindIn(text);
    return kind && Schema.of(kind);
  };
  const editor = codeEditor({ label: "new objects as YAML", schemaOf, submit });
  const replace = async (/** @type {string} */ text) => {
    if (editor.text.value !== pristine && !(await ask("Replace your text?", null, "Replace", { isDangerous: true }))) return;
    pristine = text.replaceAll("\r\n", "\n");
    editor.set(pristine);
    put(said);
  };
  const useTemplate = () => {
    const kind = findKind(choice.value);
    if (kind) replace(template(kind, namespace, name));
  };
  const choice = h(
    "select",
    { onchange: useTemplate },
    [...new Set([...TEMPLATES.keys(), wanted])].map((kind) => h("option", { selected: kind === wanted }, kind)),
  );
  const picker = h("input", { type: "file", hidden: true, accept: ".yaml,.yml,.json", "aria-label": "manifest file" });
  picker.addEventListener("change", () => picker.files?.[0]?.text().then(replace));
  const create = button("Create", submit, { class: "primary", title: "Ctrl+S" });
  const element = h(
    "main",
    { class: "page fill" },
    h(
      "header",
      { class: "bar" },
      h("h1", null, "Create objects"),
      h("label", null, "Template ", choice),
      button("Open file", () => picker.click()),
      picker,
      create,
    ),
    h("p", { class: "quiet" }, `Separate objects with ---. Those without a namespace go to ${namespace}.`),
    said,
    editor.element,
  );
  editor.text.addEventListener("input", () =>
    editor.text.value === pristine ? release(address) : keep(address, { type: "edit", name: "new objects", element }),
  );
  useTemplate();
  return element;
}
