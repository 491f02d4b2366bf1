// The verified chain state. Balances and storage are read from Merkle proofs under a block that a
// quorum of validators signed, so no node has to be trusted.
//
// Trie nodes are cached by hash. After a new block only the changed ones are fetched, and most
// reads take two small requests.

import { concat, fromHex, minimalBytes, toHex } from "../bytes.js";
import { Refused } from "../errors.js";
import { inBrowser } from "../kept.js";
import { keccak_256 } from "../vendor/sha3.js";
import { examine, newestSeen, requireNoFork, witness } from "./branches.js";
import { digestOf, headerOf, linkOf, provenBlock, provenChange } from "./finality.js";
import { check, keepNodes, UnprovenYet, Unproven, unrlp, valueIn } from "./trie.js";

const FRESH_MS = 900; // How long a head is treated as the newest.
const FRESH_LOOKS = 4; // Or this many times the latency of fetching it, if that is longer.
const FEW = 16; // Up to this many slots are fetched together, whatever is cached.
const MAX_SLOTS = 1_000; // The most that a node proves in one request.
const PRUNED = 4444; // The error code for a pruned block.
const MAX_NODES = 50_000; // The size of the cache of trie nodes.

export const hex = (number) => "0x" + number.toString(16);

// A number as a 32-byte storage word.
export function word(number) {
  const bytes = minimalBytes(BigInt(number));
  return concat(new Uint8Array(32 - bytes.length), bytes);
}

const numberIn = (bytes) => BigInt(bytes?.length ? toHex(bytes) : 0);

export class ProvenState {
  isProven = true;
  #rpc;
  #anchor;
  #signers; // {after, validators}: the validators of the blocks above that height.
  #nodes = new Map();
  #read = new Set(); // Slots that have been read under some earlier block.
  #head = null;
  #looked = 0; // When the head was last confirmed.
  #fresh_ms = FRESH_MS;
  #looking = null;
  #least = 0; // No state below this height is shown.

  // `anchor` is {chainId, genesis, validators}; see openState.
  constructor(rpc, anchor) {
    this.#rpc = rpc;
    this.#anchor = anchor;
    this.#signers = this.#keptSigners() ?? { after: 0, validators: anchor.validators };
  }

  // The validators of the newest verified block.
  get validators() {
    return this.#signers.validators;
  }

