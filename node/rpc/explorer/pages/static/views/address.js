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
  return [
    h("h1", { tabindex: "-1" }, size ? "Contract" : "Account"),
    facts([
      ["Name", name ?? null],
      ["Address", code(at)],
      ["Balance", amount(balance)],
      [size ? "Contracts created" : "Transactions sent", number(nonce)],
      ["Code", size ? `${number(size)} bytes` : "none"],
    ]),
    h("h2", {}, "Newest transactions"),
    transactions(await searchUpTo(at, head)),
    size ? [h("h2", {}, "Code"), bytes(runtime, "Code")] : null,
  ];
}

// Nodes do not index transactions by account, so the blocks are scanned.
async function searchUpTo(at, head) {
  const top = Number(head.number);
  let search = searches.get(at);
  if (search?.hash === head.hash) return search;
  const isRecent = search && search.to < top && top - search.to <= MAX_GAP;
  if (!isRecent || (await one("eth_getBlockByNumber", hex(search.to), false))?.hash !== search.hash) {
    const from = Math.max(0, top - BLOCKS + 1);
    search = { at, from, to: from - 1, found: new Map(), isLooking: false, problem: "" };
  }
  await scan(search, search.to + 1, top);
  return keep(searches, at, Object.assign(search, { to: top, hash: head.hash }), MAX_SEARCHES);
}

// Adds the account's transactions in a block range to a search.
async function scan({ at, found }, from, to) {
  const isOwn = (tx) => tx.from === at || tx.to === at;
  const blocks = (await ask(blockRequests(from, to, true))).filter((block) => block?.transactions.some(isOwn));
  const receipts = await ask(blocks.map(({ number }) => ["eth_getBlockReceipts", number]));
  for (const [n, { transactions, timestamp }] of blocks.entries()) {
    for (const tx of transactions.filter(isOwn)) {
      const receipt = receipts[n]?.[Number(tx.transactionIndex)];
      found.set(tx.hash, { ...tx, timestamp, receipt, what: await what(tx) });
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
  return h(
    "div",
    { "data-search": at },
    rows.length ? table(columns, rows, "Transactions of the account") : h("p", {}, "None."),
    h("p", {}, `Searched blocks ${number(from)} to ${number(to)}. `, from > 0 ? more : ""),
    problem ? h("p", { class: "notice" }, problem) : null,
  );
}
