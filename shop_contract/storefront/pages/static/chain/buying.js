// Places a purchase on the chain exactly once. Its outcome follows from its reference (`order_of`)
// and from the transactions that were sent for it.
//
// An attempt is {at, hash, nonce}, as far as known. Once another transaction has used its nonce, it
// can never be included in a block.

import { fromHex, toHex } from "../bytes.js";
import { OutcomeUnknown, Refused } from "../errors.js";
import { keccak_256 } from "../vendor/sha3.js";
import { check, numberOf, unrlp } from "./trie.js";

const DAY_MS = 24 * 3_600_000; // No wallet keeps a prompt open for longer.

// Places and pays `items`, [{design, quantity, price, reference}], in one transaction: all or none.
// Returns {ids, receipt}; the receipt is null if the orders already existed. `earlier` lists
// attempts with an unknown outcome, and `note` receives the details of the new one.
export async function buy(contract, storage, signer, items, { envelope, earlier, note }) {
  const names = items.map(({ reference }) => toHex(reference));
  const orderIds = async () => {
    await contract.state.renew(); // Otherwise an order in the newest block could be missed.
    return storage.ordersOf(signer.address, names);
  };
  if (earlier.length) {
    await awaitAll(contract, earlier);
    const ids = await orderIds();
    if (ids.every(Boolean)) return { ids, receipt: null };
  }
  const requests = items.map(({ design, quantity, price, reference }) => {
    const { shape, size, scent } = design;
    return [shape, size, scent, quantity, price, reference, envelope];
  });
  const call = items.length > 1 ? ["place_batch", [requests]] : ["place", requests[0]];
  const value = items.reduce((sum, { price, quantity }) => sum + price * BigInt(quantity), 0n);
  const sent = {};
  const noted = (facts) => note(Object.assign(sent, facts));
  try {
    const about = names.slice(0, 1); // The others are in the same transaction.
    const receipt = await contract.transact(signer, ...call, { value, note: noted, about });
    const logs = contract.logsIn(receipt);
    const idOf = (name) => Number(logs.find(({ topics }) => topics[3] === name).topics[1]);
    return { ids: names.map(idOf), receipt };
  } catch (error) {
    // Whatever the error, an earlier attempt may have placed the orders.
    const ids = await orderIds().catch(() => [0]);
    if (ids.every(Boolean)) return { ids, receipt: null };
    // A reported failure is certain only once the nonce is used and no order exists.
    if (error.isMined && !(await isOver(contract, signer, sent)))
      throw new OutcomeUnknown("the transaction is said to have failed");
    throw error;
  }
}

// The outcome of a purchase: its `order` if it was placed, and `isOver` if none of its attempts can
// still be included.
export async function fateOf(contract, storage, signer, reference, attempts) {
  await contract.state.renew();
  const over = [];
  for (const attempt of attempts) over.push(await isOver(contract, signer, attempt));
  // Read after the nonces, so that an order which used one of them is seen.
  const [order] = await storage.ordersOf(signer.address, [toHex(reference)]);
  return { order, isOver: over.every(Boolean) };
}

async function isOver(contract, signer, attempt) {
  const { nonce } = attempt.nonce ? attempt : ((await transactionOf(contract, attempt)) ?? {});
  if (nonce === undefined) return Date.now() - attempt.at > DAY_MS;
  return Number(nonce) < (await contract.state.account(signer.address)).nonce;
}

// The {nonce} of a transaction, verified against its hash; null if no node has it.
async function transactionOf({ rpc }, { hash }) {
  if (!hash) return null;
  return rpc.any(async (ask) => {
    const [raw] = await ask([["eth_getRawTransactionByHash", hash]]);
    if (!raw) return null;
    const bytes = fromHex(raw);
    check(toHex(keccak_256(bytes)) === hash, "it is another transaction");
    const isTyped = bytes[0] < 0xc0;
    return { nonce: numberOf(isTyped ? unrlp(bytes.slice(1))[1] : unrlp(bytes)[0]) };
  });
}

// Waits for pending transactions, because a second one would cost a fee and then fail.
async function awaitAll(contract, attempts) {
  for (const attempt of attempts) {
    if (!(await transactionOf(contract, attempt))) continue;
    await contract.receiptOf(attempt.hash).catch(() => {
      throw new Refused("an earlier transaction waits for its block", "still_under_way");
    });
  }
}
