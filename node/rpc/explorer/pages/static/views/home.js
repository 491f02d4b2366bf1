// The most recent blocks and the chain's current status.

import { newestBlocks } from "../blocks.js";
import { h, table } from "../dom.js";
import { outageNotice } from "../outage.js";
import { one } from "../rpc.js";
import { hasShop } from "../shop.js";
import { addressLink, blockLink, gwei, moment, number, short, code } from "../show.js";

const SHOWN = 20;

const share = (block) => Math.round((100 * Number(block.gasUsed)) / Math.max(Number(block.gasLimit), 1));

const WHAT = "Each block holds what was done on this chain since the one before it.";
const ORDERS = " Looking for an order of the shop? Type “order” and its number above.";

export async function home(_, { head, status }) {
  // The public port has neither the node's status nor its pool.
  const [blocks, pool] = await Promise.all([newestBlocks(head, SHOWN), status && one("txpool_status")]);
  const transactions = blocks.reduce((sum, block) => sum + block.transactions.length, 0);
  const tile = (name, value) => h("div", {}, h("dt", {}, name), h("dd", {}, value));
  return [
    h("h1", { tabindex: "-1" }, "Blocks"),
    h("p", {}, WHAT, hasShop() ? ORDERS : ""),
    outageNotice(status),
    h(
      "dl",
      { class: "tiles" },
      tile("Height", number(head.number)),
      tile("Base fee", gwei(head.baseFeePerGas)),
      tile("Transactions shown", number(transactions)),
      pool ? tile("Waiting in the pool", number(BigInt(pool.pending) + BigInt(pool.queued))) : null,
      status?.consensus ? tile("Consensus round", status.consensus.round) : null,
      status ? tile("Executor", status.executor) : null,
    ),
    h("h2", {}, "Newest blocks"),
    table(
      [["Block"], ["Time"], ["Transactions", "number"], ["Gas used", "number"], ["Proposer", "spare"], ["Hash", "spare"]],
      blocks.map((block) => [
        blockLink(block.number),
        moment(block.timestamp, true),
        number(block.transactions.length),
        [number(block.gasUsed), h("span", { class: "spare" }, ` (${share(block)}%)`)],
        addressLink(block.miner),
        code(short(block.hash)),
      ]),
      "Newest blocks",
    ),
  ];
}
