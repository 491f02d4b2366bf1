// A shop order: each status change, with the transaction that caused it.

import { decodeEvent } from "../abi.js";
import { facts, h, table } from "../dom.js";
import { ask, Refused } from "../rpc.js";
import { inWords, orderLogs } from "../shop.js";
import { addressLink, amount, blockLink, moment, transactionLink } from "../show.js";

export async function order(wanted) {
  const logs = await orderLogs(BigInt(wanted));
  if (!logs.length) throw new Refused(`The shop on this chain has no order ${wanted}.`);
  const decoded = await Promise.all(logs.map(decodeEvent));
  if (decoded[0]?.name !== "OrderPlaced") {
    throw new Refused(`This node has pruned the block in which order ${wanted} was placed.`);
  }
  const blocks = await ask(logs.map((log) => ["eth_getBlockByNumber", log.blockNumber, false]));
  const events = decoded.map((event) => Object.fromEntries(event?.values ?? []));
  const [placed] = events;
  const candle = ["size", "shape", "scent"].map((kind) => inWords(kind, placed[kind])).join(" ");
  return [
    h("h1", { tabindex: "-1" }, `Order ${wanted}`),
    facts([
      ["Candles", `${placed.quantity} × ${candle.replace(/ none$/, " without scent")}`],
      ["Price", amount(placed.total)],
      ["Buyer", addressLink(placed.buyer, true)],
    ]),
    h("h2", {}, "Steps"),
    table(
      [["What"], ["When"], ["Block"], ["Transaction"]],
      logs.map((log, at) => [
        inWords("status", events[at].status) ?? "placed and paid",
        moment(blocks[at].timestamp, true),
        blockLink(log.blockNumber),
        transactionLink(log.transactionHash),
      ]),
      "Steps of the order",
    ),
    h("p", {}, h("a", { href: `../shop/#order/${wanted}` }, "The same order in the shop")),
  ];
}
