// An account's current state and its most recent transactions.

import { blockRequests, hex, keep } from "../blocks.js";
import { bytes, facts, h, patchChildren, table } from "../dom.js";
import { ask, one, Refused } from "../rpc.js";
import { addressLink, amount, blockLink, code, created, moment, names, number, outcome, transactionLink } from "../show.js";
import { what } from "./block.js";

const BLOCKS = 200; // Number of blocks scanned per request, newest first.
const ENOUGH = 25;
const MAX_GAP = 1_000; // After more new blocks than this, a search begins again at the newest.
const MAX_SEARCHES = 20;
const STATE_METHODS = ["eth_getCode", "eth_getTransactionCount", "eth_getBalance"];
// The search for each address. It holds as long as the block `to` has the hash `hash`.
const searches = new Map();

export async function address(at, { head }) {
  const [balance, nonce, runtime] = await ask([
    ["eth_getBalance", at, "latest"],
    ["eth_getTransactionCount", at, "latest"],
    ["eth_getCode", at, "latest"],
  ]);
  const size = runtime.length / 2 - 1;
  const name = names.get(at);
  const search = await searchUpTo(at, head);
  const deployment = [...search.found.values()].find((tx) => created(tx.receipt) === at);
  return [
    h("h1", { tabindex: "-1" }, size ? "Contract" : "Account"),
    facts([
      ["Name", name ?? null],
      ["Address", code(at)],
      ["Balance", amount(balance)],
      [size ? "Nonce" : "Transactions sent", number(nonce)],
      ["Deployed by", deployment ? transactionLink(deployment.hash) : null],
      ["Code", size ? `${number(size)} bytes` : "none"],
    ]),
    h("h2", {}, "Newest transactions"),
    transactions(search),
    size ? [h("h2", {}, "Code"), bytes(runtime, "Code")] : null,
  ];
}

// Nodes do not index transactions by account, so the newest blocks are scanned, and of the older
// ones those that gave the account its code, nonce and balance.
async function searchUpTo(at, head) {
  const top = Number(head.number);
  let search = searches.get(at);
  if (search?.hash === head.hash) return search;
  const isRecent = search && search.to < top && top - search.to <= MAX_GAP;
  if (!isRecent || (await one("eth_getBlockByNumber", hex(search.to), false))?.hash !== search.hash) {
    const from = Math.max(0, top - BLOCKS + 1);
    search = { at, from, to: from - 1, found: new Map(), isLooking: false, problem: "" };
    const changes = from ? await Promise.all(STATE_METHODS.map((method) => blockOfChange(method, at, top))) : [];
    for (const height of new Set(changes)) if (height < from) await scan(search, height, height);
  }
  await scan(search, search.to + 1, top);
  return keep(searches, at, Object.assign(search, { to: top, hash: head.hash }), MAX_SEARCHES);
}

// Returns a block in which a part of the account's state got the value that it has at `top`, by
// bisection. If the node has pruned that state, the result is the oldest block whose state it has.
async function blockOfChange(method, at, top) {
  const present = await one(method, at, hex(top));
  let [before, since] = [-1, top];
  while (since - before > 1) {
    const middle = Math.floor((before + since) / 2);
    const value = await one(method, at, hex(middle)).catch(() => null);
    if (value === present) since = middle;
    else before = middle;
  }
  return since;
}

// Adds the account's transactions in a block range to a search.
async function scan({ at, found }, from, to) {
  const isParty = (tx) => tx.from === at || tx.to === at;
  const mayBeOwn = (tx) => isParty(tx) || !tx.to; // Only its receipt says what a deployment created.
  const blocks = (await ask(blockRequests(from, to, true))).filter((block) => block?.transactions.some(mayBeOwn));
  const receipts = await ask(blocks.map(({ number }) => ["eth_getBlockReceipts", number]));
  for (const [n, { transactions, timestamp }] of blocks.entries()) {
    for (const tx of transactions.filter(mayBeOwn)) {
      const receipt = receipts[n]?.[Number(tx.transactionIndex)];
      if (isParty(tx) || created(receipt) === at) found.set(tx.hash, { ...tx, timestamp, receipt, what: await what(tx) });
    }
  }
}

async function lookFurther(at) {
  const search = searches.get(at);
  const before = search.found.size;
  const update = (changes) => {
    Object.assign(search, changes);
    const shown = document.querySelector(`[data-search="${at}"]`);
    if (shown && searches.get(at) === search) patchChildren(shown, [...transactions(search).childNodes]);
  };
  update({ isLooking: true, problem: "" });
  try {
    while (search.from > 0 && search.found.size < before + ENOUGH && document.querySelector(`[data-search="${at}"]`)) {
      const from = Math.max(0, search.from - BLOCKS);
      await scan(search, from, search.from - 1);
      update({ from });
    }
  } catch (error) {
    if (!(error instanceof Refused)) throw error;
    search.problem = `Older blocks could not be read: ${error.message}`;
  } finally {
    update({ isLooking: false });
  }
}

function transactions({ at, from, to, found, isLooking, problem }) {
  const newestFirst = (a, b) => b.blockNumber - a.blockNumber || b.transactionIndex - a.transactionIndex;
  const rows = [...found.values()].sort(newestFirst).map((tx) => [
    transactionLink(tx.hash),
    tx.what,
    outcome(tx.receipt),
    moment(tx.timestamp, true),
    blockLink(tx.blockNumber),
    tx.from === at ? ["to ", addressLink(tx.to ?? created(tx.receipt))] : ["from ", addressLink(tx.from)],
    amount(tx.value),
  ]);
  const columns = [["Hash"], ["What"], ["Outcome"], ["When", "spare"], ["Block", "spare"], ["With", "spare"], ["Value", "number"]];
  const more = h("button", { type: "button", disabled: isLooking ? "" : null, onclick: () => lookFurther(at) }, "Look further back");
  const hasOlder = [...found.values()].some((tx) => Number(tx.blockNumber) < from);
  const older = hasOlder ? ", and the older ones that set the account's code, nonce or balance" : "";
  return h(
    "div",
    { "data-search": at },
    rows.length ? table(columns, rows, "Transactions of the account") : h("p", {}, from > 0 ? "None in the blocks searched so far." : "None."),
    h("p", {}, `Searched blocks ${number(from)} to ${number(to)}${older}. `, from > 0 ? more : ""),
    problem ? h("p", { class: "notice" }, problem) : null,
  );
}
