// Purchases whose outcome the shopper has not seen yet: what is known, and what can be done.

/** @import { App, Catalogue } from "../types.js" */
/** @import { Line } from "../checkout.js" */

import { button, h, renew } from "../dom.js";
import { price } from "../money.js";
import { inBackground } from "../presses.js";
import { PURCHASES } from "../words.js";
import { describe } from "./basket.js";

/**
 * A section that is hidden while there are none.
 * @param {App} app
 * @param {Catalogue} catalogue
 * @param {(line: Line) => void} [choose] Selects the same candles, in the view that can.
 */
export function openPurchases(app, catalogue, choose = null) {
  const { checkout } = app;
  const part = h("section", { id: "open-purchases", "aria-label": "Earlier orders", hidden: true });
  let before = "[]";
  const show = () => {
    const lines = checkout.open();
    // This tab reports the outcome of its own payment. Redrawing could also take the focus.
    if (checkout.isPaying || JSON.stringify(lines) === before) return;
    before = JSON.stringify(lines);
    renew(part, lines.map(entryOf));
    part.hidden = !lines.length;
    // Another tab may have learned the outcome.
    if (part.hidden) document.querySelector("#status [data-reason='outcome_unknown']")?.remove();
  };
  const ordered = () => checkout.open().filter(({ order }) => order).length;
  const findOut = async (close = false) => {
    const known = ordered();
    const [failed] = await checkout.resolve(close);
    inBackground(() => {
      show();
      // A "thank you" stays: the shopper has ordered the same again meanwhile.
      const isThanked = checkout.isPaying || document.querySelector("#status [data-event='placed']");
      if (ordered() > known && !isThanked) app.announce("earlier-known", PURCHASES.known);
      if (failed) app.announce("earlier-gone", `${PURCHASES.gone} ${what(failed)}.`);
    });
  };
  const what = (line) => {
    const { at = Date.now() } = Object.values(line.attempts).at(-1) ?? {};
    const time = new Date(at).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" });
    const total = price(BigInt(line.price) * BigInt(line.quantity), app.world);
    return `${describe(catalogue, line)} for ${total}, ${time}`;
  };

  /** @param {Line} line */
  const entryOf = (line) => {
    const { id, order, aside } = line;
    const other = button("Order something else as well", `aside-${id}`, "quiet");
    other.addEventListener("click", () => (order ? checkout.acknowledge([order]) : checkout.setAside(id)));
    if (order) {
      const link = h("a", { href: `#order/${order}` }, `It is order ${order}`);
      return entry("placed", h("p", {}, PURCHASES.placed, " ", link, `: ${what(line)}.`), choose && other);
    }
    const find = button("Find out", `find-${id}`);
    find.addEventListener("click", () =>
      app.attempt(find, async () => {
        await findOut(true);
        if (checkout.open().some((each) => each.id === id && !each.order))
          app.say("earlier-not-there", PURCHASES.notThere);
      }),
    );
    const again = button("Choose the same again", `again-${id}`);
    again.addEventListener("click", () => choose(line));
    // The centralized shop closes a reference before something else is ordered; a chain cannot.
    const needsConsent = app.world.kind === "chain" && !aside;
    return entry(
      "unknown",
      h("p", {}, h("strong", {}, PURCHASES.open), ` ${what(line)}.`),
      h("p", { "data-advice": "elsewhere" }, PURCHASES.again, " ", PURCHASES.elsewhere),
      checkout.isStored ? null : h("p", { "data-advice": "unkept" }, PURCHASES.unkept),
      h("div", { class: "buttons" }, find, choose && [line.inBasket ? null : again, needsConsent ? other : null]),
    );
  };

  show();
  return { part, show, findOut };
}

function entry(fate, ...children) {
  const kind = fate === "placed" ? "good" : "bad";
  return h("div", { class: `notice ${kind}`, "data-fate": fate }, children);
}
