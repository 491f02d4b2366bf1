// Finds the orders of a buyer, of a queue, or that are finished, however old they are.
//
// The contract has no such lists, and no proof shows that a list is complete. More than a third of
// the nodes are therefore searched, so that no faulty node can hide an order. Each order that any
// of them names is then verified against the proven state.
//
// A buyer's orders come from the node's log index. Where logs are pruned or refused, a scan reads
// the contract's orders, newest first. The staff's lists always begin with a scan, because no log
// says that an order is still waiting, and then follow the logs. That scan ends as soon as the
// open orders add up to the money in escrow, so it skips the shop's finished past.

/** @import { Order } from "../types.js" */

import { isFinal } from "../actions.js";
import { NoAnswer, Refused } from "../errors.js";
import RULES from "../rules.js";
import { HistoryPruned, topicOf, wordOf } from "./contract.js";
import { hex } from "./state.js";
import { check } from "./trie.js";

const ORDERS_PER_CALL = 64; // The most that the contract returns.
const CALLS_PER_BATCH = 10;
const BATCHES_PER_SEARCH = 10; // A longer scan continues in the next search, so views stay current.
const ORDERS_PER_PAGE = 640;

/**
 * @typedef {object} OrderList
 * @property {Order[]} orders
 * @property {boolean} more Whether another page may have more orders.
 * @property {boolean} [isSearching] Whether the same search should be repeated to find older ones.
 */

const newestFirst = (a, b) => b - a;
const oldestFirst = (a, b) => a - b;

export class OrderLists {
  unfinishedSearches = 0; // The number of searches so far that must be repeated.
  #contract;
  #storage;
  #scans = new Map(); // By the node's URL.
  #height = 0; // The newest block at the last search.

  constructor(contract, storage) {
    this.#contract = contract;
    this.#storage = storage;
  }

  // The first `pages` pages of a buyer's orders, newest first.
  ofBuyer(buyer, pages) {
    const search = (scan, request) => scan.idsOfBuyer(request, buyer);
    return this.#list(search, (order) => order.buyer === buyer, newestFirst, pages);
  }

  // The same for all orders in a status that is not final, oldest first.
  inStatus(status, pages) {
    const search = (scan, request) => scan.idsInStatus(request, status);
    return this.#list(search, (order) => order.status === status, oldestFirst, pages);
  }

  // The same for all finished orders, newest first.
  finished(pages) {
    return this.#list((scan, request) => scan.finishedIds(request), isFinal, newestFirst, pages);
  }

