// Reads the contract's state directly from its storage slots, because those can be proven and
// the results of calls cannot. A test compares the slots with the compiler's layout.

import { concat, textOf, toHex } from "../bytes.js";
import { inBrowser } from "../kept.js";
import RULES from "../rules.js";
import { keccak_256 } from "../vendor/sha3.js";
import { word } from "./state.js";

// Where each variable of contract/Shop.vy begins.
export const SLOTS = {
  owner: 0,
  is_moulder: 2,
  is_courier: 3,
  delivery_key: 4,
  profile: 13,
  order_of: 14,
  owed: 15,
  _books: 17,
  _shapes: 18,
  _sizes: 51,
  _scents: 84,
  _sku_word: 117,
  _order_word: 118,
  _terms_word: 119,
  _order_digest: 120,
};

// The offset of all slots, by the keccak256 of the contract's code. Without transient storage
// (before Cancun), the reentrancy lock takes the first slot. Any other code is refused.
export const CODES = {
  "0x5e9a5f76d1197af5dfb99de820cce2621db07178062db2d66e35be176dce90bc": 0,
  "0xe56e083f7a28cf879b8236ee3fa990571e970dd26737600f245bb981b05b6c2f": 1,
  // Deployed shops can also have these builds, which accept an address in plain text.
  "0xc1f990f8a504cf2be068ffc8e1ec3f496e56d36f1405e7694e8ff13f3efdd962": 0,
  "0xd6b899f40025435668b2aa8179554a7c245c3b5de8612dbe42acfa78a1ade8dc": 1,
};

const MAX_OPTIONS = 16; // Per kind: shapes, sizes or scents.
const USUAL = [5, 3, 6]; // The numbers of shapes, sizes and scents in the default catalogue.
const KEY_WORDS = 4; // The delivery key's length, and its 65 bytes.

const inMap = (slot, ...keys) =>
  keys.reduce((at, key) => BigInt(toHex(keccak_256(concat(word(at), word(key))))), slot);

const bits = (number, at, count) => Number(BigInt.asUintN(count, number >> BigInt(at)));

const bytesOf = ([length, ...words]) =>
  concat(...words.map(word)).slice(0, Math.min(Number(length), 32 * words.length));

export class ShopStorage {
  #options = null; // The names of shapes, sizes and scents. Existing ones never change.
  #skus = new Map(); // The last word read for each design.

  constructor(state, address, code) {
    this.state = state;
    this.address = address;
    const moved = Object.entries(SLOTS).map(([name, slot]) => [name, slot + CODES[code]]);
    this.slots = Object.fromEntries(moved);
  }

  // The slots that the first view reads, so that they can be prefetched. `who` may be undefined.
  static expected(address, who) {
    const [code] = Object.keys(CODES);
    const storage = new ShopStorage(null, address, code);
    const { slots } = storage;
    const lengths = [slots._shapes, slots._sizes, slots._scents];
    const own = who ? [...storage.#placesOfRoles(who), inMap(slots.profile, who)] : [];
    const shelf = storage.#all(lengths, storage.#countsBefore()).slots;
    return [slots._books, ...lengths, ...own, ...shelf];
  }

  #read(slots) {
    return this.state.words(this.address, slots);
  }

  async stamp() {
    return (await this.state.account(this.address)).storage;
  }

