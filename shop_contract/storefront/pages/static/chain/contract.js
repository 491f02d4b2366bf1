// The shop's contract: calls, transactions and logs.
//
// A transaction is first simulated, so that a refusal comes with its reason. It is then signed,
// sent, and awaited until it is in a block, which is final.

import { fromHex, toHex, utf8 } from "../bytes.js";
import { NoAnswer, OutcomeUnknown, Refused } from "../errors.js";
import { keccak_256 } from "../vendor/sha3.js";
import { decode, encodeCall } from "./abi.js";
import { provenReceipt } from "./finality.js";
import { isLie } from "./rpc.js";
import { check } from "./trie.js";

const ORDER =
  "(address,uint256,uint256,uint256,uint256,uint256,uint256,uint256,uint256,uint256,uint256,bytes32)";

// The signature and result type of each function; a test compares them with the ABI.
const FUNCTIONS = {
  "place(uint256,uint256,uint256,uint256,uint256,bytes32,bytes)": "uint256",
  "place_batch((uint256,uint256,uint256,uint256,uint256,bytes32,bytes)[])": "uint256",
  "cancel(uint256)": "",
  "deliver(uint256)": "",
  "expire(uint256)": "",
  "redirect(uint256,bytes)": "",
  "set_profile(bytes)": "",
  "withdraw()": "uint256",
  "mould(uint256)": "",
  "ship(uint256)": "",
  "refund(uint256)": "",
  "release(uint256)": "",
  "set_prices((uint256,uint256,uint256,uint256)[])": "",
  "adjust_stock((uint256,uint256,uint256,int256)[])": "",
  "set_paused(bool)": "",
  "set_delivery_key(bytes)": "",
  "order(uint256)": ORDER,
  "orders(uint256,uint256)": `${ORDER}[]`,
  "order_count()": "uint256",
  "order_of(address,bytes32)": "uint256",
  "shelf(uint256)": "(uint256,uint256)[]",
  "catalogue()": "(uint256,bool,string[],string[],string[])",
  "owner()": "address",
  "is_moulder(address)": "bool",
  "is_courier(address)": "bool",
  "delivery_key()": "bytes",
  "profile(address)": "bytes32",
  "owed(address)": "uint256",
};

export const EVENTS = {
  OrderPlaced:
    "OrderPlaced(uint256,address,bytes32,uint256,uint256,uint256,uint256,uint256,uint256,uint256)",
  OrderMoved: "OrderMoved(uint256,uint256,address,uint256)",
  OrderDelivery: "OrderDelivery(uint256,address,bytes32,bytes)",
  ProfileChanged: "ProfileChanged(address,bytes32,bytes)",
};

const byName = new Map(Object.keys(FUNCTIONS).map((s) => [s.slice(0, s.indexOf("(")), s]));
const POLL_MS = 200;
const PATIENCE_MS = 30_000; // How long to wait for a transaction's block.
const SILENCE_MS = 8_000; // Waiting also ends when no node has responded for this long.
const BLOCKS_A_QUERY = 1_000; // The range of the first queries, and of all if a node refuses a wider one.
const QUERIES_A_BATCH = 10;
const PRUNED_HISTORY = 4444; // The error code of a node that no longer has the blocks.

// A node has pruned blocks that a search needs. `logs` are the matches in its remaining blocks.
export class HistoryPruned extends Refused {
  constructor(logs) {
    super("the node has pruned these blocks", "history_pruned");
    this.logs = logs;
    this.steps = []; // See History.of.
  }
}

export const topicOf = (event) => toHex(keccak_256(utf8(EVENTS[event])));

export const wordOf = (value) => "0x" + BigInt(value).toString(16).padStart(64, "0");

export class Contract {
  // Searches for logs go back no further than `firstBlock`.
  constructor(rpc, address, firstBlock = 0) {
    this.rpc = rpc;
    this.address = address;
    this.firstBlock = firstBlock;
    this.state = null; // This and `anchor` are set from openState.
    this.anchor = null;
  }

  // The JSON-RPC call for a function; `reading` decodes its result.
  asking(name, ...values) {
    const data = toHex(encodeCall(byName.get(name), values));
    return ["eth_call", { to: this.address, data }, "latest"];
  }

  reading(name, data) {
    return decode([FUNCTIONS[byName.get(name)]], fromHex(data))[0];
  }

