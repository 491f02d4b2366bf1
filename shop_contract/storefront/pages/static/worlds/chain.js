// The chain backend: the shop's contract, read as a light client. Prices, stock, balances,
// orders and the delivery key are verified before they are shown; see chain/state.js.

/** @import { Catalogue, Design, Order } from "../types.js" */

import { rememberAddress } from "../addresses.js";
import { remember } from "../anchor.js";
import { concat, fromHex, toHex, utf8 } from "../bytes.js";
import * as buying from "../chain/buying.js";
import { Contract, HistoryPruned, wordOf } from "../chain/contract.js";
import { learnNodes, nodesOf } from "../chain/directory.js";
import { History, statusOf } from "../chain/history.js";
import { Identity } from "../chain/identity.js";
import { OrderLists } from "../chain/lists.js";
import { openState } from "../chain/opening.js";
import { giveMoney, hasMoneyToGive, PURSE_ADDRESS } from "../chain/play.js";
import { Rpc } from "../chain/rpc.js";
import { takeDemoKeyFromAddress, usesPlayKey } from "../chain/signers.js";
import { CODES, ShopStorage } from "../chain/storage.js";
import { checksummed } from "../chain/transaction.js";
import { seal, unseal } from "../delivery.js";
import { logUnexpected, refusal } from "../errors.js";
import { keccak_256 } from "../vendor/sha3.js";
import { PLAY_MONEY } from "../words.js";

// The usual gas of each action, for announcing its fee. `place` is one order with its address.
const GAS = { place: 135_000n, cancel: 72_000n, withdraw: 36_000n, redirect: 42_000n, set_profile: 55_000n, deliver: 55_000n, expire: 72_000n };
const BASKET_GAS = 35_000n; // For a basket, plus KIND_GAS per line.
const KIND_GAS = 109_000n;
const NO_CODE = "0xc5d2460186f7233c927e7db2dcc703c0e500b653ca82273b7bfad8045d85a470";

function shownSteps({ log, block, time: at, hash, signed, of }) {
  const step = { status: statusOf(log), at, block, hash, signed, of };
  // An order is placed and paid in one transaction.
  return step.status === "paid" ? [{ ...step, status: "placed" }, step] : [step];
}

export class ChainWorld {
  kind = "chain";
  unit = "ETH";
  /** @type {(event?: string, words?: string) => void} Called when the signer changes unasked. */
  onchange = () => {};
  /** @type {(words: string, names: string) => void} See Servers. */
  onmove = () => {};
  #identity;
  #lists;
  #gasPrice = 0n;
  #isGasPriceNew = true; // The price from opening the shop saves the first view a request.
  #unreported = []; // The hashes of transactions whose fee the shopper has not been told.

  // `config.genesis` is the hash of the chain's first block.
  constructor(config) {
    this.config = config;
    this.chainId = BigInt(config.chain_id);
    this.rpc = new Rpc(nodesOf(config), (words, names) => this.onmove(words, names));
    const { shop } = config;
    this.rate = shop.rate;
    this.contact = shop.contact;
    this.deliveryDays = shop.delivery_days;
    this.demonstration = shop.demonstration;
    this.contract = new Contract(this.rpc, shop.address, shop.block ?? 0);
    this.history = new History(this.contract);
    this.#identity = new Identity(this.rpc, this.chainId, (event, words) => this.onchange(event, words));
  }

  async open() {
    try {
      this.cameByLink = takeDemoKeyFromAddress();
    } catch (error) {
      this.linkError = error;
    }
    await this.#identity.restore();
    const { contract, rpc, config } = this;
    const { address } = config.shop;
    const me = this.who;
    const opened = await openState(rpc, this.chainId, config.genesis, [
      [address, ShopStorage.expected(address, me)],
      [me ?? PURSE_ADDRESS, []],
    ]);
    const { state, anchor, gasPrice } = opened;
    Object.assign(contract, { state, anchor });
    this.#gasPrice = gasPrice;
    const { code } = await state.account(address);
    if (code === null || code === NO_CODE)
      throw refusal("no_shop", `There is no contract at ${address} on this chain.`);
    if (!(code in CODES))
      throw refusal("no_shop", `The contract at ${address} is not the candle shop. Do not pay anything there.`);
    this.storage = new ShopStorage(state, address, code);
    this.#lists = new OrderLists(contract, this.storage);
    // Test chains are recreated with the same chain id, and often with the same addresses.
    this.place = `${config.genesis} ${address}`;
    if (!state.isProven) return;
    if (!config.isFile) remember(config);
    const named = (config.shop.nodes ?? []).map((node) => node.address);
    learnNodes(rpc, contract.anchor, [...state.validators, ...named]).catch(logUnexpected);
  }

