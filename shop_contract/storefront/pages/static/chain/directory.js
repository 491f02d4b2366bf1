// Finds the nodes to ask. Nodes publish their public URLs in signed records; those of validators,
// and of nodes that the shop named, are used and remembered.

import { fromHex, minimalBytes, utf8 } from "../bytes.js";
import { NoAnswer } from "../errors.js";
import { inBrowser } from "../kept.js";
import { keccak_256 } from "../vendor/sha3.js";
import { signerOf } from "./finality.js";
import { Rpc } from "./rpc.js";
import { rlp } from "./transaction.js";

const DOMAIN = utf8("chandlery/node/1");
const RECORD = Uint8Array.of(2);
const MAX_RECORDS = 256;
const MAX_AHEAD_MS = 3_600_000; // How far a record's time may be ahead of this computer's clock.
const URL_FORM = /^https?:\/\/[\w.:[\]-]+(\/[\w.~/-]*)?$/;

const keptAs = ({ genesis }) => `chandlery nodes of ${genesis}`;

// The node that served this page, those that the shop names, and those found on earlier visits:
// [{name, url}].
export function nodesOf({ rpc, shop, genesis }) {
  const named = shop.nodes ?? [];
  const kept = Object.values(inBrowser.json(keptAs({ genesis })) ?? {}).map(nodeOf);
  const nodes = [...named, ...kept].filter(mayAsk);
  if (!rpc) return nodes;
  const own = new URL(rpc, location.href);
  // Behind a proxy, several nodes can share an origin and differ in their sub-paths.
  const place = ({ origin, pathname }) => origin + pathname.replace(/\/$/, "");
  const isOwn = ({ url }) => place(new URL(url)) === place(own);
  const name = named.find(isOwn)?.name ?? own.host;
  return [{ name, url: rpc }, ...nodes.filter((node) => !isOwn(node))];
}

// The genesis hash that most nodes report; used on a first visit without a link.
export async function genesisOf(config) {
  const rpc = new Rpc(nodesOf(config));
  const answers = await rpc.told([["eth_getBlockByNumber", "0x0", false]]);
  const told = answers.flat().map((block) => block?.hash);
  const count = (hash) => told.filter((other) => other === hash).length;
  const [most] = told.filter(Boolean).sort((a, b) => count(b) - count(a));
  if (!most) throw new NoAnswer("no node answers");
  return most;
}

// Adds the nodes whose records are signed by one of the `trusted` addresses.
export async function learnNodes(rpc, anchor, trusted) {
  const kept = inBrowser.json(keptAs(anchor)) ?? {};
  const answers = await rpc.told([["chandlery_publicNodes"]]);
  for (const record of answers.flat(2).slice(0, MAX_RECORDS * answers.length)) {
    const { address, at, url } = record ?? {};
    const isNewer = trusted.includes(address) && !(kept[address]?.at >= at);
    if (isNewer && isTrue(record, anchor)) kept[address] = { at, url };
  }
  for (const record of Object.values(kept)) rpc.add(nodeOf(record));
  inBrowser.set(keptAs(anchor), JSON.stringify(kept));
}

const nodeOf = ({ url }) => ({ name: new URL(url).host, url });

// An HTTPS page may not use HTTP, and a Content-Security-Policy cannot name an IPv6 address other
// than the page's own.
export function mayAsk({ url }) {
  const { protocol, hostname, origin } = new URL(url, location.href);
  const isNamed = !hostname.startsWith("[") || origin === location.origin;
  return isNamed && (location.protocol !== "https:" || protocol === "https:");
}

export function isTrue({ address, url, at, signature }, { chainId, genesis }) {
  if (!URL_FORM.test(url) || !(at < Date.now() + MAX_AHEAD_MS)) return false;
  if (!mayAsk({ url })) return false;
  const record = [minimalBytes(BigInt(at)), utf8(url)];
  const signed = [DOMAIN, minimalBytes(chainId), fromHex(genesis), RECORD, record];
  try {
    return signerOf(fromHex(signature), keccak_256(rlp(signed))) === address;
  } catch {
    return false;
  }
}
