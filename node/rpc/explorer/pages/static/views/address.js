// An account's current state and its most recent transactions.

import { decodeCall } from "../abi.js";
import { bytes, facts, h, table } from "../dom.js";
import { ask } from "../rpc.js";
import { addressLink, amount, blockLink, code, moment, names, number, transactionLink } from "../show.js";
import { what } from "./block.js";

const BLOCKS = 200; // Number of blocks scanned per request, newest first.
const ENOUGH = 25;
const looked = new Map(); // Caches {from, to, found} by address; blocks are immutable.

export async function address(at) {
  const [balance, nonce, runtime, head] = await ask([
    ["eth_getBalance", at, "latest"],
    ["eth_getTransactionCount", at, "latest"],
    ["eth_getCode", at, "latest"],
    ["eth_blockNumber"],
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
    await transactions(at, Number(head)),
    size ? [h("h2", {}, "Code"), bytes(runtime, "Code")] : null,
  ];
}

// Nodes do not index transactions by account, so the blocks are scanned.
async function transactions(at, head) {
  const seen = looked.get(at) ?? { from: head + 1, to: head, found: [] };
  looked.set(at, seen);
  seen.found.unshift(...(await between(at, seen.to + 1, head)));
  seen.to = head;
  const part = h("div");
  const show = () => {
    const rows = seen.found.map(({ tx, block }) => [
      transactionLink(tx.hash),
      what(tx, decodeCall(tx.input)),
      moment(block.timestamp, true),
      blockLink(block.number),
      tx.from === at ? ["to ", addressLink(tx.to)] : ["from ", addressLink(tx.from)],
      amount(tx.value),
    ]);
    const columns = [["Hash"], ["What"], ["When"], ["Block", "spare"], ["With"], ["Value", "number"]];
    const more = h("button", { type: "button", onclick: () => look(more) }, "Look further back");
    part.replaceChildren(
      rows.length ? table(columns, rows, "Transactions of the account") : h("p", {}, "None."),
      h("p", {}, `Searched blocks ${number(seen.from)} to ${number(seen.to)}. `, seen.from > 0 ? more : ""),
    );
  };
  const look = async (button = null) => {
    if (button) button.disabled = true;
    const before = seen.found.length;
    do {
      const from = Math.max(0, seen.from - BLOCKS);
      seen.found.push(...(await between(at, from, seen.from - 1)));
      seen.from = from;
    } while (button && seen.from > 0 && seen.found.length < before + ENOUGH);
    show();
  };
  if (seen.from > head) await look();
  else show();
  return part;
}

// Returns the account's transactions in a block range, newest first.
async function between(at, from, to) {
  const numbers = Array.from({ length: Math.max(0, to - from + 1) }, (_, n) => `0x${(to - n).toString(16)}`);
  const blocks = await ask(numbers.map((number) => ["eth_getBlockByNumber", number, true]));
  return blocks
    .filter((block) => block !== null)
    .flatMap((block) =>
      block.transactions
        .filter((tx) => tx.from === at || tx.to === at)
        .map((tx) => ({ tx, block: { number: block.number, timestamp: block.timestamp } }))
        .reverse(),
    );
}
