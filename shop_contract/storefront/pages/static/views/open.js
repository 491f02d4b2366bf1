// Purchases whose fate is not known: what is known of each, and what can be done.

import { nameOf } from "../candle.js";
import { button, h } from "../dom.js";
import { price } from "../money.js";
import { PURCHASES } from "../words.js";

// {part, purchases, show(), findOut()}: a part of a view that is there while it is needed.
// `choose(purchase)` puts a candle on the workbench, where the view has one.
export function openPurchases(app, account, catalogue, choose = null) {
  const part = h("section", { id: "open-purchases", "aria-label": "Earlier orders" });
  const purchases = account && app.purchasesOf(account);
  let before = null;
  const show = () => {
    const all = purchases?.all() ?? [];
    if (JSON.stringify(all) === before) return; // the focus may be in there
    before = JSON.stringify(all);
    part.replaceChildren(...all.map(describe));
    part.hidden = !all.length;
    // Another tab may have found out: what was said here of it is not true any more.
    if (part.hidden)
      document.querySelector("#status [data-reason='outcome_unknown']")?.remove();
  };
  const placed = () => purchases.all().filter(({ order }) => order).length;
  const findOut = async (close = false) => {
    if (!purchases?.all().length) return show();
    const known = placed();
    const [gone] = await purchases.findOut(close);
    show();
    // What was said before is not true now, unless the same was ordered again meanwhile.
    const isThanked = document.querySelector("#status .notice.good");
    if (placed() > known && !isThanked) app.say("earlier-known", PURCHASES.known);
    if (gone) app.say("earlier-gone", `${PURCHASES.gone} ${what(gone)}.`);
  };
  const what = ({ design, quantity, price: each, attempts }) => {
    const { at } = Object.values(attempts).at(-1);
    const format = { dateStyle: "medium", timeStyle: "short" };
    const time = new Date(at).toLocaleString(undefined, format);
    const total = price(BigInt(each) * BigInt(quantity), app.world);
    return `${quantity} × ${nameOf(catalogue, design)} for ${total}, ${time}`;
  };

  const describe = (purchase) => {
    const { reference, order, aside } = purchase;
    const other = button("Order something else as well", `aside-${reference}`, "quiet");
    other.addEventListener("click", () => {
      if (order) purchases.forget(reference);
      else purchases.setAside(reference);
      show();
    });
    if (order) {
      const link = h("a", { href: `#order/${order}` }, `It is order ${order}`);
      const words = [PURCHASES.placed, " ", link, `: ${what(purchase)}.`];
      return entry("placed", h("p", {}, words), choose && other);
    }
    const find = button("Find out", `find-${reference}`);
    find.addEventListener("click", () =>
      app.attempt(find, async () => {
        await findOut(true);
        if (purchases.all().some((each) => each.reference === reference && !each.order))
          app.say("earlier-not-there", PURCHASES.notThere);
      }),
    );
    const again = button("Choose the same again", `again-${reference}`);
    again.addEventListener("click", () => choose(purchase));
    // The shop's servers settle it when something else is ordered; a chain cannot.
    const needsWord = app.world.kind === "chain" && !aside;
    return entry(
      "unknown",
      h("p", {}, h("strong", {}, PURCHASES.open), ` ${what(purchase)}.`),
      h("p", { "data-advice": "elsewhere" }, PURCHASES.again, " ", PURCHASES.elsewhere),
      purchases.areKept ? null : h("p", { "data-advice": "unkept" }, PURCHASES.unkept),
      h("div", { class: "buttons" }, find, choose && [again, needsWord ? other : null]),
    );
  };

  show();
  return { part, purchases, show, findOut };
}

function entry(fate, ...children) {
  const kind = fate === "placed" ? "good" : "bad";
  return h("div", { class: `notice ${kind}`, "data-fate": fate }, children);
}
