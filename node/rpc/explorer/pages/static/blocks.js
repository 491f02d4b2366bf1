// Caches what was read from blocks. The keys are block hashes, because a dev chain can revert or
// restart, and then has other blocks with the same numbers.

import { ask, Failed } from "./rpc.js";

const MAX_HEADERS = 100;
const MAX_DETAILS = 20;

const headers = new Map();
const details = new Map();
let newestNumber = -1;

export const hex = (number) => `0x${number.toString(16)}`;

// Returns the requests for the blocks from `to` down to `from`.
export const blockRequests = (from, to, withTransactions) =>
  Array.from({ length: Math.max(0, to - from + 1) }, (_, at) => ["eth_getBlockByNumber", hex(to - at), withTransactions]);

// Stores a value, and evicts the oldest entry of a cache that has more than `most`.
export function keep(cache, key, value, most) {
  cache.delete(key);
  cache.set(key, value);
  if (cache.size > most) cache.delete(cache.keys().next().value);
  return value;
}

// Returns the result of `load`, which is called once for each block and topic.
export async function ofBlock(hash, topic, load) {
  const key = `${hash} ${topic}`;
  return keep(details, key, details.get(key) ?? (await load()), MAX_DETAILS);
}

// Returns up to `count` blocks, from `head` backwards.
export async function newestBlocks(head, count) {
  const top = Number(head.number);
  const bottom = Math.max(0, top - count + 1);
  keep(headers, head.hash, head, MAX_HEADERS);
  // Usually only the blocks since the last call are missing. After a revert, all may be.
  for (const from of [Math.max(bottom, newestNumber + 1), bottom]) {
    const fetched = await ask(blockRequests(from, top - 1, false));
    for (const block of fetched.reverse()) if (block) keep(headers, block.hash, block, MAX_HEADERS);
    const blocks = [head];
    while (blocks.length < count && headers.has(blocks.at(-1).parentHash)) blocks.push(headers.get(blocks.at(-1).parentHash));
    // A node that started from a snapshot, or a fork, may lack older blocks.
    if (blocks.length > top - bottom || (from === bottom && fetched.includes(null))) {
      newestNumber = top;
      return blocks;
    }
  }
  throw new Failed("The chain changed while its blocks were read.");
}
