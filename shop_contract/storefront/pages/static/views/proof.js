// What a buyer can keep of an order: a printed receipt and, on a chain, a proof that can be checked
// without the shop.

import { button as plainButton, folded, h } from "../dom.js";
import { shown } from "../money.js";

export function keepingPart(app, order, records) {
  const print = plainButton("Print a receipt", "print", "quiet");
  print.addEventListener("click", () => window.print());
  return [
    h("div", { class: "buttons" }, print),
    app.world.receipt ? proofPart(app, order, records) : null,
  ];
}

// The blocks that hold an order's steps, how many validators signed them, and the amounts paid.
export function recordParts({ config, unit }, order, steps, fee) {
  const blocks = [...new Map(steps.filter((step) => !step.isPruned).map((step) => [step.block, step])).values()];
  const items = blocks.map(({ status, block, signed, of }) => {
    const words = `block ${block}`;
    const href = config.explorer && `${config.explorer}#block/${block}`;
    const signers = signed ? `, signed by ${signed} of ${of} validators` : "";
    return h("li", {}, `${status}: `, href ? h("a", { href }, words) : words, signers);
  });
  const fees = fee ? `, and ${shown(fee, unit)} as the network's fee` : "";
  const paid = `Account ${order.buyer} paid ${shown(order.total, unit)} to the contract ${config.shop.address}${fees}.`;
  return [h("ul", {}, items), h("p", {}, paid)];
}

function proofPart(app, order, records) {
  const file = `order-${order.id}.json`;
  const button = plainButton("Download the proof", "receipt", "quiet");
  button.addEventListener("click", () =>
    app.attempt(button, async () => {
      save(file, await app.world.receipt(order));
      app.say("proof-saved", "The proof is in your downloads.", "good");
    }),
  );
  const genesis = h(
    "a",
    { href: app.world.genesisFile, download: "genesis.json" },
    "genesis.json",
  );
  return folded(
    "proof",
    "For experts: the proof of this order",
    h("p", {}, proofWords(app.world)),
    records,
    app.world.contract.state.isProven ? checkingPart(file, genesis, app.world.config.shop.address, button) : null,
  );
}

const checkingPart = (file, genesis, shop, button) => [
  h(
    "p",
    {},
    "To check it without this shop, download the proof and ",
    genesis,
    ", which names the first validators. Then run the free program chandlery in the folder that holds both files:",
  ),
  h("p", {}, h("code", {}, `chandlery verify ${file} --trust genesis.json --shop ${shop}`)),
  button,
];

const proofWords = ({ contract }) =>
  contract.state.isProven
    ? "Several computers, the validators, keep this shop's books. A block counts as soon as two thirds of them have signed it, so a missing signature is not an objection. With fewer than four validators, all of them must be honest. This page has checked the signatures."
    : "This is a development chain: one program keeps the books, and nobody signs them.";

function save(name, document_) {
  const blob = new Blob([JSON.stringify(document_, null, 1)], { type: "application/json" });
  const link = h("a", { href: URL.createObjectURL(blob), download: name });
  link.click();
  URL.revokeObjectURL(link.href);
}
