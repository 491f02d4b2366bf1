// Keeps the page on one final history. A certified block that contradicts another is evidence of a
// fork, or of a rollback. The browser stores it, and the page confirms nothing until the shopper has
// chosen a branch. That decision covers all earlier blocks. This mirrors node/chain/branches.py.
//
// A block is {number, hash, parent, time} here; see `linkOf`.

import { inBrowser } from "../kept.js";
import { check, Unproven } from "./trie.js";

const MAX_KEPT = 64; // The newest blocks that the browser remembers.

// The chain has two final histories, and the shopper has not chosen one; see views/continued.js.
export class Forked extends Unproven {
  constructor(blocks, genesis) {
    const height = Math.min(...blocks.map(({ number }) => number));
    super(
      `This shop's chain forked at or before block ${height}, so recent payments may be lost.`,
    );
    this.words = this.message;
    this.height = height;
    this.blocks = blocks;
    this.genesis = genesis;
  }
}

const keptAs = (genesis) => `chandlery branch of ${genesis}`;
const load = (genesis) => inBrowser.json(keptAs(genesis)) ?? { seen: [], fork: null, decidedAt: 0 };
const save = (genesis, record) => inBrowser.set(keptAs(genesis), JSON.stringify(record));

function contradict(one, other) {
  const [low, high] = one.number <= other.number ? [one, other] : [other, one];
  if (low.number === high.number) return low.hash !== high.hash;
  return low.time > high.time || (low.number + 1 === high.number && low.hash !== high.parent);
}

export function requireNoFork(genesis) {
  const { fork } = load(genesis);
  if (fork) throw new Forked(fork, genesis);
}

// The highest block that this browser has verified, if any.
export const newestSeen = (genesis) => load(genesis).seen.at(-1);

// Throws if a certified block contradicts one that was seen before, and stores the evidence.
export function examine(block, genesis) {
  requireNoFork(genesis);
  const record = load(genesis);
  const own = record.seen.find((seen) => contradict(seen, block));
  if (!own) return;
  check(block.time > record.decidedAt, "the block is on an abandoned branch");
  save(genesis, { ...record, fork: [own, block] });
  requireNoFork(genesis);
}

// Remembers a certified block, unless `examine` throws.
export function witness(block, genesis) {
  examine(block, genesis);
  const record = load(genesis);
  const seen = [...record.seen.filter(({ hash }) => hash !== block.hash), block];
  save(genesis, { ...record, seen: seen.sort((a, b) => a.number - b.number).slice(-MAX_KEPT) });
}

// Makes this browser follow the branch of one of a Forked error's blocks.
export function choose({ blocks, genesis }, block) {
  const decidedAt = Math.max(Math.floor(Date.now() / 1000), ...blocks.map(({ time }) => time));
  save(genesis, { seen: [block], fork: null, decidedAt });
}
