// Shown when no signature proves which history counts: the shop's chain was continued without a
// quorum, or has two final branches. The shopper must then confirm a hash with the shop.

import { choose } from "../chain/branches.js";
import { accept } from "../chain/finality.js";
import { button, field, h, heading } from "../dom.js";

// The view for a NotAccepted error. `decided()` is called once the record is accepted.
export function continuedView(error, decided) {
  const { block, left, of, hash } = error.record;
  const words = {
    warning: `Of the ${of} computers that kept its orders and checked each other, only ${left} carried on. If the shop retired the others, all is well. If not, somebody may be after your money. This page cannot tell, and sells nothing until you have asked.`,
    question: `for the number of its record after block ${block}. If it is this one`,
  };
  return askTheShop("continued", words, [hash], () => {
    accept(error);
    decided();
  });
}

// The view for a Forked error. `decided()` is called once a branch is chosen.
export function forkedView(error, decided) {
  const words = {
    warning: `The shop's records exist in two versions, which differ from block ${error.height} or earlier. The shop may have gone back to a backup, or somebody may be cheating. Recent payments may be lost, so check your orders afterwards.`,
    question: "which of these two numbers belongs to its present records. If it names one",
  };
  const hashes = error.blocks.map(({ hash }) => hash);
  return askTheShop("forked", words, hashes, (at) => {
    choose(error, error.blocks[at]);
    decided();
  });
}

// `confirmed(index)` is called once the shopper has entered one of `hashes`.
function askTheShop(view, { warning, question }, hashes, confirmed) {
  const told = h("input", { id: "record", autocomplete: "off", spellcheck: "false" });
  const problem = h("p", { id: "wrong-record", role: "alert" });
  const go = button("Open the shop", "accept-record");
  const digits = (text) => text.replace(/\s|^\s*0x/gi, "").toLowerCase();
  go.addEventListener("click", () => {
    const at = hashes.map(digits).indexOf(digits(told.value));
    if (at >= 0) confirmed(at);
    else problem.textContent = "That is not the number that this page has. Do not pay anything here.";
  });
  return [
    heading(view, "Ask the shop before you buy here"),
    h("p", { class: "notice bad", role: "alert" }, warning),
    h("p", {}, `Ask the shop some other way, for example by telephone, ${question}, enter what you were told:`),
    h("p", { id: "shown" }, hashes.join(" or ")),
    field("The number that you were told", told),
    problem,
    h("div", { class: "buttons" }, go),
  ];
}
