// Loads the pages of objects and the editor when one is first opened, which keeps them out of the first view.
//
// The server puts its version of the console into the names of the modules that index.html does not list. After an
// upgrade, the import therefore fails instead of mixing two releases.

import { button, h, put } from "./dom.js";
import { note } from "./widgets.js";

// All at once, so that no unsaved edit or terminal exists yet when a failure calls for a reload.
async function load() {
  const [{ createView }, { objectView }] = await Promise.all([import("./create.js"), import("./object.js")]);
  return { createView, objectView };
}

/** @typedef {Awaited<ReturnType<typeof load>>} Views */

/** @type {Views | undefined} */
let views;

// Browsers remember a failed import, so only a reload tries again.
const failureView = () =>
  h(
    "main",
    { class: "page stack" },
    h("h1", null, "Cannot load this page"),
    h("p", { role: "alert" }, "The cluster was upgraded since you opened the console, or the connection failed."),
    h(
      "p",
      null,
      button("Reload", () => location.reload(), { class: "primary" }),
    ),
  );

/**
 * Like `put`, for one of these views.
 * @param {Element} element
 * @param {(views: Views) => import("./dom.js").Child} draw
 * @param {AbortSignal} signal aborted when the user has gone elsewhere
 */
export function putLazily(element, draw, signal) {
  if (views) return put(element, draw(views));
  put(element, h("main", { class: "page" }, note("Loading…")));
  load().then(
    (loaded) => {
      views = loaded;
      if (!signal.aborted) put(element, draw(loaded));
    },
    (error) => {
      console.warn(error);
      if (!signal.aborted) put(element, failureView());
    },
  );
}