  /** @returns {Promise<OrderList>} */
  async #list(search, isWanted, compare, pages) {
    const { rpc, state } = this.#contract;
    const { count, escrowed } = await this.#storage.books();
    if (!count) return { orders: [], more: false };
    const height = Number((await state.head()).number);
    if (height < this.#height && !state.isProven) this.#scans.clear(); // A dev chain was reverted.
    this.#height = height;
    const limit = pages * ORDERS_PER_PAGE;
    const answers = await rpc.several(async (ask, { url }) => {
      const [newest] = await ask([["eth_blockNumber"]]);
      if (Number(newest) < height) throw new NoAnswer("the node is behind");
      if (!this.#scans.has(url)) this.#scans.set(url, new NodeScan(this.#contract));
      const request = { ask, count, escrowed, height, limit };
      const { ids, isComplete } = await search(this.#scans.get(url), request);
      const existing = [...new Set(ids)].filter((id) => id >= 1 && id <= count);
      return { ids: existing.sort(compare).slice(0, limit + 1), isComplete };
    });
    const ids = [...new Set(answers.flatMap((answer) => answer.ids))].sort(compare);
    const orders = (await this.#storage.orders(ids)).filter((order) => order && isWanted(order));
    const isSearching = answers.some((answer) => !answer.isComplete);
    if (isSearching) this.unfinishedSearches += 1;
    const more = isSearching || orders.length > limit || answers.some((answer) => answer.ids.length > limit);
    return { orders: orders.slice(0, limit), more, isSearching };
  }
}

// What one node has reported about the orders from `#oldest` to `#newest`. Nothing here is verified.
class NodeScan {
  #contract;
  #oldest = 1;
  #newest = 0;
  #height = 0; // The statuses are at least as new as this block.
  #open = new Map(); // By id: the {status, total} of each order that is not finished.
  #idsByBuyer = new Map();
  /** @type {Promise<unknown>} */
  #lastSearch = Promise.resolve();

  constructor(contract) {
    this.#contract = contract;
  }

  async idsOfBuyer(request, buyer) {
    const topics = [topicOf("OrderPlaced"), null, wordOf(buyer)];
    const isEnough = (found) => found.length > request.limit;
    const idsIn = (logs) => logs.map((log) => Number(log.topics[1]));
    let logged = [];
    try {
      return { ids: idsIn(await this.#contract.logsBack(request.ask, topics, isEnough)), isComplete: true };
    } catch (error) {
      if (!(error instanceof Refused)) throw error;
      if (error instanceof HistoryPruned) logged = idsIn(error.logs);
    }
    const scanned = () => this.#idsByBuyer.get(buyer) ?? [];
    const isComplete = await this.#inTurn(() => this.#scanUntil(request, () => isEnough(scanned())));
    return { ids: [...logged, ...scanned()], isComplete };
  }

  idsInStatus(request, status) {
    const hasAllOpenOrders = () => {
      let sum = 0n;
      for (const [id, { total }] of this.#open) if (id <= request.count) sum += total;
      return sum === request.escrowed;
    };
    return this.#inTurn(async () => {
      await this.#updateStatuses(request);
      const isComplete = await this.#scanUntil(request, hasAllOpenOrders);
      return { ids: [...this.#open.keys()].filter((id) => this.#open.get(id).status === status), isComplete };
    });
  }

  finishedIds(request) {
    const newestIds = () => {
      const ids = [];
      for (let id = this.#newest; id >= this.#oldest && ids.length <= request.limit; id -= 1)
        if (!this.#open.has(id)) ids.push(id);
      return ids;
    };
    return this.#inTurn(async () => {
      await this.#updateStatuses(request);
      const isComplete = await this.#scanUntil(request, () => newestIds().length > request.limit);
      return { ids: newestIds(), isComplete };
    });
  }

  // Runs searches one after another, because each continues the scan of the previous one.
  #inTurn(search) {
    const result = this.#lastSearch.then(search);
    this.#lastSearch = result.catch(() => {}); // The caller of that search handles its error.
    return result;
  }

  // Reads all new orders, and then older ones. Returns false if the scan must continue later.
  async #scanUntil({ ask, count, height }, isEnough) {
    const batch = ORDERS_PER_CALL * CALLS_PER_BATCH;
    if (!this.#newest) [this.#oldest, this.#newest, this.#height] = [count + 1, count, height];
    while (this.#newest < count) {
      const last = Math.min(count, this.#newest + batch);
      await this.#add(ask, this.#newest + 1, last);
      this.#newest = last;
    }
    for (let batches = 0; this.#oldest > 1 && !isEnough(); batches += 1) {
      if (batches === BATCHES_PER_SEARCH) return false;
      const first = Math.max(1, this.#oldest - batch);
      await this.#add(ask, first, this.#oldest - 1);
      this.#oldest = first;
    }
    return true;
  }

  async #add(ask, first, last) {
    const ranges = [];
    for (let id = first; id <= last; id += ORDERS_PER_CALL) ranges.push([id, Math.min(ORDERS_PER_CALL, last - id + 1)]);
    for (const order of await this.#read(ask, ranges)) {
      if (!isFinal(order)) this.#open.set(order.id, { status: order.status, total: order.total });
      if (!this.#idsByBuyer.has(order.buyer)) this.#idsByBuyer.set(order.buyer, []);
      this.#idsByBuyer.get(order.buyer).push(order.id);
    }
  }

  // The orders in the ranges [[first id, length], ...].
  async #read(ask, ranges) {
    const results = await ask(ranges.map((range) => this.#contract.asking("orders", ...range)));
    return ranges.flatMap(([first, length], at) => {
      const rows = this.#contract.reading("orders", results[at]);
      check(rows.length === length, "an order is missing");
      return rows.map((row, n) => ({
        id: first + n,
        buyer: row[0],
        total: BigInt(row[6]),
        status: RULES.statuses[Number(row[9]) - 1],
      }));
    });
  }

  // Brings the open orders up to date from the logs of the new blocks, or else by reading them again.
  async #updateStatuses({ ask, height }) {
    if (this.#open.size && height > this.#height) {
      const filter = { address: this.#contract.address, topics: [topicOf("OrderMoved")] };
      const blocks = { fromBlock: hex(this.#height + 1), toBlock: hex(height) };
      try {
        const [logs] = await ask([["eth_getLogs", { ...filter, ...blocks }]]);
        for (const { topics } of logs) this.#setStatus(Number(topics[1]), RULES.statuses[Number(topics[2]) - 1]);
      } catch (error) {
        if (!(error instanceof Refused)) throw error;
        await this.#readOpenOrdersAgain(ask);
      }
    }
    this.#height = Math.max(this.#height, height);
  }

  async #readOpenOrdersAgain(ask) {
    const ranges = [];
    let next = 0;
    for (const id of [...this.#open.keys()].sort(oldestFirst)) {
      if (id < next) continue;
      next = Math.min(id + ORDERS_PER_CALL, this.#newest + 1);
      ranges.push([id, next - id]);
    }
    while (ranges.length)
      for (const { id, status } of await this.#read(ask, ranges.splice(0, CALLS_PER_BATCH))) this.#setStatus(id, status);
  }

  // A scan may have seen a newer status than a log, and an order never moves backwards.
  #setStatus(id, status) {
    const order = this.#open.get(id);
    if (!order || RULES.statuses.indexOf(status) <= RULES.statuses.indexOf(order.status)) return;
    if (RULES.final.includes(status)) this.#open.delete(id);
    else order.status = status;
  }
}
