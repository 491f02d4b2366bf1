// The shop on the centralized ladder: its web API, with a session cookie, or with a token:
// that of the staff from the operator, and of everybody where the browser keeps no cookies or
// the shop has several entrances (edges, balancers), since a cookie is for one of them. All
// tabs share who is signed in; the staff's token is for its tab.

import { seal, unseal } from "../delivery.js";
import { fromHex, randomBytes, toHex, utf8 } from "../bytes.js";
import { NoAnswer, OutcomeUnknown, Refused } from "../errors.js";
import { inBrowser, inTab } from "../kept.js";
import { Servers } from "../servers.js";
import { PLAY_MONEY } from "../words.js";

const CSRF = "chandlery csrf token";
const SESSION = "chandlery session token";
const TOKEN = "chandlery staff token";
const WRITTEN = "X-Written"; // when the last change was made, for reads through other servers
const STOCK = "chandlery change of stock"; // the reference of one without an answer
const TIMEOUT_MS = 15_000;
const LATE_MS = 1_000; // until another entrance is asked, too: most lead to the same servers
const PAGE = 100;
const LOOK_MS = 3_000; // between looks at the whole board

// Refusals by a server that is in trouble, but knows that it did nothing.
const NOTHING_DONE = ["overloaded", "database_unavailable"];

// Firefox refuses the channel where it may store nothing: the page does without other tabs.
function otherTabs() {
  try {
    return new BroadcastChannel("chandlery session");
  } catch {
    return { postMessage() {} };
  }
}

export class CentralWorld {
  kind = "central";
  unit = "coins";
  place = "central";
  onchange = () => {}; // (event, words) when it is somebody else who is signed in
  onmove = () => {}; // (words, names) when another entrance is asked from now on
  #entrances;
  #tabs = otherTabs();

