// The shop's chain went on without a quorum: nothing proves that the others are gone for ever.
// Whoever asked the shop, and was told the same record, goes on by entering it.

import { accept } from "../chain/finality.js";
import { button, field, h, heading } from "../dom.js";

// Elements with the question about a NotAccepted; `decided()` once it is accepted.
export function continuedView(error, decided) {
  const { block, left, of, hash } = error.record;
  const told = h("input", { id: "record", autocomplete: "off", spellcheck: "false" });
  const problem = h("p", { id: "wrong-record", role: "alert" });
  const go = button("Open the shop", "accept-record");
  const digits = (text) => text.replace(/\s|^\s*0x/gi, "").toLowerCase();
  go.addEventListener("click", () => {
    if (digits(told.value) !== digits(hash)) {
      problem.textContent = "That is not the number which this page has. Pay nothing here.";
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
      `Of the ${of} computers that kept its orders and checked each other, only ${left} went on. If the shop gave up the others, all is well. If not, somebody may want your money. This page cannot tell, and sells nothing until you have asked.`,
    ),
    h(
      "p",
      {},
      `Ask the shop by another way, by telephone for example, for the number of its record after block ${block}. If it is this one, enter what you were told:`,
    ),
    h("p", { id: "shown" }, hash),
    field("The number that you were told", told),
    problem,
    h("div", { class: "buttons" }, go),
  ];
}
