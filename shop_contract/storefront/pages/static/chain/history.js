// An order's history from the contract's logs, with a proof for each step. It can also be exported
// in the format of `chandlery shop receipt`, which `chandlery verify` checks offline.

import { fromHex, toHex } from "../bytes.js";
import { logUnexpected, NoAnswer, Refused } from "../errors.js";
import RULES from "../rules.js";
import { keccak_256 } from "../vendor/sha3.js";
import { decode } from "./abi.js";
import { HistoryPruned, topicOf, wordOf } from "./contract.js";
import { check } from "./trie.js";

const MAX_KEPT = 500; // Cached proofs, which never become outdated.
const OTHERS_MS = 3_000; // How long other nodes have to supply a history that one has pruned.
const UNKNOWN_METHOD = -32601;

export class History {
  #contract;
  #proven = new Map(); // By transaction hash.

  constructor(contract) {
    this.#contract = contract;
  }

  // Caches a receipt that was verified elsewhere.
  accept(receipt) {
    this.#proven.set(receipt.hash, receipt);
  }

  // The steps [{log, block, time, hash, proof}], oldest first. They must reach the order's proven
  // status, which exposes a node that omits the last one. If no node has all steps because they
  // are pruned, this throws HistoryPruned with the remaining `steps`, which may be none.
  // With `isOptional`, a silent node delays that by at most OTHERS_MS.
  async of({ id, status }, { isOptional = false } = {}) {
    const topics = [[topicOf("OrderPlaced"), topicOf("OrderMoved")], wordOf(id)];
    const isPlaced = (logs) => logs.some((log) => log.topics[0] === topicOf("OrderPlaced"));
    let [pruned, giveUp] = [null, () => {}];
    const timeout = new Promise((_, reject) => (giveUp = reject));
    const search = async (ask) => {
      const logs = await this.#contract.logsBack(ask, topics, isPlaced).catch(async (error) => {
        if (!(error instanceof HistoryPruned)) throw error;
        const steps = await this.#stepsUpTo(status, ask, error.logs, topics);
        if (!pruned || steps.length > pruned.steps.length) pruned = Object.assign(error, { steps });
        if (isOptional) setTimeout(giveUp, OTHERS_MS);
        throw error; // Another node may have kept more.
      });
      const steps = await this.#stepsUpTo(status, ask, logs, topics);
      check(steps.length, "a step of the order is missing");
      return steps;
    };
    return Promise.race([this.#contract.rpc.first(search), timeout]).catch((error) => Promise.reject(pruned ?? error));
  }

  // The steps in `logs` up to the one that reached `status`; none if that step is missing.
  async #stepsUpTo(status, ask, logs, topics) {
    const steps = this.#contract.state.isProven
      ? await this.#proofs(ask, logs, topics)
      : await this.#told(ask, logs);
    return steps.slice(0, steps.findIndex((step) => statusOf(step.log) === status) + 1);
  }

  async #proofs(ask, logs, [events, id]) {
    const steps = [];
    for (const hash of new Set(logs.map((log) => log.transactionHash))) {
      if (this.#proven.size > MAX_KEPT) this.#proven.clear();
      const found = this.#proven.get(hash) ?? (await this.#contract.proven(ask, hash));
      check(found, "a step has no receipt");
      this.accept(found);
      const own = this.#contract
        .logsIn(found)
        .filter(({ topics }) => events.includes(topics[0]) && topics[1] === id);
      steps.push(...own.map((log) => ({ ...found, log })));
    }
    return steps;
  }

  async #told(ask, logs) {
    if (!logs.length) return [];
    const numbers = [...new Set(logs.map((log) => log.blockNumber))];
    const blocks = await ask(numbers.map((at) => ["eth_getBlockByNumber", at, false]));
    const times = new Map(blocks.map((block) => [block.number, Number(block.timestamp)]));
    return logs.map((log) => ({
      log,
      block: Number(log.blockNumber),
      time: times.get(log.blockNumber),
      hash: log.transactionHash,
    }));
  }

  // The fee of each transaction that the buyer sent for an order, oldest first. Null if the nodes
  // do not know them all.
  async feesOf({ id, buyer, status }) {
    const topics = [["OrderPlaced", "OrderMoved", "OrderDelivery"].map(topicOf), wordOf(id)];
    const isPlaced = (logs) => logs.some((log) => log.topics[0] === topicOf("OrderPlaced"));
    const search = async (ask) => {
      const logs = await this.#contract.logsBack(ask, topics, isPlaced).catch((error) => {
        if (!(error instanceof HistoryPruned)) throw error;
      });
      if (!logs) return [];
      if (!logs.some((log) => statusOf(log) === status)) throw new NoAnswer("the node is behind");
      return new Set(logs.filter((log) => log.topics.includes(wordOf(buyer))).map((log) => log.transactionHash));
    };
    const hashes = (await this.#contract.rpc.first(search).catch(logUnexpected)) ?? [];
    const fees = await Promise.all([...hashes].map((hash) => this.feeOf(hash, wordOf(id))));
    return fees.length && !fees.includes(null) ? fees : null;
  }

  // The network fee of a transaction, as most nodes report it; an equal share if it placed several
  // orders. Null if they do not know it, or if none of its logs is about `subject`.
  async feeOf(hash, subject = undefined) {
    const facts = [
      (receipt) => receipt?.gasUsed,
      (receipt) => receipt?.effectiveGasPrice,
      (receipt) => "0x" + countLogs(receipt, 0, topicOf("OrderPlaced")).toString(16),
      (receipt) => "0x" + countLogs(receipt, 1, subject).toString(16),
    ];
    const questions = facts.map(() => ["eth_getTransactionReceipt", hash]);
    const read = (receipt, at) => receipt && facts[at](receipt);
    const told = await this.#contract.rpc.allAgreed(questions, read).catch(() => null);
    if (!told) return null;
    const [gas, price, orders, mentions] = told;
    return subject && !mentions ? null : (gas * price) / (orders || 1n);
  }

  // Whether an account may have saved an address in `block` or later. A pruned block is undefined.
  async mayHaveNewProfile(account, block) {
    if (block === undefined) return true;
    const topics = [topicOf("ProfileChanged"), wordOf(account)];
    const search = (ask) => this.#contract.logsBack(ask, topics, () => false, block);
    return (await this.#contract.rpc.first(search)).length > 0;
  }

  // Finds the envelope with the hash that the contract stores for an order. A node that has pruned
  // the envelope's block still serves it by that hash.
  envelopeOf({ id, buyer }, digest) {
    const own = [topicOf("OrderDelivery"), wordOf(id)];
    const profile = [topicOf("ProfileChanged"), wordOf(buyer)];
    const envelopeIn = (log) => decode(["bytes32", "bytes"], fromHex(log.data))[1];
    const isIt = (log) => toHex(keccak_256(envelopeIn(log))) === digest;
    return this.#contract.rpc.first(async (ask) => {
      let isPruned = false;
      for (const topics of [own, profile]) {
        const logs = await this.#contract.logsBack(ask, topics, (all) => all.some(isIt)).catch((error) => {
          if (!(error instanceof HistoryPruned)) throw error;
          isPruned = true;
          return [];
        });
        const found = logs.find(isIt);
        if (found) return envelopeIn(found);
      }
      if (isPruned) return preimageOf(ask, digest);
      throw new Error("no envelope was found in the chain's logs");
    });
  }

  async receipt(order, { chainId, genesis }) {
    const steps = await this.of(order);
    return {
      format: "chandlery order receipt 1",
      chain_id: Number(chainId),
      genesis_hash: genesis,
      shop: this.#contract.address,
      order_id: order.id,
      events: steps.map(describe),
      proofs: [...new Set(steps.map(({ proof }) => proof))],
    };
  }
}

