// Purchases whose outcome the shopper has not seen yet: what is known, and what can be done.

/** @import { App, Catalogue } from "../types.js" */
/** @import { Line } from "../checkout.js" */

import { knownAddress } from "../addresses.js";
import { button, confirmed, h, renew } from "../dom.js";
import { logUnexpected } from "../errors.js";
import { price } from "../money.js";
import { inBackground } from "../presses.js";
import { explain, PURCHASES } from "../words.js";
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
  const ordered = () => checkout.open().flatMap(({ order }) => order ?? []);
  const findOut = async (close = false) => {
    const known = ordered().length;
    const [failed] = await checkout.resolve(close);
    inBackground(() => {
      show();
      // A "thank you" stays: the shopper has ordered the same again meanwhile.
      const isThanked = checkout.isPaying || document.querySelector("#status [data-event='placed']");
      if (ordered().length > known && !isThanked) app.announce("earlier-known", PURCHASES.known(orderNames(ordered())));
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

// For example "order 7" or "orders 7 and 8".
export const orderNames = (ids, noun = "order") =>
  `${noun}${ids.length > 1 ? "s" : ""} ${new Intl.ListFormat("en").format(ids.map(String))}`;

/**
 * Follows a payment that repeated an earlier attempt, which may have had more lines and another
 * address. An order's address changes only after a question, because the shopper may have meant a
 * second order.
 * @param {App} app
 * @param {number[]} paid The orders that the payment stands for.
 * @param {string} address What is in the form now; "" for the account's address.
 * @returns {Promise<{others: Line[], words: string, isWarning?: boolean, isDeclined?: boolean}>}
 *   `others` are the earlier attempt's other orders, and `words` say where the orders go.
 */
export async function reviewRetry({ checkout, world }, catalogue, control, paid, address) {
  await checkout.resolve().catch(logUnexpected);
  const rest = checkout.open().filter(({ order, aside }) => !aside && !paid.includes(order));
  const others = rest.filter(({ order }) => order);
  const unknown = rest.filter(({ order }) => !order).map((line) => describe(catalogue, line));
  const doubt = unknown.length ? PURCHASES.stillOpen(unknown.join(", ")) : "";
  const warning = (words) => ({ others, words: words + doubt, isWarning: true });
  let elsewhere = [...paid, ...others.map(({ order }) => order)]; // Those that may go to another address.
  try {
    const known = await Promise.all(elsewhere.map((id) => addressOf(world, id)));
    elsewhere = elsewhere.filter((_, at) => known[at] !== address);
    if (!elsewhere.length) return { others, words: doubt, isWarning: Boolean(doubt) };
    const names = orderNames(elsewhere);
    if (!address) return warning(PURCHASES.mayGoElsewhere(names));
    const question = PURCHASES.redirect(names, known.find((one) => one !== address), address);
    if (!(await confirmed(control, question, "Change the address", "Keep the earlier address")))
      return { others, words: PURCHASES.kept(names) + doubt, isDeclined: true };
    for (; elsewhere.length; elsewhere.shift()) await world.redirect(elsewhere[0], address);
    return { others, words: PURCHASES.redirected(names) + doubt, isWarning: Boolean(doubt) };
  } catch (error) {
    logUnexpected(error);
    return warning(`${PURCHASES.mayGoElsewhere(orderNames(elsewhere))} ${explain(error).words}`);
  }
}

async function addressOf(world, id) {
  const order = await world.order(id);
  return order ? knownAddress(world, order) : "";
}