  get signer() {
    return this.#identity.signer;
  }

  get who() {
    return this.signer?.address;
  }

  get identity() {
    return this.who ? `${this.who} (${checksummed(this.who)})` : null;
  }

  useWallet(wallet) {
    return this.#identity.useWallet(wallet);
  }

  async readGasPrice() {
    if (!this.#isGasPriceNew) this.#gasPrice = await this.rpc.agreed("eth_gasPrice");
    this.#isGasPriceNew = false;
  }

  // The expected network fee of an action, or of placing several orders together.
  feeFor(action, orders = 1) {
    return this.#gasPrice * (orders > 1 ? BASKET_GAS + KIND_GAS * BigInt(orders) : GAS[action]);
  }

  // The fees that the buyer paid for an order, the payment's first; null if they are not known.
  feesOf(order) {
    return this.history.feesOf(order);
  }

  // The fees paid since the last call, except for payments, as far as they are known.
  async takeNewFees() {
    const fees = await Promise.all(this.#unreported.splice(0).map((hash) => this.history.feeOf(hash)));
    return fees.reduce((sum, fee) => sum + BigInt(fee ?? 0), 0n);
  }

  get paysFromWallet() {
    return this.signer !== null && this.signer.kind !== "demo key";
  }

  // Whether payments are in play money.
  get isPlay() {
    return this.signer?.kind === "demo key";
  }

  get paidWith() {
    return this.isPlay ? PLAY_MONEY : "Your wallet";
  }

  // Whether visitors get play money here.
  givesMoney() {
    return hasMoneyToGive(this.contract);
  }

  async useDemoKey(text = "") {
    this.#identity.useDemoKey(text);
    await this.preparePayment();
  }

  // Gives play money to a visitor without an account, and tops up one who has run out.
  async preparePayment() {
    if (!this.signer) this.#identity.useDemoKey();
    if (this.isPlay && usesPlayKey()) await giveMoney(this.contract, this.chainId, this.who);
  }

  async leave() {
    this.#identity.leave();
  }

  // {id, name, kind, roles, money}, or null if there is no signer.
  async account() {
    if (!this.signer) return null;
    const { address: me, kind } = this.signer;
    const [roles, { balance: money }] = await Promise.all([
      this.storage.rolesOf(me),
      this.contract.state.account(me),
    ]);
    return { id: me, name: checksummed(me), kind, roles, money };
  }

  async now() {
    const { timestamp } = await this.contract.state.head();
    // The newest block of an idle chain can be old.
    return Math.max(Number(timestamp), Math.floor(Date.now() / 1000));
  }

  // A value that changes whenever anything in the shop has changed, or a list is still incomplete.
  async stamp() {
    return `${await this.storage.stamp()} ${this.#lists.unfinishedSearches}`;
  }

  /**
   * @param {Design[]} [only] Re-read the price and stock of these designs only.
   * @returns {Promise<Catalogue>}
   */
  catalogue(only = null) {
    return this.storage.catalogue(only);
  }

  // The reference of a single purchase. It derives from the account's nonce, so the same candles
  // have the same reference in every browser until the account's next transaction is in a block.
  async newReference({ design, quantity }) {
    const { nonce } = await this.contract.state.account(this.signer.address);
    const { shape, size, scent } = design;
    const said = [this.place, this.signer.address, nonce, shape, size, scent, quantity];
    return keccak_256(utf8(said.join()));
  }

  // Places and pays all items in one transaction. `isOld`: an earlier attempt had placed them.
  async buyAll(items, { address, earlier, note }) {
    const { signer, contract, storage } = this;
    const envelope = address ? await this.#sealed(address, { signer }) : new Uint8Array();
    const done = await buying.buy(contract, storage, signer, items, { envelope, earlier, note });
    const { ids, receipt } = done;
    if (receipt) this.history.accept(receipt);
    return { ids, isOld: !receipt };
  }

  // A chain cannot close a reference.
  async fateOf(reference, attempts, _close) {
    const fate = await buying.fateOf(this.contract, this.storage, this.signer, reference, attempts);
    return { ...fate, isClosed: false };
  }

  // Sends a transaction to the contract; see Contract.transact for `about`.
  async #transact(name, values, about) {
    const receipt = await this.contract.transact(this.signer, name, values, { about });
    this.history.accept(receipt);
    this.#unreported.push(receipt.hash);
    return receipt;
  }

  act(action, id) {
    return this.#transact(action, [id], [wordOf(id), this.signer.address]);
  }

  async redirect(id, address) {
    const envelope = await this.#sealed(address);
    return this.#transact("redirect", [id, envelope], [wordOf(id), toHex(envelope)]);
  }

  async setProfile(address) {
    const envelope = await this.#sealed(address, { isProfile: true });
    return this.#transact("set_profile", [envelope], [toHex(envelope)]);
  }

  async hasProfile() {
    return (await this.storage.profile(this.signer.address)) !== 0n;
  }

  owed() {
    return this.storage.owed(this.signer.address);
  }

  async withdraw() {
    const receipt = await this.#transact("withdraw", [], [this.signer.address]);
    const [withdrawn] = this.contract.logsIn(receipt);
    return BigInt(withdrawn.data);
  }

  /** @returns {Promise<Order | null>} */
  async order(id) {
    const [found] = await this.storage.orders([id]);
    return found;
  }

  // The first `pages` pages of the caller's orders, newest first; see OrderList.
  ownOrders(pages) {
    return this.#lists.ofBuyer(this.signer.address, pages);
  }

  // The same for all orders in a status, oldest first.
  board(status, pages) {
    return this.#lists.inStatus(status, pages);
  }

  // The same for all finished orders, newest first.
  finished(pages) {
    return this.#lists.finished(pages);
  }

  // Every step with its time and block, from the contract's events. If the nodes have pruned the
  // first steps, the order's own record stands in for them, marked with `isPruned`.
  async steps(order) {
    try {
      return (await this.history.of(order, { isOptional: true })).flatMap(shownSteps);
    } catch (error) {
      if (!(error instanceof HistoryPruned)) throw error;
      const first = ["placed", "paid"].map((status) => ({ status, at: order.placedAt, isPruned: true }));
      const kept = error.steps.flatMap(shownSteps);
      const isLastPruned = !kept.length && order.status !== "paid";
      return [...first, ...(isLastPruned ? [{ status: order.status, isPruned: true }] : kept)];
    }
  }

  // The URL of the genesis file, with which proofs are checked. The page's own server is
  // preferred, because browsers download a file only from the same origin.
  get genesisFile() {
    const url = this.config.rpc ?? this.rpc.nodes[0].url;
    return new URL(`${url.replace(/\/$/, "")}/genesis.json`, location.href).href;
  }

  // A file that proves the order without this shop: see `chandlery verify`.
  receipt(order) {
    return this.history.receipt(order, this.contract.anchor);
  }

  // The address of an order, decrypted with the shop's private key.
  async addressOf(order, key) {
    const digest = await this.storage.digestOf(order);
    if (order.status === "shipped" && digest === wordOf(await this.storage.profile(order.buyer))) {
      const { block } = (await this.steps(order)).at(-1);
      if (await this.history.mayHaveNewProfile(order.buyer, block)) throw refusal("address_replaced");
    }
    const envelope = await this.history.envelopeOf(order, digest);
    return unseal(envelope, key, this.#context(order.buyer));
  }

  addressDigest(order) {
    return this.storage.digestOf(order);
  }

  deliveryKey() {
    return this.storage.deliveryKey();
  }

  publishDeliveryKey(bytes) {
    return this.#transact("set_delivery_key", [bytes], [toHex(bytes)]);
  }

  setPrices(changes) {
    const rows = changes.map((c) => [c.shape, c.size, c.scent, c.price]);
    return this.#transact("set_prices", [rows], [wordOf(rows[0][3])]);
  }

  adjustStock(changes) {
    const rows = changes.map((c) => [c.shape, c.size, c.scent, BigInt(c.change)]);
    return this.#transact("adjust_stock", [rows], [wordOf(rows[0][2])]);
  }

  setPaused(paused) {
    return this.#transact("set_paused", [paused], [wordOf(paused)]);
  }

  #context(buyer) {
    return concat(fromHex(this.config.shop.address), fromHex(buyer));
  }

  async #sealed(address, { signer = this.signer, isProfile = false } = {}) {
    const key = await this.storage.deliveryKey();
    if (!key.length) throw refusal("no_delivery_key");
    const envelope = await seal(address, key, this.#context(signer.address));
    rememberAddress(envelope, address, isProfile);
    return envelope;
  }
}
