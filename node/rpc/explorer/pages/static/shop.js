// Support for the candle shop, if this chain has one: finds its orders, and translates the
// contract's numeric codes into names.

import { decodeResult, keyOf } from "./abi.js";
import { one } from "./rpc.js";
import { amount, moment, names } from "./show.js";

const BLOCKS_A_QUERY = 1_000; // Range of the first query, and of all if the node refuses wider ones.
const CATALOGUE = ["(uint256,bool,string[],string[],string[])"];
const KINDS = ["shape", "size", "scent"];
const MONEY = ["price", "unit_price", "maximum_price", "total", "amount", "value"];
export const STATUSES =
  "placed paid moulding shipped delivered cancelled refunded expired".split(" ");

let shop = null; // {address, block}
let options = {}; // names of shapes, sizes and scents

// Loads the shop's address and catalogue, and the names of the nodes.
export async function findShop() {
  const response = await fetch("../shop/static/config.json").catch(() => null);
  const config = response?.ok ? await response.json() : {};
  shop = config.shop?.address ? config.shop : null;
  for (const { name, address } of shop?.nodes ?? []) if (address) names.set(address, name);
  const selector = shop && keyOf("shop", "functions", "catalogue");
  if (!selector) return;
  const found = await one("eth_call", { to: shop.address, data: selector }, "latest").catch(() => null);
  if (!found || found === "0x") return;
  const [[, , ...lists]] = decodeResult(CATALOGUE, found);
  options = Object.fromEntries(KINDS.map((kind, at) => [kind, lists[at]]));
}

export const hasShop = () => shop !== null;

// Formats an argument of a shop call or event, or returns null to show it as it is.
export function inWords(name, value) {
  if (typeof value !== "bigint") return null;
  if (KINDS.includes(name)) return options[name]?.[Number(value)] ?? null;
  if (name === "deadline") return value ? moment(value) : "none";
  if (name === "status") return STATUSES[Number(value) - 1] ?? null;
  return MONEY.includes(name) ? amount(value) : null;
}

// Returns an order's logs, oldest first. The newest blocks are searched first, then all older
// ones are searched in one request, which the node answers from its log index.
export async function orderLogs(id) {
  const topics = ["OrderPlaced", "OrderMoved"].map((name) => keyOf("shop", "events", name));
  if (!shop || topics.includes(null)) return [];
  const word = `0x${id.toString(16).padStart(64, "0")}`;
  const hex = (number) => `0x${number.toString(16)}`;
  const query = (fromBlock, to) =>
    one("eth_getLogs", { address: shop.address, topics: [topics, word], fromBlock, toBlock: hex(to) });
  let first = shop.block ?? 0;
  let [found, span, widest] = [[], BLOCKS_A_QUERY, Infinity];
  let to = Number(await one("eth_blockNumber"));
  while (to >= first && !found.some((log) => log.topics[0] === topics[0])) {
    const from = Math.max(first, to - span + 1);
    try {
      found = [...(await query(hex(from), to)), ...found];
      to = from - 1;
    } catch (error) {
      const oldest = Number(/oldest block here is (\d+)/.exec(error.message)?.[1]);
      if (oldest > from) {
        first = oldest; // The node has pruned the blocks before it.
        continue;
      }
      if (to - from < BLOCKS_A_QUERY) throw error;
      widest = BLOCKS_A_QUERY;
    }
    span = widest;
  }
  return found;
}
