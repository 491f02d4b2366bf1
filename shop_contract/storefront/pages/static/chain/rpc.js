// JSON-RPC over POST to the nodes that are known, none of which is believed more than the
// others: who is silent or says what it cannot prove loses its place at the front.

import { fromHex } from "../bytes.js";
import { NoAnswer, Refused } from "../errors.js";
import { Servers } from "../servers.js";
import { decode } from "./abi.js";

const ERROR_SELECTOR = "0x08c379a0"; // Error(string)
const TIMEOUT_MS = 15_000;
const BRIEF_MS = 2_000; // where it matters what each node says, and there are several
const MOST_MS = 300; // until the answers of most nodes are enough
const ONE_MS = 1_000; // until one answer is
const BUSY = [429, 503]; // too many requests, from this address or in all
const RETURNS = 5; // to nodes that are all busy

export function revertWord(data) {
  if (typeof data !== "string" || !data.startsWith(ERROR_SELECTOR)) return null;
  return decode(["string"], fromHex(data.slice(ERROR_SELECTOR.length)))[0];
}

export class Rpc {
  #servers;

  // `nodes`: a URL, or [{name, url}]; see Servers, also for `moved`.
  constructor(nodes, moved = () => {}) {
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

  // Several questions in one request: [[method, ...params], ...]. A refusal is an answer, too.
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

  // What `prove(ask)` makes of the answers of the first node with which it does not throw.
  // Where all are busy, they are asked again when the first of them has time.
  async first(prove, returns = RETURNS) {
    const proven = (node) => prove((calls) => this.#ask(node, calls));
    const asked = await this.#servers.quickest(proven).catch((all) => {
      const errors = [...all.values()];
      const soonest = Math.min(...errors.map((error) => error.after ?? Infinity));
      if (returns && soonest < Infinity) return { soonest };
      throw errors.find(isLie) ?? errors[0];
    });
    if (asked.soonest !== undefined) {
      // Not everybody at the same moment.
      const wait = 1_000 * asked.soonest * (1 + Math.random());
      await new Promise((resolve) => setTimeout(resolve, wait));
      return this.first(prove, returns - 1);
    }
    const { found, failed } = asked;
    for (const [node, error] of failed) if (isLie(error)) this.#servers.demote(node, true);
    return found;
  }

  // The same of all nodes at once: the quickest that has something; null where none has.
  async any(prove) {
    const { nodes } = this;
    const patience = nodes.length > 1 ? this.#servers.patience(BRIEF_MS) : TIMEOUT_MS;
    const silent = new NoAnswer("no node answers");
    const tries = nodes.map(async (node) => {
      const found = await prove((calls) => this.#ask(node, calls, patience)).catch((error) => {
        if (error instanceof NoAnswer) throw silent;
        if (isLie(error)) this.#servers.demote(node, true);
      });
      return found ?? Promise.reject(null);
    });
    return Promise.any(tries).catch(({ errors }) => {
      if (errors.every((error) => error === silent)) throw silent;
      return null;
    });
  }

  // What the quickest `enough` nodes say, each by itself: a list of answers or a Refused. The
  // longer it takes, the fewer are enough. Answers that are `isOld` count for nothing, and are
  // given behind the others.
  async told(calls, enough = this.nodes.length, isOld = () => false) {
    const { nodes } = this;
    const [answers, old] = [[], []];
    await new Promise((done) => {
      let [open, needed] = [nodes.length, enough];
      const look = () => (!open || answers.length >= needed) && done();
      const began = performance.now();
      const heard = (answer, node) => {
        if (node) this.#servers.timed(node, performance.now() - began);
        open -= 1;
        if (answer) (isOld(answer) ? old : answers).push(answer);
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
    return [...answers.slice(0, enough), ...old];
  }

  // A number on which no single node decides while others answer: the middle one of what most say.
  async agreed(...call) {
    const [number] = await this.allAgreed([call]);
    return number;
  }

  // The same of several; `read(answer, at)` finds the number in an answer that is more.
  async allAgreed(calls, read = (answer) => answer) {
    const { length } = this.nodes;
    // Of so few one is missed, unless it is known to be gone.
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

// More than half, and more honest ones than liars where fewer than a third lie.
const mostOf = (count) =>
  Math.max(Math.floor(count / 2) + 1, 2 * Math.floor((count - 1) / 3) + 1);

// Also what reading an answer throws that is not what it should be.
export const isLie = (error) => !(error instanceof Refused || error instanceof NoAnswer);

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
    if (BUSY.includes(response.status)) throw response; // another node may have time
    answers = [await response.json()].flat();
  } catch {
    const status = response ? ` (HTTP ${response.status})` : "";
    const after = response?.headers.get("Retry-After");
    const error = new NoAnswer(`the node does not answer${status}`);
    throw after ? Object.assign(error, { after: Number(after) }) : error;
  }
  if (answers.length === 1) return calls.map(() => result(answers[0])); // or why not at all
  const byId = new Map(answers.map((answer) => [answer?.id, answer]));
  return calls.map((_, id) => result(byId.get(id)));
}

function result(answer) {
  const { result, error } = answer ?? {};
  if (error) {
    const refused = new Refused(error.message, revertWord(error.data));
    throw Object.assign(refused, { code: error.code });
  }
  if (result === undefined) throw new NoAnswer("the node left a question unanswered");
  return result;
}
