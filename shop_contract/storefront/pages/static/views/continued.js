// Shown when the shop's chain was continued without a quorum. Nothing proves that the other
// validators are gone for good, so the shopper must confirm the record's hash with the shop.

import { accept } from "../chain/finality.js";
import { button, field, h, heading } from "../dom.js";

// The view for a NotAccepted error. `decided()` is called once the record is accepted.
export function continuedView(error, decided) {
  const { block, left, of, hash } = error.record;
  const told = h("input", { id: "record", autocomplete: "off", spellcheck: "false" });
  const problem = h("p", { id: "wrong-record", role: "alert" });
  const go = button("Open the shop", "accept-record");
  const digits = (text) => text.replace(/\s|^\s*0x/gi, "").toLowerCase();
  go.addEventListener("click", () => {
    if (digits(told.value) !== digits(hash)) {
      problem.textContent = "That is not the number that this page has. Do not pay anything here.";
      return;
    }
    accept(error);
    decided();
  });
  return [
    heading("continued", "Ask the shop before you buy here"),
    h(
      "p",
      { class: "notice bad", role: "alert" },
      `Of the ${of} computers that kept its orders and checked each other, only ${left} carried on. If the shop retired the others, all is well. If not, somebody may be after your money. This page cannot tell, and sells nothing until you have asked.`,
    ),
    h(
      "p",
      {},
      `Ask the shop some other way, for example by telephone, for the number of its record after block ${block}. If it is this one, enter what you were told:`,
    ),
    h("p", { id: "shown" }, hash),
    field("The number that you were told", told),
    problem,
    h("div", { class: "buttons" }, go),
  ];
}