  constructor(config) {
    this.config = config;
    // By the shop's own word: money that people know, whom to ask, how long a candle takes.
    const { rate, contact, delivery_days, demonstration } = config;
    Object.assign(this, { rate, contact, deliveryDays: delivery_days, demonstration });
    this.me = null;
    const others = (config.entrances ?? []).filter((url) => url !== location.origin);
    this.#entrances = new Servers(
      ["", ...others].map((url) => ({ name: new URL(url, location.href).host, url })),
      (...told) => this.onmove(...told),
    );
    this.#tabs.onmessage = ({ data }) => this.#cookieChanged(data);
  }

  async open() {
    this.cameByLink = takeTokenFromAddress();
    await this.#recognise();
  }

  async #recognise() {
    if (!inBrowser.get(CSRF) && !tokenOf()) return;
    try {
      this.me = await this.#ask("GET", "/api/profile");
    } catch (error) {
      if (error.reason !== "not_signed_in") throw error;
      this.#forget();
    }
  }

  async useToken(token) {
    inTab.set(TOKEN, token.trim());
    try {
      this.me = await this.#ask("GET", "/api/profile");
    } catch (error) {
      this.#forget();
      throw error;
    }
  }

  #forget() {
    if (inTab.get(TOKEN)) inTab.remove(TOKEN);
    else [CSRF, SESSION].forEach((name) => inBrowser.remove(name));
    this.me = null;
  }

  get who() {
    return this.me?.account;
  }

  // Somebody signed in or out in another tab.
  async #cookieChanged({ account }) {
    if (inTab.get(TOKEN) || account === (this.me?.account ?? null)) return;
    const wasHere = this.me !== null;
    this.me = null;
    if (account !== null) await this.#recognise().catch(() => {});
    this.onchange("other-tab", wasHere ? "Who is signed in has changed, in another tab." : "");
  }

  signIn(name, password) {
    return this.#enter("POST", "/api/session", { name, password });
  }

  register(name, password) {
    return this.#enter("POST", "/api/accounts", { name, password });
  }

  // `password` is the present one, or a code from the shop.
  changePassword(name, password, chosen) {
    const body = { name, password, new_password: chosen };
    return this.#enter("PUT", "/api/password", body);
  }

  async close(password) {
    await this.#ask("POST", "/api/profile/close", { password });
    this.#forget();
  }

  async #enter(method, path, credentials) {
    const answer = await this.#ask(method, path, credentials);
    const hasCookie = navigator.cookieEnabled && this.#entrances.all.length === 1;
    if (!hasCookie) inBrowser.set(SESSION, answer.token);
    else inBrowser.set(CSRF, answer.csrf_token);
    this.me = answer;
    this.#tabs.postMessage({ account: answer.account });
  }

  async leave() {
    await this.#ask("DELETE", "/api/session");
    const isStaff = inTab.get(TOKEN) !== null;
    this.#forget();
    if (!isStaff) this.#tabs.postMessage({ account: null });
  }

  feeFor = async () => () => 0n;

  givesMoney = async () => false;

  // Whether what is paid with is worth nothing.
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

  // Another one when anything in the shop may have changed.
  async stamp() {
    return Math.floor(Date.now() / LOOK_MS);
  }

  async catalogue() {
    await this.#closeStock();
    const shelf = await this.#ask("GET", "/api/catalogue");
    const skus = shelf.skus.map(({ design, price, stock }) => ({
      ...design,
      price: BigInt(price),
      stock,
    }));
    return { ...shelf, skus };
  }

  async buy({ address, ...item }) {
    const body = { ...(await this.#asked([item], address))[0], payment: totalOf([item]) };
    const order = await this.#ask("POST", "/api/orders", body);
    if (!order?.id) throw new OutcomeUnknown("the answer names no order");
    return { id: order.id };
  }

  // Places and pays all of them, or none.
  async buyAll(items, { address }) {
    const body = { orders: await this.#asked(items, address), payment: totalOf(items) };
    const { orders } = (await this.#ask("POST", "/api/batches", body)) ?? {};
    if (orders?.length !== items.length)
      throw new OutcomeUnknown("the answer names no orders");
    return { ids: orders.map(({ id }) => id) };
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

  // What became of a purchase: {order} once it is there. With `close` none will ever be
  // placed under its reference otherwise: {isClosed}.
  async fateOf(reference, attempts, close) {
    const name = toHex(reference);
    const { orders } = close
      ? await this.#ask("POST", "/api/references/close", { reference: name })
      : await this.#ask("GET", `/api/orders?reference=${name}`);
    return { order: orders[0]?.id, isClosed: close };
  }

  async act(action, id) {
    const body = action === "pay" ? { amount: String((await this.order(id)).total) } : {};
    return this.#ask("POST", `/api/orders/${id}/${action}`, body);
  }

  async redirect(id, address) {
    const delivery = toHex(await this.#sealed(address));
    return this.#ask("POST", `/api/orders/${id}/redirect`, { delivery });
  }

  async setProfile(address) {
    const delivery = toHex(await this.#sealed(address));
    return this.#ask("PUT", "/api/profile/delivery", { delivery });
  }

  async hasProfile() {
    return (await this.#ask("GET", "/api/profile")).delivery !== null;
  }

  async owed() {
    return BigInt((await this.#ask("GET", "/api/owed")).amount);
  }

  async withdraw() {
    return BigInt((await this.#ask("POST", "/api/withdraw", {})).amount);
  }

  async order(id) {
    try {
      return orderFrom(await this.#ask("GET", `/api/orders/${id}`));
    } catch (error) {
      if (error.reason === "unknown_order") return null;
      throw error;
    }
  }

  // So many pages of the caller's orders, the newest first, and whether there are more.
  ownOrders(pages) {
    return this.#pages("/api/orders?", "before", pages);
  }

  // The orders that wait in a status, those that have waited longest first.
  board(status, pages) {
    return this.#pages(`/api/board?status=${status}&`, "after", pages);
  }

  async #pages(path, from, pages) {
    const orders = [];
    let at = from === "before" ? Number.MAX_SAFE_INTEGER : 0;
    for (let page = 0; page < pages && at !== null; page += 1) {
      const answer = await this.#ask("GET", `${path}${from}=${at}&limit=${PAGE}`);
      orders.push(...answer.orders.map(orderFrom));
      at = answer[`next_${from}`];
    }
    return { orders, more: at !== null };
  }

  async steps(order) {
    const { steps } = await this.#ask("GET", `/api/orders/${order.id}/steps`);
    return steps.map(({ status, at_s: at }) => ({ status, at }));
  }

  async addressOf(order, key) {
    const { delivery } = await this.#ask("GET", `/api/orders/${order.id}/delivery`);
    return unseal(fromHex(delivery), key, utf8(`account ${order.buyer}`));
  }

  async deliveryKey() {
    return fromHex(this.config.delivery_key);
  }

  async setPrices(changes) {
    const prices = changes.map(({ price, ...design }) => ({
      design,
      price: String(price),
    }));
    return this.#ask("PUT", "/api/prices", { prices });
  }

  async adjustStock(changes) {
    const rows = changes.map(({ change, ...design }) => ({ design, change }));
    const reference = toHex(randomBytes(32));
    inTab.set(STOCK, reference);
    await this.#ask("POST", "/api/stock", { changes: rows, reference });
    inTab.remove(STOCK);
  }

  // A change of stock without an answer could still arrive after stocks were shown.
  async #closeStock() {
    const reference = this.me && inTab.get(STOCK);
    if (!reference) return;
    await this.#ask("POST", "/api/references/close", { reference });
    inTab.remove(STOCK);
  }

  setPaused = (paused) => this.#ask("PUT", "/api/paused", { paused });

  #sealed(address) {
    const key = fromHex(this.config.delivery_key);
    return seal(address, key, utf8(`account ${this.me.account}`));
  }

  // Reads, and what the shop does once under its reference, may be asked of several entrances.
  async #ask(method, path, body) {
    const isRead = method === "GET";
    const { all } = this.#entrances;
    const isOnce = body?.reference || body?.orders; // these have references, too
    const asked = isRead || isOnce ? all : all.slice(0, 1);
    const ask = (entrance) => {
      const answer = this.#send(entrance.url + path, method, body);
      return this.#entrances.watch(entrance, answer, isRead ? undefined : TIMEOUT_MS);
    };
    const unknown = new OutcomeUnknown("the shop gave no certain answer");
    const first = this.#entrances.quickest(ask, asked, LATE_MS);
    const { found, failed, late } = await first.catch(() => {
      throw isRead ? new NoAnswer("the shop does not answer") : unknown;
    });
    if (!(found instanceof Refused)) return found;
    if (found.reason === "not_signed_in") this.#sessionEnded();
    // What one refused may still be done by way of another.
    throw isRead || !(failed.size + late.length) ? found : unknown;
  }

  // The answer, or a Refused; throws NoAnswer.
  async #send(url, method, body) {
    const headers = {};
    if (body !== undefined) headers["Content-Type"] = "application/json";
    const token = tokenOf();
    if (token) {
      headers.Authorization = `Bearer ${token}`;
      headers[WRITTEN] = inTab.get(WRITTEN) ?? "0";
    } else if (method !== "GET") headers["X-CSRF-Token"] = inBrowser.get(CSRF) ?? "";
    try {
      const response = await fetch(url, {
        method,
        headers,
        body: body === undefined ? undefined : JSON.stringify(body),
        signal: AbortSignal.timeout(TIMEOUT_MS),
      });
      const { status } = response;
      const answer = status === 204 ? null : await response.json();
      const written = response.headers.get(WRITTEN);
      if (written) inTab.set(WRITTEN, written);
      if (response.ok) return answer;
      const { reason, message, placed } = answer.error;
      if (reason && (status < 500 || NOTHING_DONE.includes(reason)))
        return Object.assign(new Refused(message, reason), { placed });
    } catch {
      // No answer, or one that is not the shop's: a proxy's page, a part of something.
    }
    throw new NoAnswer("the shop does not answer");
  }

  #sessionEnded() {
    if (!this.me) return;
    this.#forget();
    this.onchange();
  }
}

const totalOf = (items) =>
  String(items.reduce((sum, { price, quantity }) => sum + price * BigInt(quantity), 0n));

const tokenOf = () => inTab.get(TOKEN) ?? inBrowser.get(SESSION);

// `#token=...` in the address is the staff's; fragments are never sent to a server.
function takeTokenFromAddress() {
  const found = location.hash.match(/^#token=([\w.~-]+)$/);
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
