// The shop on the chain: its contract, through nodes none of which is believed. Prices, stock,
// money, orders and the key for addresses are proven before they are shown; see chain/state.js.

import { remember } from "../anchor.js";
import { seal, unseal } from "../delivery.js";
import { concat, fromHex, toHex, utf8 } from "../bytes.js";
import { NoAnswer } from "../errors.js";
import * as buying from "../chain/buying.js";
import { Contract, wordOf } from "../chain/contract.js";
import { keptNodes, learnNodes, mayAsk } from "../chain/directory.js";
import { openState } from "../chain/opening.js";
import { History, statusOf } from "../chain/history.js";
import * as signers from "../chain/signers.js";
import { CODES, ShopStorage } from "../chain/storage.js";
import { checksummed } from "../chain/transaction.js";
import { Rpc } from "../chain/rpc.js";
import { findWallets, wallets, WalletSigner, watch } from "../chain/wallets.js";
import RULES from "../rules.js";
import { PLAY_MONEY } from "../words.js";
import { keccak_256 } from "../vendor/sha3.js";

const ORDER_GAS = 135_000n; // that an order with its address takes
const BASKET_GAS = 35_000n; // that a basket takes, beside what each kind of candle in it does
const KIND_GAS = 109_000n;
const PAGE = 64; // orders the contract gives at once
const READS = 10; // of so many orders that one page of a list looks through
const NO_CODE = "0xc5d2460186f7233c927e7db2dcc703c0e500b653ca82273b7bfad8045d85a470";

export class ChainWorld {
  kind = "chain";
  unit = "ETH";
  onchange = () => {}; // (event, words) when the wallet has changed account or chain
  onmove = () => {}; // (words, names) when another node is asked from now on
  #strayed = null; // the chain that the wallet went to
  #unwatch = () => {};
  #gasPrice = null; // as it was when the shop was opened

  // `config.genesis`: the hash of the chain's first block.
  constructor(config) {
    this.config = config;
    this.chainId = BigInt(config.chain_id);
    this.rpc = new Rpc(nodesOf(config), (...told) => this.onmove(...told));
    const { address, block, rate, contact, delivery_days, demonstration } = config.shop;
    // By the shop's own word: money that people know, whom to ask, how long a candle takes.
    Object.assign(this, { rate, contact, deliveryDays: delivery_days, demonstration });
    this.contract = new Contract(this.rpc, address, block ?? 0);
    this.history = new History(this.contract);
    this.signer = null;
  }

  async open() {
    findWallets();
    this.cameByLink = signers.takeDemoKeyFromAddress();
    this.signer = signers.keptDemoSigner(this.rpc, this.chainId);
    const { contract, rpc, config } = this;
    const { address } = config.shop;
    const me = this.who;
    const opened = await openState(rpc, this.chainId, config.genesis, [
      [address, ShopStorage.expected(address, me)],
      [me ?? signers.PURSE_ADDRESS, []],
    ]);
    const { state, anchor, gasPrice } = opened;
    Object.assign(contract, { state, anchor });
    this.#gasPrice = gasPrice;
    const { code } = await state.account(address);
    if (code === null || code === NO_CODE)
      throw new Error(`there is no contract at ${address} on this chain`);
    if (!(code in CODES))
      throw new Error(
        `the contract at ${address} is not the candle shop that this page knows: pay nothing there`,
      );
    this.storage = new ShopStorage(state, address, code);
    // Test chains are made anew under the same number, often with the same addresses.
    this.place = `${config.genesis} ${address}`;
    if (!state.isProven) return;
    if (!config.isFile) remember(config);
    const named = (config.shop.nodes ?? []).map((node) => node.address);
    learnNodes(rpc, contract.anchor, [...state.validators, ...named]).catch(() => {});
  }

  get who() {
    return this.signer?.address;
  }

