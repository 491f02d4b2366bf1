// The validators, their messages in the current round, and the rounds of recent blocks.

import { facts, h, table } from "../dom.js";
import { missingValidators, outageNotice } from "../outage.js";
import { ask } from "../rpc.js";
import { addressLink, blockLink, number } from "../show.js";

const SHOWN = 20;

export async function validators(_, { head, status }) {
  const [evidence] = await ask([["qbft_getEvidence"]]);
  if (!status.consensus) {
    return [
      h("h1", { tabindex: "-1" }, "Validators"),
      h("p", { class: "notice" }, "A development chain: one process makes the blocks, there is no consensus."),
    ];
  }
  const { consensus } = status;
  const available = status.validators.length - missingValidators(status).length;
  return [
    h("h1", { tabindex: "-1" }, "Validators"),
    outageNotice(status),
    facts([
      ["This node", addressLink(status.node, true)],
      ["Deciding", `height ${number(consensus.height)}, round ${consensus.round}`],
      ["Phase", consensus.phase],
      ["Proposer", addressLink(consensus.proposer, true)],
      ["Signs", consensus.signing],
      ["Quorum", h("span", { class: available < status.quorum ? "bad" : null }, `${status.quorum} needed, ${available} available`)],
      ["Peers", number(status.peers.length)],
      ["Settings", settings(status.settings)],
      ["Scheduled settings", status.next_settings ? `from block ${number(status.next_settings.height)} on: ${settings(status.next_settings)}` : "none"],
      ["Proven misbehaviour", number(evidence.length)],
    ]),
    h("h2", {}, "Validator set"),
    table(
      [["Validator"], ["Connected"], ["Messages in this round"]],
      status.validators.map((member) => [
        [addressLink(member.address), member.self ? " (this node)" : ""],
        h("span", { class: member.connected ? "good" : "bad" }, member.connected ? "yes" : "no"),
        member.heard.join(", ") || "nothing yet",
      ]),
      "Validators",
    ),
    h("h2", {}, "Rounds of the newest blocks"),
    await rounds(Number(head.number)),
  ];
}

const settings = (now) =>
  `${now.fork}, ${number(now.gas_limit)} gas per block, a block at least every ${number(now.empty_block_period_ms)} ms`;

async function rounds(head) {
  const numbers = Array.from({ length: Math.min(SHOWN, head) }, (_, at) => `0x${(head - at).toString(16)}`);
  const certificates = await ask(numbers.map((at) => ["qbft_getCommitCertificate", at]));
  return table(
    [["Block"], ["Round", "number"], ["Seals", "number"], ["Signed by", "spare"]],
    certificates
      .filter((found) => found !== null)
      .map((found) => [
        blockLink(found.height),
        number(found.round),
        number(found.seals.length),
        found.signers.map((member, at) => [at ? ", " : "", addressLink(member)]),
      ]),
    "Rounds",
  );
}
