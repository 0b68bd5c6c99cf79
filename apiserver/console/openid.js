// Login with OpenID Connect: the authorization code flow with PKCE (RFC 7636), and token renewal.

import { currentRenewal, logIn, replaceToken } from "./session.js";

/** @typedef {{ issuers: string[], client: string, scopes: string }} Ways */
/** @typedef {{ issuer: string, verifier: string, state: string, nonce: string, back: string }} Trip */

const TRIP = "login";

/** @param {Uint8Array} bytes */
const coded = (bytes) =>
  btoa(String.fromCharCode(...bytes))
    .replaceAll("+", "-")
    .replaceAll("/", "_")
    .replaceAll("=", "");
const random = () => coded(crypto.getRandomValues(new Uint8Array(32)));
const here = () => `${location.origin}${location.pathname}`;

/** The issuers that the cluster believes. @returns {Promise<Ways>} */
export async function ways() {
  // `keelson console` logs in by itself, and has no address that an issuer knows.
  const answer = location.protocol === "https:" ? await fetch("login") : undefined;
  return answer?.ok ? answer.json() : { issuers: [], client: "", scopes: "" };
}

/** What an issuer says of itself. @param {string} issuer */
async function discover(issuer) {
  const answer = await fetch(`${issuer.replace(/\/$/, "")}/.well-known/openid-configuration`).catch(() => undefined);
  if (!answer?.ok) throw new Error(`Cannot reach ${issuer} from this page. Check that it allows the origin ${location.origin} (CORS).`);
  const document = await answer.json();
  if (document.issuer !== issuer) throw new Error(`The discovery document of ${issuer} names a different issuer: ${document.issuer}`);
  return document;
}

/** Goes to the issuer. @param {Ways} known @param {string} issuer */
export async function leaveFor(known, issuer) {
  const { authorization_endpoint: endpoint } = await discover(issuer);
  const trip = { issuer, verifier: random(), state: random(), nonce: random(), back: location.hash };
  const challenge = coded(new Uint8Array(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(trip.verifier))));
  const url = new URL(endpoint);
  if (url.protocol !== "https:") throw new Error(`The authorization endpoint of ${issuer} does not use TLS`);
  const asked = {
    response_type: "code",
    client_id: known.client,
    redirect_uri: here(),
    scope: known.scopes,
    state: trip.state,
    nonce: trip.nonce,
    code_challenge: challenge,
    code_challenge_method: "S256",
  };
  for (const [name, value] of Object.entries(asked)) url.searchParams.set(name, value);
  sessionStorage.setItem(TRIP, JSON.stringify(trip));
  location.assign(url);
}

/** @param {string} token */
export function claimsOf(token) {
  const text = atob(token.split(".")[1].replaceAll("-", "+").replaceAll("_", "/"));
  return JSON.parse(new TextDecoder().decode(Uint8Array.from(text, (character) => character.charCodeAt(0))));
}

/**
 * What is wrong with the way back from the issuer. Its signature the API server checks.
 * @param {any} claims
 * @param {{ issuer: string, client: string, nonce?: string }} expected
 */
export function objection(claims, { issuer, client, nonce }) {
  const audience = [claims.aud].flat();
  if (claims.iss !== issuer) return "the token has the wrong issuer";
  if (!audience.includes(client) || (claims.azp && claims.azp !== client)) return "the token has the wrong audience";
  if (nonce !== undefined && claims.nonce !== nonce) return "the token has the wrong nonce";
  return "";
}

/** @param {string} endpoint @param {Record<string, string>} form */
async function ask(endpoint, form) {
  const answer = await fetch(endpoint, { method: "POST", body: new URLSearchParams(form) }).catch(() => undefined);
  if (!answer) throw new Error(`Cannot reach ${endpoint}; this page may connect only to the issuer's own origin`);
  const said = await answer.json().catch(() => ({}));
  if (!answer.ok || !said.id_token) throw new Error(said.error_description ?? said.error ?? `the token request failed: ${answer.status}`);
  return said;
}

