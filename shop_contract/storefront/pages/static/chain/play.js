// Play money: a transfer from a purse whose key everybody knows, which `chandlery shop demo` fills.
//
// All visitors sign with that one account, so those who arrive together compete for its next
// nonce. Whoever loses tries again with a later nonce, after a random pause.

import { utf8 } from "../bytes.js";
import { refusal, ShopError } from "../errors.js";
import { keccak_256 } from "../vendor/sha3.js";
import { DemoSigner } from "./signers.js";
import { addressOf } from "./transaction.js";

const PURSE = keccak_256(utf8("chandlery demo purse"));
const GIFT = 10n ** 18n;
const TRANSFER_GAS = 21_000n;
const POLL_MS = 150;
const MAX_PAUSE_MS = 2_000;
const RESEND_MS = 10_000; // A transfer that is in no block by then may have been dropped.
const GIVE_UP_MS = 120_000;

export const PURSE_ADDRESS = addressOf(PURSE);

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

export async function hasMoneyToGive({ state }) {
  const { balance } = await state.account(PURSE_ADDRESS);
  return balance >= 2n * GIFT;
}

// Tops up an account that has little money, if the purse has any. A second gift, after a
// response was lost, does no harm.
export async function giveMoney(contract, chainId, to) {
  const { state, rpc } = contract;
  const hasMoney = async () => (await state.account(to)).balance >= GIFT / 2n;
  if ((await hasMoney()) || !(await hasMoneyToGive(contract))) return;
  const purse = new DemoSigner(rpc, chainId, PURSE);
  const gift = { to, data: new Uint8Array(), value: GIFT, gas: TRANSFER_GAS };
  const deadline = performance.now() + GIVE_UP_MS;
  for (let tries = 1; performance.now() < deadline; tries += 1) {
    try {
      let nonce;
      await purse.send(gift, (sent) => (nonce = Number(sent.nonce)));
      await untilUsed(state, nonce);
      if (await hasMoney()) return;
    } catch (error) {
      if (!(error instanceof ShopError) || error.reason === "no_answer") throw error;
    }
    await pause(Math.random() * Math.min(MAX_PAUSE_MS, POLL_MS * 2 ** tries));
  }
  throw refusal("no_play_money");
}

// Waits until a block holds a transaction of the purse with this nonce, whoever sent it.
async function untilUsed(state, nonce) {
  const deadline = performance.now() + RESEND_MS;
  for (let polls = 1; performance.now() < deadline; polls += 1) {
    await pause(Math.min(MAX_PAUSE_MS, POLL_MS * polls));
    await state.renew();
    if ((await state.account(PURSE_ADDRESS)).nonce > nonce) return;
  }
}