  // Never shows state from before this height again. `block` is its verified header, if known.
  notBefore(number, block = null) {
    if (number <= this.#least) return;
    this.#head = block ?? this.#head;
    [this.#least, this.#looked] = [number, block ? Date.now() : 0];
  }

  // Accepts prefetched results: the newest block if it verifies, and trie nodes. Those are looked
  // up by hash, so forged ones are never read.
  async take(ask, [block, certificate, ...proofs]) {
    this.#keep(proofs);
    const number = Number(block.number);
    const proven = await this.#proven(ask, number, [block, certificate.raw]);
    this.notBefore(number, proven);
  }

  #keep(proofs) {
    for (const { accountProof, storageProof } of proofs)
      keepNodes(this.#nodes, [accountProof, ...storageProof.map((row) => row.proof)].flat());
  }

  // The newest final block, in JSON-RPC form. A majority of nodes determines its height, so one
  // node cannot hold the page at an old state.
  async head() {
    requireNoFork(this.#anchor.genesis);
    if (Date.now() - this.#looked < this.#fresh_ms) return this.#head;
    this.#looking ??= this.#look().finally(() => (this.#looking = null));
    return this.#looking;
  }

  // Makes the next read fetch the newest block first.
  async renew() {
    await this.#looking?.catch(() => {}); // That fetch began earlier; its own caller handles an error.
    this.#looked = 0;
  }

  async #look() {
    const began = Date.now();
    const agreed = Number(await this.#rpc.agreed("eth_blockNumber"));
    if (agreed && agreed < this.#least) {
      // The nodes are behind, or were rolled back. Only the evidence of a rollback matters here.
      await this.#rpc.first((ask) => this.#proven(ask, agreed)).catch(() => requireNoFork(this.#anchor.genesis));
    }
    const number = Math.max(agreed, this.#least);
    if (number !== Number(this.#head?.number ?? -1)) {
      const found = await this.#rpc.first((ask) => this.#proven(ask, number));
      if (number >= this.#least) [this.#head, this.#least] = [found, number];
    }
    this.#looked = Date.now();
    this.#fresh_ms = Math.max(FRESH_MS, FRESH_LOOKS * (this.#looked - began));
    return this.#head;
  }

  // A final block on the branch that this browser has seen.
  async #proven(ask, number, told = null) {
    const [block] = await Promise.all([this.#final(ask, number, told), this.#sharesBranch(ask, number)]);
    witness(linkOf(headerOf(block)), this.#anchor.genesis);
    return block;
  }

  // Throws unless a verified receipt's encoded header is on the branch that this browser has seen.
  async witnessReceipt(ask, header) {
    const block = linkOf(fromHex(header));
    examine(block, this.#anchor.genesis);
    if (!(await this.#sharesBranch(ask, block.number))) throw new Refused("the node is behind", "node_behind");
    witness(block, this.#anchor.genesis);
  }

  // Compares the node's chain with the newest block seen, unless that is next to block `number`, so
  // that the hashes show it. Throws if they differ, and returns false if the node is behind.
  async #sharesBranch(ask, number) {
    const newest = newestSeen(this.#anchor.genesis);
    if (!newest || Math.abs(number - newest.number) <= 1) return true;
    const told = await ask([["eth_getBlockByNumber", hex(newest.number), false]]).catch((error) => {
      if (error.code !== PRUNED) throw error;
    });
    if (!told) return true; // The node has pruned it, and can show nothing.
    if (!told[0]) return false;
    if (linkOf(headerOf(told[0])).hash === newest.hash) return true;
    examine(linkOf(headerOf(await this.#final(ask, newest.number))), this.#anchor.genesis);
    throw new Unproven("the node has sent two blocks for one height");
  }

  async #final(ask, number, told = null) {
    const [block, certificate] = told ?? (await this.#certified(ask, number));
    try {
      return provenBlock(block, certificate, this.#signers.validators, this.#anchor);
    } catch (error) {
      if (!(error instanceof Unproven)) throw error;
      await this.#learnSigners(ask, number);
      return provenBlock(block, certificate, this.#signers.validators, this.#anchor);
    }
  }

  async #certified(ask, number) {
    const [block, certificate] = await ask([
      ["eth_getBlockByNumber", hex(number), false],
      ["qbft_getCommitCertificate", hex(number)],
    ]);
    if (!block || !certificate) throw new Refused("the node is behind", "node_behind");
    check(Number(block.number) === number, "it is another block");
    return [block, certificate.raw];
  }

  // Follows the changes of the validator set up to a block. Each must be signed by the previous
  // set.
  async #learnSigners(ask, last) {
    let { after, validators } = this.#signers;
    const nextSigners = async (number) => {
      const [found] = await ask([["qbft_getValidatorsByBlockNumber", hex(number)]]);
      return toHex(digestOf(found));
    };
    const wanted = await nextSigners(last - 1);
    const current = () => toHex(digestOf(validators));
    while (current() !== wanted) {
      let [same, other] = [after, last - 1];
      check(same < other, "the validators' changes do not lead to this block");
      while (other - same > 1) {
        const middle = Math.floor((same + other) / 2);
        if ((await nextSigners(middle)) === current()) same = middle;
        else other = middle;
      }
      const [block, certificate] = await this.#certified(ask, other);
      const [found] = await ask([["qbft_getValidatorsByBlockNumber", hex(other)]]);
      const header = toHex(headerOf(block));
      const change = { header, certificate, validators: found.map((a) => a.toLowerCase()) };
      validators = provenChange(change, validators, this.#anchor);
      after = other;
    }
    this.#signers = { after, validators };
    inBrowser.set(this.#name, JSON.stringify(this.#signers));
  }

  get #name() {
    return `chandlery newest validators of ${this.#anchor.genesis}`;
  }

  #keptSigners() {
    return JSON.parse(inBrowser.get(this.#name));
  }

  // An account's {nonce, balance, storage, code}. The last two are hashes, and null if it does not
  // exist.
  async account(address) {
    const head = await this.head();
    const read = () => this.#accountIn(head, address);
    const [fields] = await this.#resolve(head, address, [0], read);
    const [nonce, balance, storage, code] = fields ?? [];
    return {
      nonce: Number(numberIn(nonce)),
      balance: numberIn(balance),
      storage: storage ? toHex(storage) : null,
      code: code ? toHex(code) : null,
    };
  }

  // Storage words of a contract as BigInt, all from the same block.
  async words(address, slots) {
    const head = await this.head();
    return this.#resolve(head, address, slots, (slot) => {
      const [, , root] = this.#accountIn(head, address) ?? [];
      check(root, "there is no contract");
      const found = valueIn(this.#nodes, root, keccak_256(word(slot)));
      return found ? numberIn(unrlp(found)) : 0n;
    });
  }

  #accountIn({ stateRoot }, address) {
    const key = keccak_256(fromHex(address));
    const found = valueIn(this.#nodes, fromHex(stateRoot), key);
    return found && unrlp(found);
  }

  // The result of `read` for each slot, after fetching the trie nodes that it needs.
  async #resolve({ number }, address, slots, read) {
    if (this.#nodes.size > MAX_NODES) {
      this.#nodes.clear();
      this.#read.clear();
    }
    for (;;) {
      const missing = new Map(); // One slot for each missing trie node.
      const open = [];
      const values = slots.map((slot) => {
        try {
          return read(slot);
        } catch (error) {
          if (!(error instanceof UnprovenYet)) throw error;
          missing.set(error.hash, slot);
          open.push(slot);
          return null;
        }
      });
      if (!open.length) {
        slots.forEach((slot) => this.#read.add(slot));
        return values;
      }
      // For a slot that was read before, usually only the upper part of its path has changed.
      const isAsked = (slot) => !this.#read.has(slot) || wayTo.has(slot);
      const wayTo = new Set(missing.values());
      const asked = open.length <= FEW ? open : open.filter(isAsked);
      const wanted = asked.slice(0, MAX_SLOTS).map(hex);
      await this.#rpc.first(async (ask) => {
        const [proof] = await ask([["eth_getProof", address, wanted, number]]);
        this.#keep([proof]);
        const [first] = missing.keys();
        check(this.#nodes.has(first), "the proof does not lead there");
      });
    }
  }
}