  async useWallet({ provider } = wallets()[0]) {
    const signer = await WalletSigner.connect(provider, this.chainId, this.rpc);
    this.#take(signer);
    this.#unwatch = watch(provider, {
      account: (address) => this.#accountChanged(provider, address),
      chain: (number) => this.#chainChanged(number),
    });
  }

  // A transaction under way keeps the signer that it began with.
  #accountChanged(provider, address) {
    if (address?.toLowerCase() === this.signer.address) return;
    if (address) {
      this.signer = new WalletSigner(provider, this.chainId, address, this.rpc);
      const account = checksummed(this.signer.address);
      this.onchange("wallet-account", `Your wallet changed to account ${account}.`);
    } else {
      this.#take(null);
      this.onchange("wallet-disconnected", "Your wallet is no longer connected.");
    }
  }

  #chainChanged(number) {
    const isHere = number === Number(this.chainId);
    if (isHere && !this.#strayed) return;
    this.#strayed = isHere ? null : number;
    this.onchange(
      isHere ? "wallet-returned" : "wallet-left",
      isHere
        ? "Your wallet is back on this shop's network."
        : `Your wallet went to another network, number ${number}. Nothing is sent there: it is asked to come back before you pay.`,
    );
  }

  #take(signer) {
    this.#unwatch();
    this.#unwatch = () => {};
    this.#strayed = null;
    this.signer = signer;
  }

  // About what the network takes for so many orders that are paid together.
  async feeFor() {
    const price = this.#gasPrice ?? (await this.rpc.agreed("eth_gasPrice").catch(() => 0n));
    this.#gasPrice = null; // the next time it may be another
    return (orders) =>
      price * (orders > 1 ? BASKET_GAS + KIND_GAS * BigInt(orders) : ORDER_GAS);
  }

  feePaid = ([{ hash }]) => this.history.feeOf(hash);

  get paysFromWallet() {
    return this.signer !== null && this.signer.kind !== "demo key";
  }

  // Whether what is paid with is worth nothing.
  get isPlay() {
    return this.signer?.kind === "demo key";
  }

  get paidWith() {
    return this.isPlay ? PLAY_MONEY : "Your wallet";
  }

  // Whether everybody may have some play money here.
  givesMoney() {
    return signers.hasMoneyToGive(this.contract).catch(() => false);
  }

  async useDemoKey(text) {
    if (text) signers.keepDemoKey(text);
    else signers.makeDemoKey();
    this.#take(signers.keptDemoSigner(this.rpc, this.chainId));
    if (text) return;
    const { address } = this.signer;
    // Somebody else may be taking some just now.
    await signers.giveMoney(this.contract, this.chainId, address).catch(() => {});
  }

  async leave() {
    signers.forgetDemoKey();
    this.#take(null);
  }

  // {id, name, kind, roles, money}; null: nobody signs yet.
  async account() {
    if (!this.signer) return null;
    const me = this.signer.address;
    const [roles, { balance: money }] = await Promise.all([
      this.storage.rolesOf(me),
      this.contract.state.account(me),
    ]);
    return { id: me, name: checksummed(me), kind: this.signer.kind, roles, money };
  }

  async now() {
    const { timestamp } = await this.contract.state.head();
    // A chain that rests between blocks tells no time.
    return Math.max(Number(timestamp), Math.floor(Date.now() / 1000));
  }

  // Another one once anything in the shop has changed.
  stamp() {
    return this.storage.stamp();
  }

  // With `only`, a design, no more than its price and stock are looked at anew.
  catalogue(only) {
    return this.storage.catalogue(only);
  }

  // What the shop accepts once. It belongs to the buyer, not to this page: until the account's
  // next transaction is in a block, the same candles have the same name on every page.
  async newReference({ design, quantity }) {
    const { nonce } = await this.contract.state.account(this.signer.address);
    const { shape, size, scent } = design;
    const said = [this.place, this.signer.address, nonce, shape, size, scent, quantity];
    return keccak_256(utf8(said.join()));
  }

  async buy({ address, earlier, note, ...item }) {
    const { ids, isOld } = await this.buyAll([item], { address, earlier, note });
    return { id: ids[0], isOld };
  }

  // Places and pays all in one transaction, see chain/buying.js, or finds it there: {isOld}.
  async buyAll(items, { address, ...more }) {
    const { signer, contract, storage } = this;
    const envelope = address ? await this.#sealed(address, signer) : new Uint8Array();
    const done = await buying.buy(contract, storage, signer, items, { envelope, ...more });
    const { ids, receipt } = done;
    if (receipt) this.history.accept(receipt);
    return { ids, isOld: !receipt };
  }

  fateOf(reference, attempts) {
    return buying.fateOf(this.contract, this.storage, this.signer, reference, attempts);
  }

  // Calls the contract; `about`: see Contract.transact.
  async #transact(name, values, about) {
    const receipt = await this.contract.transact(this.signer, name, values, { about });
    this.history.accept(receipt);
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
    const envelope = await this.#sealed(address);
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

  async order(id) {
    const [found] = await this.storage.orders([id]);
    return found;
  }

  // The caller's orders among the newest ones, newest first, and whether there are older
  // orders to look through. A page is a few hundred orders of whoever it may be.
  ownOrders(pages) {
    const me = this.signer.address;
    return this.#newest((order) => order.buyer === me, pages);
  }

  // The same of the orders in a status, those that have waited longest first.
  async board(status, pages) {
    const found = await this.#newest((order) => order.status === status, pages);
    return { ...found, orders: found.orders.reverse() };
  }

  // More than a third of the nodes say which orders may be wanted, so that none can hide
  // one; what each order is, is proven then. A node that is behind is not one of them.
  async #newest(wanted, pages) {
    const last = await this.storage.orderCount();
    const { number } = await this.contract.state.head();
    const end = Math.max(0, last - pages * READS * PAGE);
    const reads = [];
    for (let first = last - PAGE + 1; first + PAGE - 1 > end; first -= PAGE)
      reads.push([Math.max(first, end + 1), Math.min(PAGE, first + PAGE - 1 - end)]);
    if (!reads.length) return { orders: [], more: false };
    const calls = reads.map((read) => this.contract.asking("orders", ...read));
    const enough = Math.floor((this.rpc.nodes.length - 1) / 3) + 1;
    const isBehind = (answers) => Number(answers[0]) < Number(number);
    const told = await this.rpc.told([["eth_blockNumber"], ...calls], enough, isBehind);
    if (!told.length) throw new NoAnswer("no node answers");
    const ids = new Set(told.flatMap((answers) => this.#wantedIn(answers, reads, wanted)));
    const found = await this.storage.orders([...ids].sort((a, b) => b - a));
    return { orders: found.filter((order) => order && wanted(order)), more: end > 0 };
  }

  #wantedIn(answers, reads, wanted) {
    try {
      return answers.slice(1).flatMap((data, at) =>
        this.contract.reading("orders", data).flatMap(([buyer, ...fields], n) => {
          const status = RULES.statuses[Number(fields[8]) - 1];
          return wanted({ buyer, status }) ? [reads[at][0] + n] : [];
        }),
      );
    } catch {
      return []; // a node that does not know, or tells nonsense
    }
  }

  // Every step with its time and block, from the contract's events.
  async steps(order) {
    const steps = await this.history.of(order);
    return steps.flatMap(({ log, block, time: at, hash, signed, of }) => {
      const step = { status: statusOf(log), at, block, hash, signed, of };
      // An order is placed and paid in one transaction.
      return step.status === "paid" ? [{ ...step, status: "placed" }, step] : [step];
    });
  }

  // The network's own file, with which such proofs begin. Browsers save what comes from the
  // page's own server, and show what others give.
  get genesisFile() {
    const url = this.config.rpc ?? this.rpc.nodes[0].url;
    return new URL("/genesis.json", new URL(url, location.href)).href;
  }

  // A file that proves the order without this shop: see `chandlery verify`.
  receipt(order) {
    return this.history.receipt(order, this.contract.anchor);
  }

  // The address of an order, opened with the shop's private key.
  async addressOf(order, key) {
    const digest = await this.storage.digestOf(order);
    const envelope = await this.history.envelopeOf(order, digest);
    return unseal(envelope, key, this.#context(order.buyer));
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

  async #sealed(address, signer = this.signer) {
    const key = await this.storage.deliveryKey();
    if (!key.length) throw new Error("the shop has published no key to seal addresses for");
    return seal(address, key, this.#context(signer.address));
  }
}

// The node that served this page, those that the shop's owner named beside it, and those that
// earlier visits found.
function nodesOf({ rpc, shop, genesis }) {
  const named = shop.nodes ?? [];
  const nodes = [...named, ...(genesis ? keptNodes(genesis) : [])].filter(mayAsk);
  if (!rpc) return nodes;
  const own = new URL(rpc, location.href);
  const isOwn = ({ url }) => new URL(url).origin === own.origin;
  const name = named.find(isOwn)?.name ?? own.host;
  return [{ name, url: rpc }, ...nodes.filter((node) => !isOwn(node))];
}

// The hash of the first block, as most nodes tell it to who comes for the first time.
export async function genesisOf(config) {
  const rpc = new Rpc(nodesOf(config));
  const answers = await rpc.told([["eth_getBlockByNumber", "0x0", false]]);
  const told = answers.flat().map((block) => block?.hash);
  const count = (hash) => told.filter((other) => other === hash).length;
  const [most] = told.filter(Boolean).sort((a, b) => count(b) - count(a));
  if (!most) throw new NoAnswer("no node answers");
  return most;
}
