// What a node's `qbft_status` says about validators that are missing, and about a halted chain.

import { h } from "./dom.js";
import { addressLink } from "./show.js";

// Returns why the node cannot count on a validator, or "" if it can.
function absence(member, { role, head, consensus }) {
  // A follower needs no connection to every validator, so it judges by the signatures in blocks.
  const isValidator = role === "validator";
  if (isValidator && !member.connected) return "is not connected to this node";
  if (!member.signs) return "does not sign";
  // Until the block is overdue, a validator's round change may still be on its way.
  const isSilent = head.overdue && consensus?.round > 0 && !member.present;
  return isSilent && member.connected ? "is silent" : "";
}

// Returns the validators that the node cannot count on. The public port has no status.
export const missingValidators = (status) => (status?.consensus ? status.validators.filter((one) => absence(one, status)) : []);

// Returns a notice that describes the outage, or null if there is none.
export function outageNotice(status) {
  const missing = missingValidators(status);
  const isHalted = Boolean(status?.head?.overdue);
  if (!missing.length && !isHalted) return null;
  return h(
    "p",
    { id: "outage", class: "notice" },
    isHalted ? h("b", { class: "bad" }, "This node sees no new blocks. ") : null,
    missing.map((member) => [addressLink(member.address), ` ${absence(member, status)}. `]),
    `A block needs ${status.quorum} of the ${status.validators.length} validators.`,
  );
}
