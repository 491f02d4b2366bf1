// A block: its header, its transactions and the validators that signed it.

import { decodeCall } from "../abi.js";
import { hex, ofBlock } from "../blocks.js";
import { facts, h, table } from "../dom.js";
import { ask, Failed, one, Refused } from "../rpc.js";
import { addressLink, amount, code, created, gwei, moment, number, outcome, transactionLink } from "../show.js";

export async function block(wanted, { head }) {
  const header = wanted.startsWith("0x")
    ? await one("eth_getBlockByHash", wanted, false)
    : await one("eth_getBlockByNumber", hex(BigInt(wanted)), false);
  if (!header) throw new Refused(`There is no block ${wanted} (yet).`);
  const [found, certificate, receipts] = await ofBlock(header.hash, "content", async () => {
    const answers = await ask([
      ["eth_getBlockByNumber", header.number, true],
      ["qbft_getCommitCertificate", header.number],
      ["eth_getBlockReceipts", header.number],
    ]);
    if (answers[0]?.hash !== header.hash) throw new Failed("The chain changed while the block was read.");
    return answers;
  });
  const at = Number(found.number);
  return [
    h("h1", { tabindex: "-1" }, `Block ${number(found.number)}`),
    h(
      "p",
      { class: "steps" },
      at > 0 ? h("a", { href: `#block/${at - 1}` }, "← Previous block") : h("span"),
      at < Number(head.number) ? h("a", { href: `#block/${at + 1}` }, "Next block →") : h("span"),
    ),
    facts([
      ["Hash", code(found.hash)],
      ["Time", moment(found.timestamp)],
      ["Proposer", addressLink(found.miner, true)],
      ["Gas used", `${number(found.gasUsed)} of ${number(found.gasLimit)}`],
      ["Base fee", gwei(found.baseFeePerGas)],
      ["Parent", at > 0 ? h("a", { href: `#block/${at - 1}` }, code(found.parentHash)) : null],
      ["State root", code(found.stateRoot)],
      ["Size", `${number(found.size)} bytes`],
    ]),
    h("h2", {}, "Signed by"),
    certificate ? signers(certificate) : h("p", {}, "The genesis block has no signatures."),
    h("h2", {}, `Transactions (${found.transactions.length})`),
    found.transactions.length
      ? table(
          [["Hash"], ["What"], ["From", "spare"], ["To", "spare"], ["Value", "number spare"], ["Outcome"]],
          await Promise.all(found.transactions.map((tx, position) => row(tx, receipts?.[position]))),
          "Transactions of the block",
        )
      : h("p", {}, "None."),
  ];
}

function signers(certificate) {
  return facts([
    ["Round", number(certificate.round)],
    [
      `Seals (${certificate.seals.length})`,
      (certificate.signers ?? []).map((address) => h("div", {}, addressLink(address, true))),
    ],
  ]);
}

async function row(tx, receipt) {
  return [
    transactionLink(tx.hash),
    await what(tx),
    addressLink(tx.from),
    addressLink(tx.to ?? created(receipt)),
    amount(tx.value),
    outcome(receipt),
  ];
}

export async function what(tx) {
  const call = await decodeCall(tx);
  if (call) return `${call.contract}: ${call.name}`;
  if (!tx.to) return "contract deployment";
  return tx.input === "0x" ? "transfer" : `call ${tx.input.slice(0, 10)}`;
}
