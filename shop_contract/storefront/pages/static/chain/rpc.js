// JSON-RPC over POST to all known nodes. None is trusted more than the others, and one that is
// silent or sends an invalid proof moves to the back of the list.

import { fromHex } from "../bytes.js";
import { NoAnswer, Refused, ShopError } from "../errors.js";
import { Servers } from "../servers.js";
import { decode } from "./abi.js";
import { Unproven } from "./trie.js";

const ERROR_SELECTOR = "0x08c379a0"; // Error(string)
const TIMEOUT_MS = 15_000;
const BRIEF_MS = 2_000; // The timeout when several nodes are asked and each one's response matters.
const MOST_MS = 300; // After this long, responses from a majority are enough.
const ONE_MS = 1_000; // After this long, one response is enough.
const BUSY = [429, 503]; // Rate-limited, or overloaded.
const RETURNS = 5; // Retries when all nodes are busy.

export function revertWord(data) {
  if (typeof data !== "string" || !data.startsWith(ERROR_SELECTOR)) return null;
  return decode(["string"], fromHex(data.slice(ERROR_SELECTOR.length)))[0];
}

export class Rpc {
  #servers;

  // `nodes` is a URL, or [{name, url}]. See Servers for `moved`.
  constructor(nodes, moved = (_words, _names) => {}) {
    const all = typeof nodes === "string" ? [{ name: nodes, url: nodes }] : nodes;
    this.#servers = new Servers(all, moved);
  }

  get nodes() {
    return this.#servers.all;
  }

  add(node) {
    this.#servers.add(node);
  }

  async call(method, ...params) {
    const [found] = await this.batch([[method, ...params]]);
    return found;
  }

  // Sends [[method, ...params], ...] as one batch. An error response is final: no other node is
  // tried.
  async batch(calls) {
    const answer = await this.first((ask) =>
      ask(calls).catch((error) => {
        if (!(error instanceof Refused)) throw error;
        return error;
      }),
    );
    if (answer instanceof Refused) throw answer;
    return answer;
  }

