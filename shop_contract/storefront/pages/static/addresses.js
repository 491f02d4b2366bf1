// Only the shop can decrypt a delivery address, so this tab remembers the ones typed into it.
// Each is stored under the hash of its envelope: an order's page shows an address only while
// the shop really holds that envelope for the order, wherever it was changed.

import { toHex } from "./bytes.js";
import { inTab } from "./kept.js";
import { keccak_256 } from "./vendor/sha3.js";

const NAME = "chandlery addresses";
const MAX_ADDRESSES = 50;

/** @returns {[digest: string, address: string][]} */
const remembered = () => inTab.json(NAME) ?? [];

export const digestOf = (envelope) => toHex(keccak_256(envelope));

export function rememberAddress(envelope, address) {
  inTab.set(NAME, JSON.stringify([...remembered(), [digestOf(envelope), address]].slice(-MAX_ADDRESSES)));
}

// The current address of an order; "" if it was not typed in this tab.
export async function knownAddress(world, order) {
  if (!remembered().length) return "";
  const digest = await world.addressDigest(order);
  return new Map(remembered()).get(digest) ?? "";
}

// The prefix also covers the entries of earlier releases.
export const forgetAddresses = () => inTab.removeAll("chandlery address");
