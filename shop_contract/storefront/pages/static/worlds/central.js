// The centralized backend: the shop's web API, with the same methods as ChainWorld.

/** @import { Catalogue, Order } from "../types.js" */

import { digestOf, rememberAddress } from "../addresses.js";
import { fromHex, randomBytes, toHex, utf8 } from "../bytes.js";
import { Api, CSRF, SESSION, TOKEN, tokenOf, WRITTEN } from "../central/api.js";
import { seal, unseal } from "../delivery.js";
import { logUnexpected, OutcomeUnknown, refusal } from "../errors.js";
import { inBrowser, inTab } from "../kept.js";
import { OTHER_TAB, PLAY_MONEY } from "../words.js";

const STOCK = "chandlery change of stock"; // The reference of a change that got no response.
const SESSION_CHANGE = "chandlery session change";
const PAGE = 100;
const BOARD_REFRESH_MS = 3_000;

// Tells the other tabs who is signed in now. A storage event, unlike a BroadcastChannel message,
// cannot overtake the session that was stored before it.
function tellOtherTabs(account) {
  inBrowser.set(SESSION_CHANGE, JSON.stringify(account));
  inBrowser.remove(SESSION_CHANGE);
}

export class CentralWorld {
  kind = "central";
  unit = "coins";
  place = "central";
  /** @type {(event?: string, words?: string) => void} Called when the session changes unasked. */
  onchange = () => {};
  /** @type {(words: string, names: string) => void} See Servers. */
  onmove = () => {};
  #api;
  #ended = null; // The account whose session a 401 response ended, until the cause is known.

  constructor(config) {
    this.config = config;
    this.rate = config.rate;
    this.contact = config.contact;
    this.deliveryDays = config.delivery_days;
    this.demonstration = config.demonstration;
    this.me = null;
    const onMove = (words, names) => this.onmove(words, names);
    this.#api = new Api(config.entrances ?? [], onMove, () => this.#sessionEnded());
    addEventListener("storage", ({ key, newValue }) => {
      if (key === SESSION_CHANGE && newValue) this.#followOtherTab(JSON.parse(newValue));
    });
  }

  async open() {
    this.cameByLink = takeTokenFromAddress();
    await this.#recognise();
    if (this.cameByLink && !this.me) this.linkError = refusal("wrong_token");
  }

