// The unverified state of a development chain, whose blocks are unsigned. It has the same methods
// as ProvenState in state.js.

import { fromHex, toHex } from "../bytes.js";
import { keccak_256 } from "../vendor/sha3.js";
import { hex } from "./state.js";

const BATCH = 500; // The largest batch that a node accepts.

export class ToldState {
  isProven = false;
  #rpc;

  constructor(rpc) {
    this.#rpc = rpc;
  }

  notBefore() {}

  renew() {}

  head() {
    return this.#rpc.call("eth_getBlockByNumber", "latest", false);
  }

  async account(address) {
    const questions = ["eth_getTransactionCount", "eth_getBalance", "eth_getCode"];
    const calls = questions.map((method) => [method, address, "latest"]);
    const [nonce, balance, code] = await this.#rpc.batch(calls);
    return {
      nonce: Number(nonce),
      balance: BigInt(balance),
      storage: (await this.head()).hash, // This changes whenever anything does.
      code: toHex(keccak_256(fromHex(code))),
    };
  }

  async words(address, slots) {
    const found = [];
    while (found.length < slots.length) {
      const next = slots.slice(found.length, found.length + BATCH);
      const calls = next.map((slot) => ["eth_getStorageAt", address, hex(slot), "latest"]);
      found.push(...(await this.#rpc.batch(calls)).map(BigInt));
    }
    return found;
  }
}