  // Sends a transaction, and returns its receipt once it is in a block. Throws Refused, NoAnswer if
  // nothing was sent, or OutcomeUnknown. `note` receives {hash, nonce} before the transaction is
  // sent, or as soon as they are known. `about` lists values that appear in this call's logs and in
  // no earlier call's.
  async transact(signer, name, values, { value = 0n, note = (_) => {}, about = [] } = {}) {
    const data = encodeCall(byName.get(name), values);
    const request = {
      from: signer.address,
      to: this.address,
      data: toHex(data),
      value: "0x" + value.toString(16),
    };
    const questions = [["eth_estimateGas", request], ["eth_blockNumber"], ...signer.questions];
    const [estimate, newest, ...answers] = await this.rpc.allAgreed(questions);
    const gas = (estimate * 5n) / 4n;
    const hash = await signer.send({ to: this.address, data, value, gas, answers }, note);
    const receipt = await this.receiptOf(hash, { before: Number(newest), about });
    if (receipt.succeeded) return receipt;
    throw Object.assign(await this.#whyItFailed(request, receipt), { isMined: true });
  }

  // Waits for a transaction's receipt: {hash, block, succeeded, logs}, plus the fields of `proven`
  // on a chain with validators. See `transact` for `about`.
  async receiptOf(hash, { before = 0, about = [] } = {}) {
    const find = async (ask) => {
      if (!this.state.isProven) return this.#told(ask, hash);
      const found = await this.proven(ask, hash);
      if (!found) return null;
      const isIt = found.logs.some((log) => this.#names(log, about));
      const isOther = found.succeeded && about.length && !isIt;
      check(found.block > before && !isOther, "it is the receipt of another transaction");
      return found;
    };
    const began = Date.now();
    let [heard, receipt] = [began, null];
    const isOpen = () =>
      !receipt && Date.now() - began < PATIENCE_MS && Date.now() - heard < SILENCE_MS;
    // Each node is polled separately, so a silent one delays nothing.
    const follow = async (ask) => {
      const hear = async (calls) => {
        const answers = await ask(calls);
        heard = Date.now();
        if (receipt) throw new NoAnswer("another was quicker");
        return answers;
      };
      while (isOpen()) {
        const found = await find(hear).catch((error) => {
          if (isLie(error)) throw error; // Other errors may be temporary.
        });
        receipt ??= found;
        if (!receipt) await new Promise((resolve) => setTimeout(resolve, POLL_MS));
      }
      return receipt;
    };
    await this.rpc.any(follow).catch(() => {});
    if (!receipt) throw new OutcomeUnknown(`transaction ${hash} is in no block yet`);
    this.state.notBefore(receipt.block, receipt.head);
    return receipt;
  }

  async #told(ask, hash) {
    const [found] = await ask([["eth_getTransactionReceipt", hash]]);
    if (!found) return null;
    const { blockNumber, status, logs } = found;
    return { hash, block: Number(blockNumber), succeeded: status === "0x1", logs };
  }

  // A receipt verified by provenReceipt, with its proof; null if the node has none.
  async proven(ask, hash) {
    const [proof] = await ask([["qbft_getReceiptProof", hash]]);
    if (!proof) return null;
    const receipt = provenReceipt(proof, this.anchor);
    await this.state.witnessReceipt(ask, proof.header);
    return { ...receipt, hash, proof };
  }

  #names({ address, topics, data }, about) {
    const said = [...topics, data].join().toLowerCase();
    return address === this.address && about.every((word) => said.includes(word.slice(2)));
  }

  // The logs of a receipt that this contract emitted.
  logsIn({ logs }) {
    return logs.filter(({ address }) => address === this.address);
  }

  async #whyItFailed(request, receipt) {
    try {
      const before = "0x" + (receipt.block - 1).toString(16);
      await this.rpc.call("eth_call", request, before);
    } catch (error) {
      if (error instanceof Refused) return error;
    }
    return new Refused("the transaction failed in its block", "refused");
  }

  // Matching logs, oldest first, as the asked node reports them. The newest blocks are searched
  // first. Unless that is `enough(logs)`, one request covers all older blocks, which a node
  // answers from its log index. Throws HistoryPruned if the node's remaining blocks are not enough.
  async logsBack(ask, topics, enough, since = this.firstBlock) {
    const hex = (number) => "0x" + number.toString(16);
    const query = (fromBlock, last) => [
      "eth_getLogs",
      { address: this.address, topics, fromBlock, toBlock: hex(last) },
    ];
    let to = Number((await this.state.head()).number);
    let [found, span, widest] = [[], BLOCKS_A_QUERY, Infinity];
    let first = since;
    while (to >= first && !enough(found)) {
      const queries = [];
      let next = to;
      while (queries.length < QUERIES_A_BATCH && next >= first) {
        const from = Math.max(first, next - span + 1);
        queries.push(query(hex(from), next));
        next = from - 1;
      }
      try {
        found = [...(await ask(queries)).reverse().flat(), ...found];
        to = next;
      } catch (error) {
        const oldest = Number(/oldest block here is (\d+)/.exec(error.message)?.[1]);
        if (error.code === PRUNED_HISTORY && oldest > first) {
          first = oldest;
          continue;
        }
        if (error.code === PRUNED_HISTORY) {
          // geth does not name its oldest block, but takes `earliest` to mean it.
          const [rest] = await ask([query("earliest", to)]).catch((again) => {
            if (again.code !== PRUNED_HISTORY) throw again;
            return [[]]; // Even the block `to` is pruned.
          });
          found = [...rest, ...found];
          if (enough(found)) return found;
          throw new HistoryPruned(found);
        }
        if (!(error instanceof Refused) || span === BLOCKS_A_QUERY) throw error;
        widest = BLOCKS_A_QUERY;
      }
      span = widest;
    }
    if (first > since && !enough(found)) throw new HistoryPruned(found);
    return found;
  }
}
