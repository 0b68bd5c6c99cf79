// The shell of the console: the session's start and end, the frame, the keys, and which view is shown.

import { discover, ended, findKind, follow, forgetRights } from "./api.js";
import { clusterButton, loadCluster, setTitle } from "./cluster.js";
import { systemView } from "./components.js";
import { button, h, inform, put } from "./dom.js";
import { askForHome, findHome } from "./home.js";
import { icon } from "./icons.js";
import { putLazily } from "./lazy.js";
import { kindsView, listView } from "./list.js";
import { loginView } from "./login.js";
import { drawMenu, kindsMenu } from "./menu.js";
import { arrive, isBack, renewIfDue, revoke } from "./openid.js";
import { overview } from "./overview.js";
import { openPalette } from "./palette.js";
import { forgetPrometheus } from "./past.js";
import { adjust, groupOf, link, read, selectedNamespaces } from "./places.js";
import { currentRenewal, findSession, followLink, identify, logOut, person, sessionEvents } from "./session.js";
import { volumesView } from "./volumes.js";
import { releaseAll, workspaceMenu } from "./workspace.js";

const SHORTCUTS = [
  [":", "Go to a kind, namespace or object"],
  ["/", "Filter or search"],
  ["n", "Select namespaces"],
  ["c", "Create an object"],
  ["↑ ↓ j k", "Move in a list"],
  ["Space", "Select a row"],
  ["Enter", "Open a row"],
  ["d y l s", "Details, YAML, logs or shell of a row or object"],
  ["Shift+Esc", "Leave the terminal"],
  ["Esc", "Leave the editor, or go back"],
];

const app = /** @type {HTMLElement} */ (document.getElementById("app"));
const content = h("div", { class: "content", tabindex: -1 });
const create = h("a", { class: "button primary", "data-key": "c", "aria-label": "Create" }, icon("plus"), h("span", { class: "wide" }, "Create"));
const suggestions = h("datalist", { id: "namespaces" });
const namespaceField = h("input", {
  list: "namespaces",
  placeholder: "All namespaces",
  "aria-label": "namespaces, separated by commas",
  "data-key": "n",
  onchange: () => {
    const [{ parts }, ns] = [read(location.hash), namespaceField.value.replace(/\s/g, "")];
    if (parts[0] === "object") {
      location.hash = link(["list", parts[1], parts[2]], { ns });
    } else {
      adjust({ ns });
      show();
    }
  },
});

/** @type {Set<string>} */
const namespaces = new Set();
let view = new AbortController();
/** Set while the frame is shown. @type {AbortController | undefined} */
let running;
/** The namespace of a user who cannot see the whole cluster, or nothing until that user has chosen one. @type {string | undefined} */
let home = "";
let previousUser = "";

async function show() {
  view.abort();
  view = new AbortController();
  const { signal } = view;
  if (home && !selectedNamespaces().length) adjust({ ns: home });
  const place = read(location.hash);
  const [type, group, plural, space, name, tab] = place.parts;
  // The kind may have been defined since the last discovery.
  if (type === "kinds" || (plural && !findKind(plural, groupOf(group)))) await discover().catch(() => {});
  if (signal.aborted) return;
  const ns = selectedNamespaces().join(",");
  namespaceField.value = ns;
  create.href = link(["create"], { ns: type === "object" && space !== "-" ? space : ns, kind: type === "list" && plural ? findKind(plural, groupOf(group))?.kind : "" });
  create.hidden = type === "create";
  drawMenu(place.parts, ns);
  setTitle([name ?? plural ?? type ?? "Overview", tab].filter(Boolean).join(" "));
  if (type === "list" && plural) put(content, listView(place, signal));
  else if (type === "object" && name) putLazily(content, ({ objectView }) => objectView(place, signal), signal);
  else if (type === "create") putLazily(content, ({ createView }) => createView(place), signal);
  else if (type === "system") put(content, systemView(signal));
  else if (type === "volumes") put(content, volumesView(signal));
  else if (!type && !ns && home === undefined) put(content, askForHome(setHome));
  else put(content, type === "kinds" ? kindsView() : overview(signal));
  content.scrollTop = 0;
  content.focus();
}

/** @param {string} namespace */
function setHome(namespace) {
  home = namespace;
  namespaces.add(namespace);
  show();
}

