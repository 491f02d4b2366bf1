// The checkout: one state machine for the basket and for single purchases, on both backends.
//
// A line is a quantity of one design. It has an idempotency key, its `reference`, before
// anything is sent, and the shop accepts each reference once. All lines are in localStorage,
// so reloads and other tabs continue with the same references.
//
//            send             place            acknowledge
//   chosen --------> pending -------> ordered -------------> (gone)
//      ^                |
//      +----------------+ fail: no attempt can be placed any more
//
// A response can be lost while the order is placed anyway, perhaps much later. A refusal
// therefore ends only the refused attempt, and a line stays pending while it has any other.

/** @import { Design, World } from "./types.js" */

import { fromHex, randomBytes, toHex, utf8 } from "./bytes.js";
import { logUnexpected, OutcomeUnknown, refusal, ShopError } from "./errors.js";
import { inBrowser, inTab } from "./kept.js";
import { parsed } from "./money.js";
import RULES from "./rules.js";
import { keccak_256 } from "./vendor/sha3.js";

/**
 * @typedef {object} Line
 * @property {string} id Never changes, unlike a reference that the shop has closed.
 * @property {"chosen" | "pending" | "ordered"} state
 * @property {string} reference
 * @property {Design} design
 * @property {number} quantity
 * @property {boolean} inBasket If false, the line is dropped when it fails.
 * @property {Record<string, {at: number, hash?: string, nonce?: string}>} attempts
 * @property {string} [buyer] See Checkout.buyer; set from the first attempt on.
 * @property {string} [price] The unit price that the shopper confirmed.
 * @property {number} [order]
 * @property {boolean} [aside] The shopper wants to order other things while this is pending.
 *
 * @typedef {{id?: string, design: Design, quantity: number, price: bigint}} Wanted
 *   What the shopper saw when pressing the pay button; `id` names a basket line.
 */

const GONE = "gone";
// The next state, by state and event. Any other event leaves a line unchanged: it comes from a
// tab that has not yet seen what another tab did.
const TRANSITIONS = {
  chosen: { send: "pending", place: "ordered", remove: GONE },
  pending: { send: "pending", place: "ordered", fail: "chosen" },
  ordered: { acknowledge: GONE },
};
const MAX_BASKET_LINES = 16; // The largest batch that the shop accepts.
const MAX_OPEN_LINES = 20;
const MAX_ATTEMPTS = 20; // Stored per line.

export class Checkout {
  onchange = () => {}; // Called after every change, by this tab or another.
  isPaying = false; // Whether this tab is waiting for a payment's outcome.
  #world;
  #name;

