// Only the shop can decrypt a delivery address, so this tab remembers the ones typed into it.
// Each is stored under the hash of its envelope: an order's page shows an address only while
// the shop really holds that envelope for the order, wherever it was changed.

import { toHex } from "./bytes.js";
import { inTab } from "./kept.js";
import RULES from "./rules.js";
import { keccak_256 } from "./vendor/sha3.js";

const NAME = "chandlery addresses";
const MAX_ADDRESSES = 50;

/** @returns {[digest: string, address: string, isProfile?: boolean][]} */
const remembered = () => inTab.json(NAME) ?? [];

export const digestOf = (envelope) => toHex(keccak_256(envelope));

export function rememberAddress(envelope, address, isProfile = false) {
  const entries = [...remembered(), [digestOf(envelope), address, isProfile]];
  inTab.set(NAME, JSON.stringify(entries.slice(-MAX_ADDRESSES)));
}

// The current address of an order; "" if it was not typed in this tab. The account's saved address
// is not shown once the order has left, because it may have been saved after that.
export async function knownAddress(world, order) {
  if (!remembered().length) return "";
  const digest = await world.addressDigest(order);
  const [, address = "", isProfile] = remembered().find(([known]) => known === digest) ?? [];
  return isProfile && !RULES.actions.redirect.sources.includes(order.status) ? "" : address;
}

// The prefix also covers the entries of earlier releases.
export const forgetAddresses = () => inTab.removeAll("chandlery address");
