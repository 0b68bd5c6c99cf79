// Who is logged in. The token is in the tab's session storage, and a new tab asks the open ones for it. It is never in a
// URL, and never in a cookie, which the browser would also send for other sites and to other ports of the host.

/** How to get the next OIDC token, and when. @typedef {{ endpoint: string, revocation?: string, client: string, issuer: string, refresh: string, due: number }} Renewal */
/** `id` is the same in all tabs that share a login. @typedef {{ id: string, token: string, renewal?: Renewal, namespace?: string }} Session */

const KEY = "session";
/** How long a new tab waits for the others before it shows the login form, in milliseconds. A later answer still counts. */
const ANSWER_TIMEOUT = 300;

/** @type {Session | null} */
let session = JSON.parse(sessionStorage.getItem(KEY) ?? "null");
const tabs = new BroadcastChannel(KEY);

/** Fires "shared" when another tab supplies a session, and "closed" when one logs out. */
export const sessionEvents = new EventTarget();

export const person = {
  name: "",
  /** @type {string[]} */
  groups: [],
  /** The namespace of the kubeconfig's context, or of a service account. */
  namespace: "",
};

/** @param {Session | null} next */
function store(next) {
  session = next;
  if (next) sessionStorage.setItem(KEY, JSON.stringify(next));
  else sessionStorage.removeItem(KEY);
}

let isAsking = false;
tabs.onmessage = (/** @type {MessageEvent} */ { data }) => {
  if (data.type === "ask") {
    if (session && person.name) tabs.postMessage({ type: "session", session });
  } else if (data.type === "session" && isAsking && !session && !person.name) {
    isAsking = false;
    store(data.session);
    sessionEvents.dispatchEvent(new Event("shared"));
  } else if (data.session.id === session?.id) {
    if (data.type === "renewed") store(data.session);
    if (data.type === "closed") sessionEvents.dispatchEvent(new Event("closed"));
  }
};

/** Asks the other tabs for their session, unless this tab has one. */
export async function findSession() {
  if (session) return;
  isAsking = true;
  tabs.postMessage({ type: "ask" });
  await new Promise((resolve) => {
    sessionEvents.addEventListener("shared", resolve, { once: true });
    setTimeout(resolve, ANSWER_TIMEOUT);
  });
}

/** @param {Headers} headers */
export function sign(headers) {
  if (session) headers.set("Authorization", `Bearer ${session.token}`);
}

/** Adds the token to a WebSocket's subprotocols, the only header that a page can set. @param {string[]} protocols */
export function signed(protocols) {
  if (!session) return protocols;
  const text = btoa(session.token).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
  return [`base64url.bearer.authorization.k8s.io.${text}`, ...protocols];
}

/**
 * Learns whose session this is. Without one, the browser's client certificate may identify the user.
 * @returns {Promise<boolean>} whether a user is logged in; rejects, and keeps the session, if the server is unavailable
 */
export async function identify() {
  const asked = session;
  const headers = new Headers({ "Content-Type": "application/json" });
  sign(headers);
  const body = JSON.stringify({ apiVersion: "authentication.k8s.io/v1", kind: "SelfSubjectReview" });
  const answer = await fetch("/apis/authentication.k8s.io/v1/selfsubjectreviews", { method: "POST", headers, body });
  if (answer.status >= 429) throw new Error(`The API server is unavailable (${answer.status}). Reload to try again.`);
  const user = answer.ok ? (await answer.json()).status?.userInfo : undefined;
  if (asked !== session) return identify();
  if (!user || user.username === "system:anonymous") {
    store(null);
    return false;
  }
  person.name = user.username;
  person.groups = user.groups ?? [];
  person.namespace = session?.namespace ?? /^system:serviceaccount:([^:]+):/.exec(user.username)?.[1] ?? "";
  return true;
}

/** @param {string} token @param {Renewal} [renewal] @param {string} [namespace] */
export async function logIn(token, renewal, namespace) {
  if (!/^[!-~]+$/.test(token.trim())) return false;
  store({ id: crypto.getRandomValues(new Uint32Array(2)).join(), token: token.trim(), renewal, namespace });
  return identify();
}

export const currentRenewal = () => session?.renewal;

/** @param {string} token @param {Renewal} renewal */
export function replaceToken(token, renewal) {
  if (!session) return;
  store({ ...session, token, renewal });
  tabs.postMessage({ type: "renewed", session });
}

/** @param {boolean} inAllTabs */
export function logOut(inAllTabs) {
  if (session && inAllTabs) tabs.postMessage({ type: "closed", session: { id: session.id } });
  isAsking = false;
  store(null);
  Object.assign(person, { name: "", groups: [], namespace: "" });
}

/** Exchanges the one-time code in a link of `keelson console`, and removes it from the address bar. */
export async function followLink() {
  const code = location.hash.replace("#login=", "");
  history.replaceState(null, "", `${location.pathname}#/`);
  const answer = await fetch("session", { method: "POST", body: code });
  if (!answer.ok) return false;
  const { token, namespace } = await answer.json();
  // A context without a namespace has this one.
  return logIn(token, undefined, namespace === "default" ? undefined : namespace);
}
