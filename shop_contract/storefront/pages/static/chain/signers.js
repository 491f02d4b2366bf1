// Signs with a demo key that the page stores itself; see wallets.js for browser wallets.
//
// Anybody who can use this browser can read the key, so it is only for play money. A key that
// was given (in a link, or typed) is for its tab. The key that the page generates is shared by
// all tabs, and is kept after a sign-out, because its account keeps the money.

import { fromHex, randomBytes, toHex } from "../bytes.js";
import { OutcomeUnknown, refusal, Refused } from "../errors.js";
import { inBrowser, inTab } from "../kept.js";
import { keccak_256 } from "../vendor/sha3.js";
import { addressOf, signTransaction } from "./transaction.js";

const KEPT_AS = "chandlery demo key";
const PLAY = "chandlery play money"; // The key that the page generated.
const IS_OUT = "chandlery play money is put away";
export const SHARED_NAMES = [PLAY, IS_OUT]; // In localStorage, where other tabs change them.
const FEE_CAP = 10n ** 18n; // One ether, as in the commands. A browser wallet shows its fee itself.
const INTERNAL_ERROR = -32603; // This JSON-RPC error does not say whether the call had an effect.

export class DemoSigner {
  kind = "demo key";

  constructor(rpc, chainId, secret) {
    this.#rpc = rpc;
    this.#chainId = chainId;
    this.#secret = secret;
    this.address = addressOf(secret);
  }

  #rpc;
  #chainId;
  #secret;

  // Most nodes must agree on these values, so that no single node can inflate the fee.
  get questions() {
    return [
      ["eth_getTransactionCount", this.address, "pending"],
      ["eth_maxPriorityFeePerGas"],
      ["eth_gasPrice"],
    ];
  }

  // Sends one transaction and returns its hash. See Contract.transact for `note`.
  async send({ to, data, value, gas, answers = null }, note = (_) => {}) {
    const [nonce, tip, price] = answers ?? (await this.#rpc.allAgreed(this.questions));
    const fields = {
      chainId: this.#chainId,
      nonce,
      tip,
      // The base fee rises by at most an eighth per block, so this covers several full blocks.
      maxFee: 2n * price,
      gas,
      to: fromHex(to),
      value,
      data,
    };
    if (gas * fields.maxFee > FEE_CAP) throw refusal("fee_too_high");
    const raw = await signTransaction(fields, this.#secret);
    const hash = toHex(keccak_256(raw));
    note({ hash, nonce: "0x" + nonce.toString(16) });
    await this.#tell(toHex(raw), hash);
    return hash;
  }

  // Sends it to all nodes, so that none can suppress it. Throws unless one of them has it.
  async #tell(raw, hash) {
    const refusals = [];
    let silent = 0;
    const isTaken = await this.#rpc
      .any(async (ask) => {
        silent += 1;
        await ask([["eth_sendRawTransaction", raw]]).catch((error) => {
          if (!(error instanceof Refused) || error.code === INTERNAL_ERROR) throw error;
          silent -= 1;
          if (/already known/.test(error.message)) return;
          refusals.push(error);
          throw error;
        });
        return true;
      })
      .catch(() => false);
    if (isTaken) return;
    if (!silent) throw refusals[0];
    // A node may have accepted it before its response was lost.
    const find = async (ask) => (await ask([["eth_getTransactionByHash", hash]]))[0];
    const found = await this.#rpc.any(find).catch(() => null);
    if (!found) throw new OutcomeUnknown(refusals[0]?.message ?? "no node answers");
  }
}

export function keepDemoKey(text) {
  const digits = text.trim().replace(/^0x/, "");
  try {
    addressOf(fromHex(digits));
  } catch {
    throw refusal("wrong_demo_key");
  }
  inTab.set(KEPT_AS, digits);
}

// Whether this tab would sign with the generated key rather than a given one.
export const usesPlayKey = () => !inTab.get(KEPT_AS);

export function makeDemoKey() {
  [inTab, inBrowser].forEach((area) => area.remove(IS_OUT));
  inTab.remove(KEPT_AS);
  if (!inBrowser.get(PLAY)) inBrowser.set(PLAY, toHex(randomBytes(32)).slice(2));
}

export function forgetDemoKey() {
  (inTab.get(KEPT_AS) ? inTab : inBrowser).set(IS_OUT, "yes");
  inTab.remove(KEPT_AS);
}

export function keptDemoSigner(rpc, chainId) {
  const isOut = inTab.get(IS_OUT) ?? inBrowser.get(IS_OUT);
  const kept = inTab.get(KEPT_AS) ?? (isOut ? null : inBrowser.get(PLAY));
  return kept ? new DemoSigner(rpc, chainId, fromHex(kept)) : null;
}

// Takes a demo key from `#key=0x...` in the URL, removes it from the address bar, and returns
// whether there was one. Throws if it is not a key. Browsers never send the fragment to a server.
export function takeDemoKeyFromAddress() {
  const found = location.hash.match(/^#key=(.+)$/);
  if (!found) return false;
  history.replaceState(null, "", location.pathname + location.search);
  keepDemoKey(found[1]);
  return true;
}
