// The pending and queued transactions in the pool.

import { h, table } from "../dom.js";
import { one } from "../rpc.js";
import { addressLink, amount, gwei, number, transactionLink } from "../show.js";
import { what } from "./block.js";

const SHOWN = 200;

export async function pool() {
  const content = await one("txpool_content");
  const list = (groups) => Object.values(groups).flatMap((byNonce) => Object.values(byNonce));
  const executable = list(content.pending);
  const queued = list(content.queued);
  return [
    h("h1", { tabindex: "-1" }, "Pool"),
    await part("Next to be in a block", executable),
    await part("Waiting for an earlier nonce", queued),
  ];
}

async function part(title, found) {
  const head = h("h2", {}, `${title} (${number(found.length)})`);
  if (!found.length) return [head, h("p", {}, "None.")];
  const rows = found.slice(0, SHOWN).map(async (tx) => [
    transactionLink(tx.hash),
    await what(tx),
    addressLink(tx.from),
    number(tx.nonce),
    amount(tx.value),
    gwei(tx.maxFeePerGas ?? tx.gasPrice),
  ]);
  const columns = [["Hash"], ["What"], ["From"], ["Nonce", "number"], ["Value", "number"], ["Max fee per gas", "number"]];
  const rest = found.length > SHOWN ? h("p", {}, `The first ${SHOWN} are shown.`) : null;
  return [head, table(columns, await Promise.all(rows), title), rest];
}