/** Whether the address is that of the way back from an issuer. */
export const isBack = () => ["code", "error"].some((name) => new URLSearchParams(location.search).has(name));

/**
 * Ends the way: takes the code out of the address, and has the token for it.
 * @returns {Promise<boolean>} whether somebody is logged in
 */
export async function arrive() {
  const given = new URLSearchParams(location.search);
  const kept = sessionStorage.getItem(TRIP);
  sessionStorage.removeItem(TRIP);
  /** @type {Trip | undefined} */
  const trip = kept ? JSON.parse(kept) : undefined;
  history.replaceState(null, "", `${location.pathname}${trip?.back || "#/"}`);
  // Somebody else's code would log the person in as somebody else.
  if (!trip || given.get("state") !== trip.state) throw new Error("This login was not started here. Try again.");
  if (given.has("iss") && given.get("iss") !== trip.issuer) throw new Error("The response came from a different issuer.");
  const code = given.get("code");
  if (!code) throw new Error(given.get("error_description") ?? given.get("error") ?? "The issuer returned no authorization code.");
  const { client } = await ways();
  const { token_endpoint: endpoint, revocation_endpoint: revocation } = await discover(trip.issuer);
  const said = await ask(endpoint, { grant_type: "authorization_code", code, redirect_uri: here(), client_id: client, code_verifier: trip.verifier });
  const wrong = objection(claimsOf(said.id_token), { issuer: trip.issuer, client, nonce: trip.nonce });
  if (wrong) throw new Error(`Login failed: ${wrong}.`);
  const renewal = said.refresh_token && { endpoint, revocation, client, issuer: trip.issuer, refresh: said.refresh_token, due: renewalTime(said.id_token) };
  if (!(await logIn(said.id_token, renewal))) throw new Error("The API server rejected the issuer's token.");
  return true;
}

/** By this computer's clock, which may differ from the issuer's. @param {string} token */
function renewalTime(token) {
  const { iat, exp } = claimsOf(token);
  return Date.now() + 1000 * Math.min(Math.max(10, (exp - iat) * 0.8), 86400);
}

/**
 * Revokes a refresh token (RFC 7009), which may otherwise stay valid for weeks. Logging out does not depend on it.
 * @param {import("./session.js").Renewal | undefined} renewal
 */
export function revoke(renewal) {
  if (!renewal?.revocation) return;
  const body = new URLSearchParams({ token: renewal.refresh, token_type_hint: "refresh_token", client_id: renewal.client });
  // The request must outlive a tab that is closed right away.
  fetch(renewal.revocation, { method: "POST", body, keepalive: true }).catch(() => undefined);
}

let retryAt = 0;

/** Replaces the token before it expires. If the issuer refuses, the session ends with its token. */
export async function renewIfDue() {
  const due = currentRenewal();
  if (!due || due.due > Date.now()) return;
  // A refresh token may be valid only once, so one tab uses it and tells the others.
  await navigator.locks.request("renewal", async () => {
    if (currentRenewal() !== due || retryAt > Date.now()) return;
    const said = await ask(due.endpoint, { grant_type: "refresh_token", refresh_token: due.refresh, client_id: due.client }).catch(() => undefined);
    // The user logged out during the request.
    if (said?.refresh_token && !currentRenewal()) revoke({ ...due, refresh: said.refresh_token });
    if (!said || currentRenewal() !== due || objection(claimsOf(said.id_token), due)) {
      retryAt = Date.now() + 30000;
      return;
    }
    replaceToken(said.id_token, { ...due, refresh: said.refresh_token ?? due.refresh, due: renewalTime(said.id_token) });
    // Lets the message reach the other tabs before the lock does.
    await new Promise((resolve) => setTimeout(resolve, 500));
  });
}

setInterval(renewIfDue, 5000);