  /** @param {World} world */
  constructor(world) {
    this.#world = world;
    this.#name = `chandlery checkout ${world.place}`;
    addEventListener("storage", ({ key }) => key === this.#name && this.onchange());
  }

  // Who is signed in, as a hash: pending lines outlast a sign-out, and must not name anybody.
  get buyer() {
    const { identity } = this.#world;
    return identity ? toHex(keccak_256(utf8(identity))) : null;
  }

  // Whether the lines survive a reload.
  get isStored() {
    return inBrowser.lasts(this.#name);
  }

  // The basket: chosen lines, and the buyer's lines whose payment is pending.
  basket() {
    const { buyer } = this;
    return this.#read().filter((line) => line.inBasket && (line.state === "chosen" || line.buyer === buyer));
  }

  // The buyer's pending lines, and ordered ones that the buyer has not seen yet.
  open() {
    const { buyer } = this;
    return this.#read().filter((line) => line.state !== "chosen" && line.buyer === buyer);
  }

  /** @param {Design} design */
  add(design, quantity) {
    const lines = this.#read();
    const same = lines.find((line) => line.state === "chosen" && isSameDesign(line.design, design));
    if ((same?.quantity ?? 0) + quantity > RULES.max_quantity) throw refusal("quantity_too_large");
    if (!same && this.basket().length >= MAX_BASKET_LINES) throw refusal("basket_full");
    if (same) same.quantity += quantity;
    else lines.push(newLine(design, quantity, true));
    this.#write(lines);
  }

  // Only a line without an open attempt can change, because its reference stands for one purchase.
  setQuantity(id, quantity) {
    this.#update((line) => line.id === id && line.state === "chosen", null, (line) => (line.quantity = quantity));
  }

  // A pending line leaves the basket, but stays open until its outcome is known.
  remove(id) {
    this.#update(({ id: other }) => other === id, "remove", (line) => (line.inBasket = false));
  }

  // Lets other things be ordered although the outcome of this line is not known.
  setAside(id) {
    this.#update((line) => line.id === id, null, (line) => (line.aside = true));
  }

  // The shopper has been shown these orders.
  acknowledge(orders) {
    this.#update((line) => orders.includes(line.order), "acknowledge");
  }

  // Forgets everything but pending lines, which must keep their references.
  clear() {
    const pending = this.#read().filter(({ state }) => state === "pending");
    this.#write(pending.map((line) => ({ ...line, inBasket: false })));
  }

  /**
   * Orders and pays all of `wanted`, or nothing. Throws OutcomeUnknown if they stay pending.
   * @param {Wanted[]} wanted
   * @returns {Promise<{orders: number[], isOld: boolean, isRetry: boolean}>} `isOld`: an earlier
   *   attempt placed them. `isRetry`: one may have, so they may have another address.
   */
  async pay(wanted, address) {
    if (this.isPaying) throw refusal("still_under_way");
    this.isPaying = true;
    this.onchange();
    try {
      await this.#world.preparePayment?.();
      const { buyer } = this;
      if (this.#blocking(this.#read(), wanted).length) await this.resolve(true);
      const references = await Promise.all(wanted.map((one) => this.#world.newReference?.(one)));
      const attempt = toHex(randomBytes(4));
      const begin = () => this.#begin(buyer, wanted, references, attempt);
      return await this.#send(await exclusively(this.#name, begin), attempt, address);
    } finally {
      this.isPaying = false;
      this.onchange();
    }
  }

  /**
   * Asks the shop about every pending line. With `close`, the centralized shop also promises
   * never to place them. Returns the lines that have failed.
   * @returns {Promise<Line[]>}
   */
  async resolve(close = false) {
    const failed = [];
    for (const line of this.open().filter(({ state }) => state === "pending")) {
      if (line.buyer !== this.buyer) break;
      const attempts = Object.values(line.attempts);
      const fate = await this.#world.fateOf(fromHex(line.reference), attempts, close);
      const isIt = (other) => other.reference === line.reference;
      // Another tab may have made a new attempt meanwhile.
      const isUnchanged = (other) => JSON.stringify(other.attempts) === JSON.stringify(line.attempts);
      if (fate.order) this.#place(line.reference, fate.order);
      else if (fate.isClosed) failed.push(...this.#fail(isIt, true));
      else if (fate.isOver) failed.push(...this.#fail((other) => isIt(other) && isUnchanged(other)));
    }
    return failed;
  }

  // Open lines that the shopper must look at first: `wanted` may be a changed mind about them.
  #blocking(lines, wanted) {
    const { buyer } = this;
    const open = lines.filter((line) => line.state !== "chosen" && line.buyer === buyer);
    if (wanted.every((one) => open.some((line) => isMeant(line, one)))) return [];
    if (open.length >= MAX_OPEN_LINES) return open;
    return open.filter((line) => !line.aside && !wanted.some((one) => isMeant(line, one)));
  }

  // Stores the attempt before anything is sent, and returns its lines.
  #begin(buyer, wanted, references, attempt) {
    if (!buyer || buyer !== this.buyer) throw refusal("not_signed_in");
    const lines = this.#read();
    if (this.#blocking(lines, wanted).length) throw refusal("earlier_order_open");
    const begun = wanted.map((one, at) => {
      let line = lines.find((each) => (each.buyer ?? buyer) === buyer && isMeant(each, one));
      if (one.id && line?.quantity !== one.quantity) throw refusal("basket_changed");
      if (!line) lines.push((line = newLine(one.design, one.quantity, false, references[at])));
      if (step(line, "send")) {
        Object.assign(line, { buyer, price: String(one.price) });
        addAttempt(line.attempts, attempt);
      }
      return line;
    });
    this.#write(lines);
    return begun;
  }

  /** @param {Line[]} lines */
  async #send(lines, attempt, address) {
    const pending = lines.filter(({ state }) => state === "pending");
    if (!pending.length) return { orders: lines.map(({ order }) => order), isOld: true, isRetry: true };
    const isSent = (line) => attempt in line.attempts;
    const earlier = pending.flatMap(({ attempts: { [attempt]: _, ...others } }) => Object.values(others));
    const note = (facts) => this.#update(isSent, null, (line) => Object.assign(line.attempts[attempt], facts));
    const items = pending.map(({ design, quantity, price, reference }) => {
      return { design, quantity, price: BigInt(price), reference: fromHex(reference) };
    });
    try {
      const { ids, isOld } = await this.#world.buyAll(items, { address, earlier, note });
      pending.forEach(({ reference }, at) => this.#place(reference, ids[at]));
      const orders = lines.map((line) => line.order ?? ids[pending.indexOf(line)]);
      return { orders, isOld, isRetry: isOld || earlier.length > 0 || pending.length < lines.length };
    } catch (error) {
      // An unexpected exception may have come after sending, so it leaves the lines pending too.
      if (error instanceof OutcomeUnknown || !(error instanceof ShopError)) throw error;
      // Some lines of a batch were placed or closed before: find out which.
      if (["already_placed", "reference_closed"].includes(error.reason)) await this.resolve(true);
      this.#update(isSent, null, (line) => delete line.attempts[attempt]);
      this.#fail((line) => !Object.keys(line.attempts).length);
      // An earlier attempt could still succeed where this one was refused.
      if (error.placed === false && earlier.length) await this.resolve(true).catch(logUnexpected);
      throw error;
    }
  }

  #place(reference, order) {
    const isIt = (line) => line.reference === reference;
    this.#update(isIt, "place", (line) => Object.assign(line, { order, buyer: line.buyer ?? this.buyer, inBasket: false }));
  }

  // A closed reference is replaced by its hash, so that all tabs arrive at the same new one.
  #fail(isMeant, isClosed = false) {
    const failed = [];
    this.#update((line) => line.state === "pending" && isMeant(line), "fail", (line) => {
      failed.push({ ...line });
      const reference = isClosed ? toHex(keccak_256(fromHex(line.reference))) : line.reference;
      Object.assign(line, { reference, attempts: {}, buyer: undefined, aside: undefined });
    });
    return failed;
  }

  /**
   * Applies an event and a change to some lines. It reads and writes without awaiting anything,
   * because other tabs change the same list.
   * @param {(line: Line) => boolean} isMeant
   * @param {(line: Line) => unknown} [change]
   */
  #update(isMeant, event, change = () => {}) {
    const lines = this.#read();
    const meant = lines.filter(isMeant);
    for (const line of meant) {
      change(line);
      step(line, event);
    }
    if (meant.length) this.#write(lines);
  }

  /** @returns {Line[]} */
  #read() {
    const lines = inBrowser.json(this.#name);
    return Array.isArray(lines) ? lines : [];
  }

  #write(lines) {
    const kept = lines.filter((line) => line.state !== GONE && (line.state !== "chosen" || line.inBasket));
    if (kept.length) inBrowser.set(this.#name, JSON.stringify(kept));
    else inBrowser.remove(this.#name);
    this.onchange();
  }

  // Takes over the basket and the open purchases that earlier releases stored.
  migrate() {
    const { place, who, identity } = this.#world;
    const take = (area, name) => {
      const found = area.json(name);
      area.remove(name);
      return Array.isArray(found) ? found : [];
    };
    const purchases = who ? take(inBrowser, `chandlery purchases: ${place}, ${identity}`) : [];
    const oldest = inTab.json("chandlery pending order");
    const [id, { price = "", quantity = 0, ...design } = {}] = JSON.parse(oldest?.about ?? "[]");
    if (who && id === who) {
      const attempts = { 0: { at: Date.now() } };
      purchases.push({ reference: oldest.reference, design, quantity, price: String(parsed(price)), attempts });
      inTab.remove("chandlery pending order");
    }
    const open = purchases.map((one) => {
      const state = one.order ? "ordered" : "pending";
      return { ...newLine(one.design, one.quantity, false), ...one, state, buyer: this.buyer };
    });
    // Those releases left a paid line in the basket: an open purchase takes its place.
    const basket = take(inTab, `chandlery basket ${place}`)
      .filter((one) => !open.some((line) => isMeant(line, { design: one, quantity: one.quantity })))
      .map((one) => newLine(one, one.quantity, true));
    if (open.length || basket.length) this.#write([...this.#read(), ...open, ...basket]);
  }
}

/** @returns {Line} */
function newLine({ shape, size, scent }, quantity, inBasket, key = randomBytes(32)) {
  const [id, reference] = [toHex(randomBytes(8)), toHex(key)];
  return { id, state: "chosen", reference, design: { shape, size, scent }, quantity, inBasket, attempts: {} };
}

// Moves a line to its next state, and returns whether the event applies to it.
function step(line, event) {
  const next = TRANSITIONS[line.state][event];
  line.state = next ?? line.state;
  return Boolean(next);
}

function addAttempt(attempts, name) {
  const [oldest, next] = Object.keys(attempts);
  if (Object.keys(attempts).length >= MAX_ATTEMPTS) {
    delete attempts[oldest];
    attempts[next] = { at: attempts[next].at }; // Without a hash or nonce it stands for both.
  }
  attempts[name] = { at: Date.now() };
}

export const isSameDesign = (one, other) => ["shape", "size", "scent"].every((kind) => one[kind] === other[kind]);

// A basket line is meant by its id. A single purchase repeats an open line for the same candles.
const isMeant = (line, { id = undefined, design, quantity }) =>
  id ? line.id === id : line.state !== "chosen" && line.quantity === quantity && isSameDesign(line.design, design);

// Runs `action` in one tab at a time. Browsers have no locks over plain HTTP, and deny them
// where they deny storage; tabs share nothing then.
async function exclusively(name, action) {
  try {
    return await (navigator.locks?.request(name, action) ?? action());
  } catch (error) {
    if (error.name !== "SecurityError") throw error;
    return action();
  }
}