/** @param {KeyboardEvent} event */
function onKey(event) {
  if (!running || document.querySelector("dialog[open]")) return;
  const isTyping = /** @type {HTMLElement} */ (event.target).matches("textarea, select, input:not([type=checkbox])");
  if ((event.key === "k" && (event.ctrlKey || event.metaKey)) || (event.key === ":" && !isTyping)) {
    event.preventDefault();
    openPalette([...namespaces]);
    return;
  }
  if (isTyping || event.defaultPrevented || event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.key === "?")
    inform(
      "Keyboard shortcuts",
      h(
        "dl",
        null,
        SHORTCUTS.map(([key, text]) => [h("dt", null, h("kbd", null, key)), h("dd", null, text)]),
      ),
    );
  if (event.key === "Escape") history.back();
  const target = /** @type {HTMLElement | null} */ (document.querySelector(`[data-key="${CSS.escape(event.key)}"]`));
  if (!target) return;
  event.preventDefault();
  if (target.matches("a")) target.click();
  else target.focus();
}

/** @param {AbortSignal} signal */
function followNamespaces(signal) {
  const draw = () =>
    put(
      suggestions,
      [...namespaces].sort().map((value) => h("option", { value })),
    );
  namespaces.clear();
  follow(
    "/api/v1/namespaces",
    { signal },
    {
      page(list) {
        for (const one of list.items ?? []) namespaces.add(one.metadata.name);
        draw();
      },
      event(type, one) {
        namespaces[type === "DELETED" ? "delete" : "add"](one.metadata.name);
        draw();
      },
    },
  ).catch(() => {
    if (home) namespaces.add(home);
    draw();
  });
}

async function start() {
  // Drafts outlive an expired session, but only for the same user.
  if (previousUser !== person.name) releaseAll();
  previousUser = person.name;
  [home] = await Promise.all([findHome(), discover(), loadCluster()]);
  running?.abort();
  running = new AbortController();
  followNamespaces(running.signal);
  const toggleMenu = (/** @type {boolean | undefined} */ isOpen) =>
    menuButton.setAttribute("aria-expanded", String(document.body.classList.toggle("with-menu", isOpen)));
  const menuButton = button(icon("menu"), () => toggleMenu(undefined), { class: "menu-button", "aria-label": "menu", "aria-expanded": false });
  put(
    app,
    h(
      "header",
      { class: "top" },
      button("Skip to content", () => content.focus(), { class: "skip" }),
      menuButton,
      clusterButton,
      namespaceField,
      suggestions,
      button([icon("search"), h("span", { class: "wide" }, "Go to"), h("kbd", { class: "wide" }, ":")], () => openPalette([...namespaces]), {
        class: "go",
        "aria-label": "Go to",
      }),
      create,
    ),
    h(
      "nav",
      { class: "menu", "aria-label": "main", onclick: () => toggleMenu(false) },
      h("a", { class: "brand", href: "#/" }, h("img", { src: "icon.svg", alt: "", width: 28, height: 28 }), "Keelson"),
      h("div", { class: "scroll" }, workspaceMenu, kindsMenu),
      h(
        "div",
        { class: "who" },
        h("span", { title: [person.name, ...person.groups].join("\n") }, person.name.replace("system:serviceaccount:", "")),
        button("Log out", () => {
          revoke(currentRenewal());
          leave(false);
        }),
      ),
    ),
    content,
  );
  await show();
}

/** @param {boolean} hasExpired */
function leave(hasExpired) {
  view.abort();
  running?.abort();
  running = undefined;
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
  releaseAll(hasExpired ? "terminal" : undefined);
  forgetPrometheus();
  forgetRights();
  logOut(!hasExpired);
  put(content);
  put(app, loginView(hasExpired ? "Your session has expired." : "", start));
}

async function resume() {
  await findSession();
  await renewIfDue();
  return identify();
}

async function enter() {
  const hasLink = location.hash.startsWith("#login=");
  try {
    if (isBack() ? await arrive() : (hasLink && (await followLink())) || (await resume())) return await start();
    put(app, loginView(hasLink ? "This link was already used. Press Enter in `keelson console` for a new one." : "", start));
    sessionEvents.addEventListener("shared", enter, { once: true });
  } catch (error) {
    put(app, loginView(/** @type {Error} */ (error).message, start));
  }
}

addEventListener("hashchange", () => (location.hash.startsWith("#login=") ? enter() : running && show()));
addEventListener("keydown", onKey);
ended.addEventListener("ended", async () => {
  // After the computer has slept, the token may only be overdue for renewal.
  await renewIfDue();
  if (running && !(await identify().catch(() => true))) leave(true);
});
sessionEvents.addEventListener("closed", () => leave(false));
await enter();
