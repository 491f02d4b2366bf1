// Hedged requests to interchangeable servers: a chain's nodes, or a shop's entrances. If one is
// late, the next is asked too, and the first response wins. A silent server moves to the back of
// the list, so it costs a short delay rather than a timeout.
//
// As in the benchmark's clients, a server counts as down until it responds again. Browsers
// throttle the timers of hidden tabs, so servers are checked on demand, not in the background.

import { NoAnswer } from "./errors.js";
import { inTab } from "./kept.js";

const LATE_MS = 300;
const SILENCE_MS = 1_000; // A server that is silent for this long is reported as down.
const SLOWER = 4; // A server is late only if it takes this many times the usual latency.
const LONGEST_MS = 3_000; // The longest wait that SLOWER may cause.
const FAR_MS = 50; // The first server loses its place if it is this much slower, and twice as slow.
const MAX_SERVERS = 16;
const PREFERRED = "chandlery server"; // The first server's URL, in sessionStorage.
const MOVED =
  "One of the shop's computers is out of order. This page now uses another one, so you can carry on.";

export class Servers {
  #down = new Set(); // The URLs of the servers that count as down.
  #first;
  #named; // The server that the page last reported as the current one.
  #reported = new Map(); // By server that the page reports as out of order: whether it has lied.
  #moved;
  #usual = wayHere(); // The moving average of the fastest response, in milliseconds.
  #took = new Map(); // By URL: the latency of the last request that went to all servers.

  // `all` is [{name, url}], the preferred one first unless this tab has switched to another.
  // `moved(words, names)` reports a switch, for shoppers and with the servers' names. Both are
  // empty when the first server is used again, or when the silent servers respond after all.
  constructor(all, moved) {
    const preferred = all.find(({ url }) => url === inTab.get(PREFERRED)) ?? all[0];
    this.all = [preferred, ...all.filter((server) => server !== preferred)];
    this.#first = this.#named = preferred;
    this.#moved = moved;
  }

  add(server) {
    const isKnown = this.all.some(({ url }) => url === server.url);
    if (!isKnown && this.all.length < MAX_SERVERS) this.all.push(server);
  }

  // The number of servers that do not count as down.
  get present() {
    return this.all.filter(({ url }) => !this.#down.has(url)).length;
  }

  isDown({ url }) {
    return this.#down.has(url);
  }

  // `wait`, or longer if all servers or this computer are slow, since more requests would make that
  // worse.
  patience(wait) {
    return Math.max(wait, Math.min(SLOWER * this.#usual, LONGEST_MS));
  }

  // Resolves to {found, failed, late}: the first result of `ask(server)`, the errors so far by
  // server, and the servers that have not responded yet. Rejects with the errors if all fail. The
  // wait doubles before each further server.
  async quickest(ask, servers = this.all, wait = LATE_MS) {
    const first = await hedged(servers, ask, this.patience(wait));
    const { late, took } = first;
    this.#usual += (took - this.#usual) / 8;
    this.all = [...this.all.filter((server) => !late.includes(server)), ...late];
    inTab.set(PREFERRED, this.all[0].url);
    return first;
  }

  // The first server that passes the health check `check(server)`, for a request that must not be
  // sent twice. If none passes, this is the preferred server.
  async responding(check) {
    if (this.all.length === 1) return this.all[0];
    const checked = this.quickest((server) => this.watch(server, check(server)).then(() => server));
    return checked.then(
      ({ found }) => found,
      () => this.all[0],
    );
  }

  // Records the latency of a request that went to all servers, and prefers the nearest.
  timed(server, took) {
    this.#took.set(server.url, took);
    const [first] = this.all;
    const told = this.all.filter(({ url }) => this.#took.has(url));
    const [nearest] = told.sort((a, b) => this.#took.get(a.url) - this.#took.get(b.url));
    const least = this.#took.get(nearest.url);
    if (!(this.#took.get(first.url) > Math.max(2 * least, least + FAR_MS))) return;
    this.all = [nearest, ...this.all.filter((other) => other !== nearest)];
    if (this.#named === first) this.#named = nearest;
  }

  // Awaits a server's response, and reports the server as down while it is silent.
  async watch(server, answer, silence = SILENCE_MS) {
    const rest = () => {
      this.#down.add(server.url);
      this.demote(server);
    };
    const timer = setTimeout(rest, this.patience(silence));
    try {
      const found = await answer;
      this.#heardFrom(server);
      return found;
    } catch (error) {
      if (error instanceof NoAnswer) rest();
      throw error;
    } finally {
      clearTimeout(timer);
    }
  }

  // Withdraws the report about a server that was only slow, or that is back.
  #heardFrom(server) {
    this.#down.delete(server.url);
    if (this.#reported.get(server) !== false) return;
    this.#reported.delete(server);
    if (!this.#reported.size) this.#moved("", "");
  }

  // Moves a server to the back of the list, if there are others.
  demote(server, hasLied = false) {
    this.#took.delete(server.url);
    const others = this.all.filter((other) => other !== server);
    if (!others.length) return;
    this.all = [...others, server];
    if (this.#named !== server) return;
    const [next] = others;
    this.#named = next;
    const why = hasLied ? "sent a response that it cannot prove" : "does not answer";
    if (next === this.#first) this.#reported.clear();
    else this.#reported.set(server, hasLied);
    if (!this.#reported.size) this.#moved("", "");
    else this.#moved(MOVED, `${server.name} ${why}: ${next.name} is used now`);
  }
}

// The time it took to fetch the configuration, so that a distant server does not seem late.
function wayHere() {
  const files = performance.getEntriesByType("resource");
  const { duration = 0 } = files.find(({ name }) => name.endsWith("/config.json")) ?? {};
  return duration;
}

function hedged(servers, ask, wait) {
  const waiting = [...servers];
  const failed = new Map();
  const late = new Set();
  return new Promise((resolve, reject) => {
    const next = (patience) => {
      if (!waiting.length) return;
      const server = waiting.shift();
      const began = performance.now();
      late.add(server);
      setTimeout(() => late.has(server) && next(2 * patience), patience);
      ask(server).then(
        (found) => {
          late.delete(server);
          waiting.length = 0;
          const took = performance.now() - began;
          resolve({ found, failed, late: [...late], took });
        },
        (error) => {
          late.delete(server);
          failed.set(server, error);
          if (failed.size === servers.length) reject(failed);
          else next(patience);
        },
      );
    };
    next(wait);
  });
}
