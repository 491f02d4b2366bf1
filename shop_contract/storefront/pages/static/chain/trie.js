// Decodes RLP, and looks keys up in Merkle Patricia tries. Trie nodes are found by their hash,
// so a forged one is never read.

import { fromHex, toHex } from "../bytes.js";
import { ShopError } from "../errors.js";
import { keccak_256 } from "../vendor/sha3.js";

export class Unproven extends ShopError {
  reason = "unproven";
}

// A trie node that has not been fetched yet.
export class UnprovenYet extends Unproven {
  constructor(hash) {
    super("the proof does not lead there");
    this.hash = hash;
  }
}

export const check = (isTrue, words) => {
  if (!isTrue) throw new Unproven(words);
};

// Decodes exactly one RLP item: bytes, or a nested list of them.
export function unrlp(bytes) {
  const [item, end] = itemAt(bytes, 0);
  check(end === bytes.length, "there is more than one item");
  return item;
}

/** @returns {[item: any, end: number]} */
function itemAt(bytes, at) {
  const first = bytes[at];
  check(first !== undefined, "an item is cut off");
  if (first < 0x80) return [bytes.slice(at, at + 1), at + 1];
  const isList = first >= 0xc0;
  const short = first - (isList ? 0xc0 : 0x80);
  const sizeBytes = Math.max(0, short - 55);
  const begin = at + 1 + sizeBytes;
  const size = sizeBytes ? Number(toHex(bytes.slice(at + 1, begin))) : short;
  const end = begin + size;
  check(end <= bytes.length, "an item is cut off");
  if (!isList) return [bytes.slice(begin, end), end];
  const items = [];
  for (let next = begin; next < end; ) {
    const [item, after] = itemAt(bytes, next);
    items.push(item);
    next = after;
  }
  return [items, end];
}

export const numberOf = (bytes) => (bytes.length ? Number(toHex(bytes)) : 0);

// Adds the hex-encoded nodes of a proof to `nodes`, by their hash.
export function keepNodes(nodes, proof) {
  for (const text of new Set(proof)) {
    const encoded = fromHex(text);
    nodes.set(toHex(keccak_256(encoded)), unrlp(encoded));
  }
}

// The value of a key under a root, or null if it has none. Throws UnprovenYet if a node on its
// path is missing.
export function valueIn(nodes, root, key) {
  const path = toHex(key).slice(2);
  let [at, next] = [0, root];
  while (next.length) {
    if (!Array.isArray(next)) {
      const hash = toHex(next);
      next = nodes.get(hash);
      if (!next) throw new UnprovenYet(hash);
    }
    if (next.length === 17) {
      if (at === path.length) return next[16].length ? next[16] : null;
      next = next[parseInt(path[at], 16)];
      at += 1;
      continue;
    }
    const [part, isLeaf] = unpacked(next[0]);
    if (!path.startsWith(part, at)) return null;
    at += part.length;
    if (isLeaf) return at === path.length ? next[1] : null;
    next = next[1];
  }
  return null;
}

/** @returns {[path: string, isLeaf: boolean]} */
function unpacked(bytes) {
  const digits = toHex(bytes).slice(2);
  const kind = parseInt(digits[0], 16);
  return [digits.slice(kind % 2 ? 1 : 2), kind >= 2];
}
