// One transaction: decoded call and events, outcome, and why it failed.

import { decodeCall, decodeEvent, decodeResult } from "../abi.js";
import { ofBlock } from "../blocks.js";
import { bytes, facts, h } from "../dom.js";
import { ask, one, Refused } from "../rpc.js";
import { inWords } from "../shop.js";
import { addressLink, amount, blockLink, code, created, gwei, hasFailed, moment, number, outcome } from "../show.js";
import { what } from "./block.js";

const ERROR_SELECTOR = "0x08c379a0";
const PANIC_SELECTOR = "0x4e487b71";

export async function transaction(hash) {
  const [tx, receipt] = await ask([
    ["eth_getTransactionByHash", hash],
    ["eth_getTransactionReceipt", hash],
  ]);
  const status = receipt ? null : await one("chandlery_getTransactionStatus", hash);
  if (!tx && status?.status === "dropped") return dropped(hash, status);
  if (!tx) throw new Refused(`Transaction ${hash} is unknown to this node.`);
  const call = await decodeCall(tx);
  const block = receipt && (await ofBlock(receipt.blockHash, "header", () => one("eth_getBlockByHash", receipt.blockHash, false)));
  return [
    h("h1", { tabindex: "-1" }, "Transaction"),
    facts([
      ["Hash", code(tx.hash)],
      ["Outcome", receipt ? outcome(receipt, "done, final") : "waiting in the pool"],
      ["Why", hasFailed(receipt) ? await reason(hash, receipt.blockHash) : (status?.message ?? null)],
      ["What", await what(tx)],
      ["Block", receipt ? blockLink(receipt.blockNumber) : null],
      ["Time", block ? moment(block.timestamp) : null],
      ["From", addressLink(tx.from, true)],
      ["To", tx.to ? addressLink(tx.to, true) : null],
      ["Creates", created(receipt) ? addressLink(created(receipt), true) : null],
      ["Value", amount(tx.value)],
      ["Nonce", number(tx.nonce)],
      ["Gas", receipt ? `${number(receipt.gasUsed)} of ${number(tx.gas)}` : number(tx.gas)],
      ["Gas price", gwei(receipt?.effectiveGasPrice ?? tx.gasPrice)],
      ["Fee", receipt ? amount(BigInt(receipt.gasUsed) * BigInt(receipt.effectiveGasPrice)) : null],
    ]),
    call ? [h("h2", {}, `Call: ${call.contract}.${call.name}`), values(call.values)] : raw(tx.input),
    receipt?.logs.length ? [h("h2", {}, `Events (${receipt.logs.length})`), await Promise.all(receipt.logs.map(event))] : null,
  ];
}

function dropped(hash, status) {
  return [
    h("h1", { tabindex: "-1" }, "Transaction"),
    facts([
      ["Hash", code(hash)],
      ["Outcome", h("span", { class: "bad", "data-reason": status.reason }, "dropped; it can be sent again")],
      ["Why", status.message],
    ]),
  ];
}

async function reason(hash, blockHash) {
  try {
    const options = { tracer: "callTracer", tracerConfig: { onlyTopCall: true } };
    const trace = await ofBlock(blockHash, hash, () => one("debug_traceTransaction", hash, options));
    return trace.output?.length >= ERROR_SELECTOR.length ? revertWords(trace.output) : trace.error;
  } catch (error) {
    if (error instanceof Refused) return `unknown: ${error.message}`;
    throw error;
  }
}

// Describes the data with which a call reverted. Only the contract's ABI could name a custom error.
function revertWords(output) {
  const [selector, data] = [output.slice(0, 10), `0x${output.slice(10)}`];
  try {
    if (selector === ERROR_SELECTOR) return decodeResult(["string"], data)[0];
    if (selector === PANIC_SELECTOR) return `panic code 0x${decodeResult(["uint256"], data)[0].toString(16)}`;
  } catch {
    // The data is malformed, and is shown as it is.
  }
  return ["custom error ", code(selector), data === "0x" ? null : [" with the data ", code(data)]];
}

async function event(log) {
  const found = await decodeEvent(log);
  const head = h("p", {}, found ? `${found.contract}: ${found.name} at ` : "An event of ", addressLink(log.address));
  const plain = [...log.topics.map((topic, at) => [`topic ${at}`, code(topic)]), ["data", code(log.data)]];
  return [head, found ? values(found.values) : facts(plain)];
}

const values = (pairs) => facts(pairs.map(([name, value]) => [name, inWords(name, value) ?? shown(value)]));

function shown(value) {
  if (Array.isArray(value)) return value.length ? h("ol", {}, value.map((item) => h("li", {}, shown(item)))) : "none";
  if (typeof value === "string" && value.length === 42 && value.startsWith("0x")) return addressLink(value, true);
  return typeof value === "bigint" ? value.toLocaleString("en") : code(String(value));
}

const raw = (input) => (input === "0x" ? null : [h("h2", {}, "Data"), bytes(input, "Data")]);