  // The result of `prove(ask)` for the first node with which it does not throw. If all nodes are
  // busy, this retries after the shortest Retry-After.
  async first(prove, returns = RETURNS) {
    const proven = (node) => prove((calls) => this.#ask(node, calls));
    const asked = await this.#servers.quickest(proven).catch((all) => {
      const errors = [...all.values()];
      const soonest = soonestRetry(errors);
      if (returns && soonest < Infinity) return { soonest };
      throw asUnproven(errors.find(isLie) ?? errors[0]);
    });
    if (asked.soonest !== undefined) {
      await pause(asked.soonest);
      return this.first(prove, returns - 1);
    }
    const { found, failed } = asked;
    for (const [node, error] of failed) if (isLie(error)) this.#servers.demote(node, true);
    return found;
  }

  // Like `first`, but asks all nodes concurrently. Returns the first result that is not null, or
  // null.
  async any(prove, returns = RETURNS) {
    const { nodes } = this;
    const patience = nodes.length > 1 ? this.#servers.patience(BRIEF_MS) : TIMEOUT_MS;
    const tries = nodes.map(async (node) => {
      const found = await prove((calls) => this.#ask(node, calls, patience)).catch((error) => {
        if (error instanceof NoAnswer) throw error;
        if (isLie(error)) this.#servers.demote(node, true);
      });
      return found ?? Promise.reject(null);
    });
    return Promise.any(tries).catch(async ({ errors }) => {
      if (errors.includes(null)) return null;
      const soonest = soonestRetry(errors);
      if (!returns || soonest === Infinity) throw new NoAnswer("no node answers");
      await pause(soonest);
      return this.any(prove, returns - 1);
    });
  }

  // The responses of the fastest `enough` nodes, each a list of results or a Refused. The longer it
  // takes, the fewer are enough.
  async told(calls, enough = this.nodes.length) {
    const { nodes } = this;
    const answers = [];
    await new Promise((/** @type {(value?: void) => void} */ done) => {
      let [open, needed] = [nodes.length, enough];
      const look = () => (!open || answers.length >= needed) && done();
      const began = performance.now();
      const heard = (answer, node) => {
        if (node) this.#servers.timed(node, performance.now() - began);
        open -= 1;
        if (answer) answers.push(answer);
        look();
      };
      const settleFor = (fewer) => {
        needed = Math.min(needed, fewer);
        look();
      };
      setTimeout(settleFor, this.#servers.patience(MOST_MS), mostOf(nodes.length));
      setTimeout(settleFor, this.#servers.patience(ONE_MS), 1);
      for (const node of nodes) {
        const failed = (error) => heard(error instanceof Refused ? error : null);
        this.#ask(node, calls).then((answer) => heard(answer, node), failed);
      }
    });
    return answers.slice(0, enough);
  }

  // The results of `search(ask, node)` for the first nodes to finish it. They are more than a third
  // of all nodes, so one is honest, unless the others fail or fall silent. A search may take long,
  // and a quick result alone never ends the wait.
  async several(search) {
    const { nodes } = this;
    const enough = Math.floor((nodes.length - 1) / 3) + 1;
    const [results, errors, pending] = [[], [], new Set(nodes)];
    let [isOver, timer] = [false, null];
    const askWhileNeeded = (node) => (calls) =>
      isOver ? Promise.reject(new NoAnswer("other nodes were quicker")) : this.#ask(node, calls);
    await new Promise((/** @type {(value?: void) => void} */ done) => {
      const areOthersSilent = () => [...pending].every((node) => this.#servers.isDown(node));
      timer = setInterval(() => results.length && areOthersSilent() && done(), ONE_MS);
      for (const node of nodes) {
        const finish = (outcomes) => (outcome) => {
          outcomes.push(outcome);
          pending.delete(node);
          if (!pending.size || results.length >= enough) done();
        };
        search(askWhileNeeded(node), node).then(finish(results), finish(errors));
      }
    });
    isOver = true;
    clearInterval(timer);
    if (!results.length) throw asUnproven(errors.find(isLie) ?? errors[0]);
    return [...results];
  }

  // The median of what most nodes return, so that no single node decides the number.
  async agreed(...call) {
    const [number] = await this.allAgreed([call]);
    return number;
  }

  // The same for several calls. `read(answer, at)` extracts the number from a larger result.
  async allAgreed(calls, read = (answer, _at) => answer) {
    const { length } = this.nodes;
    // With three nodes or fewer, every one is needed unless it is known to be down.
    const enough = length > 3 ? mostOf(length) : Math.max(1, this.#servers.present);
    const answers = await this.told(calls, enough);
    const refused = answers.filter((answer) => answer instanceof Refused);
    if (2 * refused.length > answers.length) throw refused[0];
    return calls.map((_, at) => {
      const said = answers.map((answer) => read(answer[at], at));
      const numbers = said.filter((text) => /^0x[0-9a-f]{1,64}$/.test(text));
      if (!numbers.length) throw refused[0] ?? new NoAnswer("no node names a number");
      const sorted = numbers.map(BigInt).sort((a, b) => (a < b ? -1 : 1));
      return sorted[(sorted.length - 1) >> 1];
    });
  }

  #ask(node, calls, patience = TIMEOUT_MS) {
    return this.#servers.watch(node, ask(node.url, calls, patience));
  }
}

const soonestRetry = (errors) => Math.min(...errors.map((error) => error.after ?? Infinity));

// The jitter keeps visitors from retrying together.
const pause = (seconds) =>
  new Promise((resolve) => setTimeout(resolve, 1_000 * seconds * (1 + Math.random())));

// A majority in which honest nodes outnumber faulty ones, if fewer than a third are faulty.
const mostOf = (count) =>
  Math.max(Math.floor(count / 2) + 1, 2 * Math.floor((count - 1) / 3) + 1);

// Whether an error shows a faulty node. That includes exceptions from decoding its response.
export const isLie = (error) => !(error instanceof Refused || error instanceof NoAnswer);

// A malformed response can raise any exception while it is decoded.
const asUnproven = (error) => (error instanceof ShopError ? error : new Unproven(error.message, { cause: error }));

async function ask(url, calls, patience) {
  const body = calls.map(([method, ...params], id) => ({
    jsonrpc: "2.0",
    id,
    method,
    params,
  }));
  let response;
  let answers;
  try {
    response = await fetch(url, {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify(calls.length > 1 ? body : body[0]),
      signal: AbortSignal.timeout(patience),
    });
    if (BUSY.includes(response.status)) throw response; // Another node may be less busy.
    answers = [await response.json()].flat();
  } catch {
    const status = response ? ` (HTTP ${response.status})` : "";
    const after = response?.headers.get("Retry-After");
    const error = new NoAnswer(`the node does not answer${status}`);
    throw after ? Object.assign(error, { after: Number(after) }) : error;
  }
  if (answers.length === 1) return calls.map(() => result(answers[0])); // A single error applies to the whole batch.
  const byId = new Map(answers.map((answer) => [answer?.id, answer]));
  return calls.map((_, id) => result(byId.get(id)));
}

function result(answer) {
  const { result, error } = answer ?? {};
  if (error) {
    const isPoor = /insufficient funds/.test(error.message);
    const refused = new Refused(error.message, isPoor ? "insufficient_funds" : revertWord(error.data));
    throw Object.assign(refused, { code: error.code });
  }
  if (result === undefined) throw new NoAnswer("the node left a question unanswered");
  return result;
}
