// HTTP requests to the centralized shop, through any of its entrances (edges, balancers).
//
// A session is a cookie, or a token where the browser keeps no cookies or the shop has several
// entrances, since a cookie is valid for only one. All tabs share the session. A staff token
// from the operator is for one tab.

import { NoAnswer, OutcomeUnknown, Refused } from "../errors.js";
import { inBrowser, inTab } from "../kept.js";
import { Servers } from "../servers.js";

export const CSRF = "chandlery csrf token";
export const SESSION = "chandlery session token";
export const TOKEN = "chandlery staff token";
export const WRITTEN = "X-Written"; // The time of the last write, so that reads see it.
const WRITTEN_UNTIL = "chandlery written until";
const WRITTEN_MS = 10_000; // Edges forward requests with that header, so it is sent only this long.
const USUAL_AGE_S = 4; // The catalogue may be this old without any failure.
const TIMEOUT_MS = 15_000;
const COMMIT_MS = 1_000; // A write waits for its commit, so it is late only after this long.
const NOTHING_DONE = ["overloaded", "database_unavailable", "shop_moved"]; // 5xx errors that had no effect.

export const tokenOf = () => inTab.get(TOKEN) ?? inBrowser.get(SESSION);
const currentSession = () => tokenOf() ?? inBrowser.get(CSRF);

export class Api {
  #entrances;
  #onSessionEnd;

  // See Servers for `onMove`.
  constructor(urls, onMove, onSessionEnd) {
    const others = urls.filter((url) => url !== location.origin);
    const all = ["", ...others].map((url) => ({ name: new URL(url, location.href).host, url }));
    this.#entrances = new Servers(all, onMove);
    this.#onSessionEnd = onSessionEnd;
  }

  get usesCookies() {
    return navigator.cookieEnabled && this.#entrances.all.length === 1;
  }

  // Reads, and writes that carry a reference, may be sent to several entrances. Any other write
  // is sent once, to an entrance that has just passed a health check.
  async ask(method, path, body = undefined) {
    const isRead = method === "GET";
    const isIdempotent = isRead || body?.reference || body?.orders;
    const entrances = isIdempotent ? this.#entrances.all : [await this.#entrances.responding(check)];
    const session = currentSession();
    const ask = (entrance) => {
      const answer = send(entrance.url + path, method, body);
      return this.#entrances.watch(entrance, answer, isRead ? undefined : TIMEOUT_MS);
    };
    const unknown = new OutcomeUnknown("the shop gave no certain answer");
    const first = this.#entrances.quickest(ask, entrances, isRead ? undefined : COMMIT_MS);
    const { found, failed, late } = await first.catch(() => {
      throw isRead ? new NoAnswer("the shop does not answer") : unknown;
    });
    if (!(found instanceof Refused)) return found;
    // A late 401 says nothing about a session that began after the request was sent.
    if (found.reason === "not_signed_in" && [session, null].includes(currentSession())) this.#onSessionEnd();
    // What one entrance refused may still be done through another.
    throw isRead || !(failed.size + late.length) ? found : unknown;
  }
}

// Throws NoAnswer unless the entrance reaches an app server. Only /api is open to other origins.
// The time of a write, however old, keeps an edge from responding out of its cache.
const check = (entrance) => send(`${entrance.url}/api/catalogue`, "GET", undefined, "1");

const recentWrite = () => (Date.now() < Number(inTab.get(WRITTEN_UNTIL)) ? inTab.get(WRITTEN) : null);

// During an outage, an app server gives the age of its last copy, and an edge marks its own.
const isStale = ({ headers }) => Number(headers.get("Age")) > USUAL_AGE_S || headers.get("X-Cache-Status") === "STALE";

// Returns the response's JSON or a Refused; throws NoAnswer. An old copy gets `isStale`.
async function send(url, method, body, lastWrite = recentWrite()) {
  const headers = new Headers();
  if (lastWrite) headers.set(WRITTEN, lastWrite);
  if (body !== undefined) headers.set("Content-Type", "application/json");
  const token = tokenOf();
  if (token && !/^[\w.~-]+$/.test(token)) return new Refused("not a token", "not_signed_in");
  if (token) headers.set("Authorization", `Bearer ${token}`);
  else if (method !== "GET") headers.set("X-CSRF-Token", inBrowser.get(CSRF) ?? "");
  try {
    const response = await fetch(url, {
      method,
      headers,
      cache: "no-cache", // The browser's copy could hide the customer's own purchase.
      body: body === undefined ? undefined : JSON.stringify(body),
      signal: AbortSignal.timeout(TIMEOUT_MS),
    });
    const { status } = response;
    const answer = status === 204 ? null : await response.json();
    const written = response.headers.get(WRITTEN);
    if (written) {
      inTab.set(WRITTEN, written);
      inTab.set(WRITTEN_UNTIL, String(Date.now() + WRITTEN_MS));
    }
    if (response.ok) return isStale(response) ? { ...answer, isStale: true } : answer;
    const { reason, message, placed } = answer.error;
    if (reason && (status < 500 || NOTHING_DONE.includes(reason)))
      return Object.assign(new Refused(message, reason), { placed });
  } catch {
    // There was no response, or not the shop's: a proxy's error page, or a truncated body.
  }
  throw new NoAnswer("the shop does not answer");
}