// The value with this hash that a pruned block logged. Nodes of earlier releases did not keep it.
async function preimageOf(ask, digest) {
  const [value] = await ask([["chandlery_getPreimage", digest]]).catch((error) => {
    if (error.code !== UNKNOWN_METHOD) throw error;
    return [null];
  });
  if (!value) throw new Refused("the node has pruned the envelope", "address_pruned");
  check(toHex(keccak_256(fromHex(value))) === digest, "it is another envelope");
  return fromHex(value);
}

// The number of logs in a node's receipt that have `topic` at this position.
function countLogs(receipt, position, topic) {
  const logs = Array.isArray(receipt?.logs) ? receipt.logs : [];
  return logs.filter((log) => log?.topics?.[position] === topic).length;
}

export const statusOf = ({ topics }) =>
  topics[0] === topicOf("OrderPlaced") ? "paid" : RULES.statuses[Number(topics[2]) - 1];

function describe({ log, block, time }) {
  if (log.topics[0] === topicOf("OrderPlaced")) {
    const types = Array(7).fill("uint256");
    const [shape, size, scent, quantity, total, version, deadline] = decode(
      types,
      fromHex(log.data),
    );
    return {
      event: "OrderPlaced",
      block,
      time,
      buyer: "0x" + log.topics[2].slice(26),
      reference: log.topics[3],
      shape: Number(shape),
      size: Number(size),
      scent: Number(scent),
      quantity: Number(quantity),
      total: String(total),
      catalogue_version: Number(version),
      deadline: Number(deadline),
    };
  }
  return {
    event: "OrderMoved",
    block,
    time,
    status: statusOf(log),
    actor: "0x" + log.topics[3].slice(26),
    deadline: Number(decode(["uint256"], fromHex(log.data))[0]),
  };
}