  async #one(slot) {
    const [found] = await this.#read([slot]);
    return found;
  }

  async rolesOf(account) {
    const [owner, moulder, courier] = await this.#read(this.#placesOfRoles(account));
    const roles = { owner: owner === BigInt(account), moulder, courier };
    return Object.keys(roles).filter((role) => roles[role]);
  }

  #placesOfRoles = (account) => [
    this.slots.owner,
    inMap(this.slots.is_moulder, account),
    inMap(this.slots.is_courier, account),
  ];

  // The ids of a buyer's orders with these references; 0 where there is none.
  async ordersOf(buyer, references) {
    const places = references.map((each) => inMap(this.slots.order_of, buyer, each));
    return (await this.#read(places)).map(Number);
  }

  owed = (account) => this.#one(inMap(this.slots.owed, account));

  profile = (account) => this.#one(inMap(this.slots.profile, account));

  async deliveryKey() {
    const places = Array.from({ length: KEY_WORDS }, (_, n) => this.slots.delivery_key + n);
    return bytesOf(await this.#read(places));
  }

  // The number of orders so far, and the sum of the totals of those that are not finished.
  async books() {
    const books = await this.#one(this.slots._books);
    return { count: bits(books, 128, 64), escrowed: BigInt.asUintN(128, books) };
  }

  // Names, prices and stock. With `only`, a list of designs, the others keep their last values.
  // The first call guesses the catalogue's size from the last visit, so one request is enough.
  async catalogue(only = null) {
    const lengths = [this.slots._shapes, this.slots._sizes, this.slots._scents];
    const designs = only ? only.map(designOf) : [...this.#skus.keys()];
    const wanted = designs.map((design) => inMap(this.slots._sku_word, design));
    const early = this.#options ? [] : this.#all(lengths, this.#countsBefore()).slots;
    const asked = [this.slots._books, ...lengths, ...wanted, ...early];
    const [books, ...found] = await this.#read(asked);
    const counts = found.splice(0, 3).map(Number);
    const isKnown = counts.every((count, kind) => this.#options?.[kind].length === count);
    if (isKnown) designs.forEach((design, at) => this.#skus.set(design, found[at]));
    else await this.#readAll(lengths, counts);
    const [shapes, sizes, scents] = this.#options;
    return {
      version: bits(books, 192, 32),
      paused: bits(books, 224, 1) === 1,
      shapes,
      sizes,
      scents,
      skus: [...this.#skus].map(([design, sku]) => ({
        ...candleOf(design),
        price: sku >> 64n,
        stock: bits(sku, 0, 64),
      })),
    };
  }

  get #name() {
    return `chandlery options of ${this.address}`;
  }

  // The numbers of shapes, sizes and scents on the last visit.
  #countsBefore() {
    const counts = (inBrowser.get(this.#name) ?? "").split(" ").map(Number);
    const isOne = (count) => Number.isInteger(count) && count >= 0 && count <= MAX_OPTIONS;
    return counts.length === 3 && counts.every(isOne) ? counts : USUAL;
  }

  // Every design, and the slots of all names and then of all designs.
  #all(lengths, counts) {
    const [shapes, sizes, scents] = counts.map((count) => [...Array(count).keys()]);
    const designs = shapes.flatMap((shape) =>
      sizes.flatMap((size) => scents.map((scent) => designOf({ shape, size, scent }))),
    );
    // A name takes two words: its length, and its bytes.
    const names = counts.flatMap((count, kind) =>
      Array.from({ length: 2 * count }, (_, n) => lengths[kind] + 1 + n),
    );
    const skus = designs.map((design) => inMap(this.slots._sku_word, design));
    return { designs, slots: [...names, ...skus] };
  }

  async #readAll(lengths, counts) {
    const { designs, slots } = this.#all(lengths, counts);
    const words = await this.#read(slots);
    inBrowser.set(this.#name, counts.join(" "));
    this.#options = counts.map((count) =>
      Array.from({ length: count }, () => textOf(bytesOf(words.splice(0, 2)))),
    );
    this.#skus = new Map(designs.map((design, at) => [design, words[at]]));
  }

  // Orders by id; null for one that does not exist.
  async orders(ids) {
    const words = await this.#read(
      ids.flatMap((id) => [
        inMap(this.slots._order_word, id),
        inMap(this.slots._terms_word, id),
      ]),
    );
    return ids.map((id, at) => orderFrom(id, words[2 * at], words[2 * at + 1]));
  }

  // The hash of the envelope with an order's address: its own, else its buyer's.
  async digestOf({ id, buyer }) {
    const own = await this.#one(inMap(this.slots._order_digest, id));
    return toHex(word(own || (await this.profile(buyer))));
  }
}

// A design as the contract numbers it.
const designOf = ({ shape, size, scent }) => (shape << 16) | (size << 8) | scent;

const candleOf = (design) => ({
  shape: design >> 16,
  size: (design >> 8) & 255,
  scent: design & 255,
});

function orderFrom(id, order, terms) {
  if (!order) return null;
  const total = terms >> 128n;
  const quantity = bits(order, 192, 24);
  return {
    id,
    buyer: toHex(word(order).slice(12)),
    design: candleOf(bits(order, 168, 24)),
    quantity,
    unitPrice: total / BigInt(quantity),
    total,
    placedAt: bits(terms, 0, 40),
    status: RULES.statuses[bits(order, 160, 8) - 1],
    deadline: bits(order, 216, 40),
  };
}