  async #recognise() {
    if (!inBrowser.get(CSRF) && !tokenOf()) return;
    try {
      this.me = await this.#api.ask("GET", "/api/profile");
    } catch (error) {
      if (error.reason !== "not_signed_in") throw error;
      this.#forget();
    }
  }

  async useToken(token) {
    if (!token.trim()) throw refusal("wrong_token");
    inTab.set(TOKEN, token.trim());
    try {
      this.me = await this.#api.ask("GET", "/api/profile");
    } catch (error) {
      this.#forget();
      throw error.reason === "not_signed_in" ? refusal("wrong_token") : error;
    }
  }

  #forget() {
    if (inTab.get(TOKEN)) inTab.remove(TOKEN);
    else [CSRF, SESSION].forEach((name) => inBrowser.remove(name));
    [WRITTEN, STOCK].forEach((name) => inTab.remove(name));
    this.me = this.#ended = null;
  }

  get who() {
    return this.me?.account;
  }

  // A test shop that is set up again reuses account numbers, so the name is part of this.
  get identity() {
    return this.me ? `${this.me.account} (${this.me.name})` : null;
  }

  // Somebody signed in or out in another tab. A request of this tab may have got a 401 first.
  async #followOtherTab(account) {
    const before = this.who ?? this.#ended;
    if (inTab.get(TOKEN) || account === this.who || (account ?? before) === null) return;
    this.me = this.#ended = null;
    if (account !== null) await this.#recognise().catch(logUnexpected);
    this.onchange("other-tab", before === null || before === account ? "" : OTHER_TAB);
  }

  signIn(name, password) {
    return this.#enter("POST", "/api/session", { name, password });
  }

  // Returns a greeting that names the new account.
  async register(name, password) {
    await this.#enter("POST", "/api/accounts", { name, password });
    return `Welcome. You have registered the new account “${this.me.name}”.`;
  }

  // `password` is the current one, or a reset code from the shop.
  changePassword(name, password, chosen) {
    const body = { name, password, new_password: chosen };
    return this.#enter("PUT", "/api/password", body);
  }

  async close(password) {
    await this.#api.ask("POST", "/api/profile/close", { password });
    this.#signedOut();
  }

  async #enter(method, path, credentials) {
    const answer = await this.#api.ask(method, path, credentials).catch((error) => {
      // The API names the malformed field in its message.
      if (error.reason === "malformed_request")
        error.reason = error.message.includes("'name'") ? "wrong_account_name" : "wrong_new_password";
      throw error;
    });
    if (!this.#api.usesCookies) inBrowser.set(SESSION, answer.token);
    else inBrowser.set(CSRF, answer.csrf_token);
    this.me = answer;
    tellOtherTabs(answer.account);
  }

  async leave() {
    await this.#api.ask("DELETE", "/api/session").catch((error) => {
      if (error.reason !== "not_signed_in") throw error;
    });
    this.#signedOut();
  }

  #signedOut() {
    const isStaff = inTab.get(TOKEN) !== null;
    this.#forget();
    if (!isStaff) tellOtherTabs(null);
  }

  // Nothing costs a fee here.
  readGasPrice = async () => {};
  feeFor = (_action, _orders = 1) => 0n;
  feesOf = async (_order) => [];
  takeNewFees = async () => 0n;

  givesMoney = async () => false;

  // Whether payments are in play money.
  get isPlay() {
    return Boolean(this.demonstration);
  }

  get paidWith() {
    return this.isPlay ? PLAY_MONEY : "Your account with the shop";
  }

  async account() {
    if (!this.me) return null;
    const { account, name, roles } = this.me;
    return { id: account, name, kind: "session", roles, money: null };
  }

  async now() {
    return Math.floor(Date.now() / 1000);
  }

  // A value that changes whenever anything in the shop may have changed.
  async stamp() {
    return Math.floor(Date.now() / BOARD_REFRESH_MS);
  }

  /** @returns {Promise<Catalogue>} */
  async catalogue(_only = null) {
    await this.#closeStock();
    const shelf = await this.#api.ask("GET", "/api/catalogue");
    const skus = shelf.skus.map(({ design, price, stock }) => ({
      ...design,
      price: BigInt(price),
      stock,
    }));
    return { ...shelf, skus };
  }

  // Places and pays all items, or none.
  async buyAll(items, { address }) {
    if (items.length === 1) {
      const [asked] = await this.#asked(items, address);
      const order = await this.#api.ask("POST", "/api/orders", { ...asked, payment: totalOf(items) });
      if (!order?.id) throw new OutcomeUnknown("the answer names no order");
      return { ids: [order.id], isOld: false };
    }
    const body = { orders: await this.#asked(items, address), payment: totalOf(items) };
    const { orders } = (await this.#api.ask("POST", "/api/batches", body)) ?? {};
    if (orders?.length !== items.length)
      throw new OutcomeUnknown("the answer names no orders");
    return { ids: orders.map(({ id }) => id), isOld: false };
  }

  async #asked(items, address) {
    const delivery = address ? toHex(await this.#sealed(address)) : undefined;
    return items.map(({ design, quantity, price, reference }) => ({
      reference: toHex(reference),
      design,
      quantity,
      maximum_price: String(price),
      delivery,
    }));
  }

  // The {order} placed under a reference, if any. With `close`, the shop promises that otherwise
  // none ever will be: {isClosed}.
  async fateOf(reference, _attempts, close) {
    const name = toHex(reference);
    const { orders } = close
      ? await this.#api.ask("POST", "/api/references/close", { reference: name })
      : await this.#api.ask("GET", `/api/orders?reference=${name}`);
    return { order: orders[0]?.id, isClosed: close, isOver: false };
  }

  async act(action, id) {
    const body = action === "pay" ? { amount: String((await this.order(id)).total) } : {};
    return this.#api.ask("POST", `/api/orders/${id}/${action}`, body);
  }

  async redirect(id, address) {
    const delivery = toHex(await this.#sealed(address));
    return this.#api.ask("POST", `/api/orders/${id}/redirect`, { delivery });
  }

  async setProfile(address) {
    const delivery = toHex(await this.#sealed(address, { isProfile: true }));
    return this.#api.ask("PUT", "/api/profile/delivery", { delivery });
  }

  async hasProfile() {
    return (await this.#api.ask("GET", "/api/profile")).delivery !== null;
  }

  async owed() {
    return BigInt((await this.#api.ask("GET", "/api/owed")).amount);
  }

  async withdraw() {
    return BigInt((await this.#api.ask("POST", "/api/withdraw", {})).amount);
  }

  /** @returns {Promise<Order | null>} */
  async order(id) {
    try {
      return orderFrom(await this.#api.ask("GET", `/api/orders/${id}`));
    } catch (error) {
      if (["unknown_order", "not_your_order"].includes(error.reason)) return null;
      throw error;
    }
  }

  // The first `pages` pages of the caller's orders, newest first, and whether there are more.
  ownOrders(pages) {
    return this.#pages("/api/orders?", "before", pages);
  }

  // The same for all orders in a status, oldest first.
  board(status, pages) {
    return this.#pages(`/api/board?status=${status}&`, "after", pages);
  }

  // The same for all finished orders, newest first.
  finished(pages) {
    return this.#pages("/api/board?status=finished&", "before", pages);
  }

  async #pages(path, from, pages) {
    const orders = [];
    let at = from === "before" ? Number.MAX_SAFE_INTEGER : 0;
    for (let page = 0; page < pages && at !== null; page += 1) {
      const answer = await this.#api.ask("GET", `${path}${from}=${at}&limit=${PAGE}`);
      orders.push(...answer.orders.map(orderFrom));
      at = answer[`next_${from}`];
    }
    return { orders, more: at !== null };
  }

  async steps(order) {
    const { steps } = await this.#api.ask("GET", `/api/orders/${order.id}/steps`);
    return steps.map(({ status, at_s: at }) => ({ status, at }));
  }

  async addressOf(order, key) {
    const found = await this.#api.ask("GET", `/api/orders/${order.id}/delivery`);
    if (found.may_postdate_shipping) throw refusal("address_replaced");
    return unseal(fromHex(found.delivery), key, utf8(`account ${order.buyer}`));
  }

  async addressDigest({ id }) {
    return digestOf(fromHex((await this.#api.ask("GET", `/api/orders/${id}/delivery`)).delivery));
  }

  async deliveryKey() {
    return fromHex(this.config.delivery_key);
  }

  async setPrices(changes) {
    const prices = changes.map(({ price, ...design }) => ({
      design,
      price: String(price),
    }));
    return this.#api.ask("PUT", "/api/prices", { prices });
  }

  async adjustStock(changes) {
    const rows = changes.map(({ change, ...design }) => ({ design, change }));
    const reference = toHex(randomBytes(32));
    inTab.set(STOCK, reference);
    await this.#api.ask("POST", "/api/stock", { changes: rows, reference });
    inTab.remove(STOCK);
  }

  // A change of stock that got no response could otherwise arrive after the stock was shown.
  async #closeStock() {
    const reference = this.me && inTab.get(STOCK);
    if (!reference) return;
    await this.#api.ask("POST", "/api/references/close", { reference });
    inTab.remove(STOCK);
  }

  setPaused = (paused) => this.#api.ask("PUT", "/api/paused", { paused });

  async #sealed(address, { isProfile = false } = {}) {
    const key = fromHex(this.config.delivery_key);
    const envelope = await seal(address, key, utf8(`account ${this.me.account}`));
    rememberAddress(envelope, address, isProfile);
    return envelope;
  }

  #sessionEnded() {
    if (!this.me) return;
    const ended = inTab.get(TOKEN) ? null : this.who; // Other tabs cannot end a staff session.
    this.#forget();
    this.#ended = ended;
    this.onchange();
  }
}

const totalOf = (items) =>
  String(items.reduce((sum, { price, quantity }) => sum + price * BigInt(quantity), 0n));

// `#token=...` in the URL is a staff token. Browsers never send the fragment to a server.
function takeTokenFromAddress() {
  const found = location.hash.match(/^#token=(.+)$/);
  if (!found) return false;
  history.replaceState(null, "", location.pathname + location.search);
  inTab.set(TOKEN, found[1]);
  return true;
}

function orderFrom(document) {
  return {
    id: document.id,
    buyer: document.buyer,
    design: document.design,
    quantity: document.quantity,
    unitPrice: BigInt(document.unit_price),
    total: BigInt(document.total),
    placedAt: document.placed_at_s,
    status: document.status,
    deadline: document.deadline_s,
  };
}
