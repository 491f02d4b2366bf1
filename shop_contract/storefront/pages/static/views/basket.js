// The basket: its lines at today's prices, and the link that counts them.

/** @import { App, Catalogue } from "../types.js" */

import { nameOf } from "../candle.js";
import { find } from "../catalogue.js";
import { button, h, renew } from "../dom.js";
import { price } from "../money.js";
import RULES from "../rules.js";
import { OBSTACLES } from "../words.js";

const NOTE =
  "You pay for everything at once. Each kind of candle gets its own order number and can be cancelled separately.";

const link = h("a", { href: "#basket" });
export const basketLink = h("li", { hidden: true }, link);

export function countBasket(checkout) {
  const count = checkout.basket().reduce((all, { quantity }) => all + quantity, 0);
  link.textContent = `Basket (${count})`;
  basketLink.hidden = !count;
}

// Why a quantity of a design cannot be ordered now, as a key of OBSTACLES; null if it can.
export function obstacleTo({ price: each, stock }, quantity) {
  if (!each) return "not-for-sale";
  if (!stock) return "sold-out";
  return quantity > stock ? "too-few" : null;
}

/**
 * The basket's lines, each with its current `price`, `stock` and `obstacle`.
 * @param {App} app
 * @param {Catalogue} catalogue
 */
export const pricedLines = ({ checkout }, catalogue) =>
  checkout.basket().map((line) => {
    const sku = find(catalogue, line.design);
    return { ...line, price: sku.price, stock: sku.stock, obstacle: obstacleTo(sku, line.quantity) };
  });

export const describe = (catalogue, { quantity, design }) => `${quantity} × ${nameOf(catalogue, design)}`;

/**
 * The basket's section. Its pay button is never replaced, so a press on it is never lost.
 * @param {App} app
 */
export function basketPart(app) {
  const list = h("ul");
  const sums = h("dl", { class: "facts total" });
  const pay = button("", "buy-basket", "primary");
  const part = h(
    "section",
    { id: "basket", "aria-label": "Basket", tabindex: -1 },
    [h("h2", {}, "Your basket"), list, sums, pay, h("p", { class: "hint" }, NOTE)],
  );
  const show = (catalogue, lines, totals) => {
    part.hidden = !lines.length;
    renew(sums, totals);
    renew(list, lines.map((line, at) => lineItem(app, catalogue, line, at)));
  };
  return { part, pay, show };
}

// A field for a number of candles. `onChange` gets 0 for anything but a positive whole number.
export function quantityInput(attributes, onChange) {
  const oninput = () => {
    const wanted = Number(input.value);
    onChange(Number.isInteger(wanted) && wanted > 0 ? wanted : 0);
  };
  const input = h("input", { type: "number", min: 1, max: RULES.max_quantity, step: 1, inputmode: "numeric", oninput, ...attributes });
  return input;
}

/** @param {App} app */
function lineItem({ checkout, world }, catalogue, line, at) {
  const remove = button("Remove", `remove-${at}`, "quiet");
  remove.ariaLabel = `Remove ${nameOf(catalogue, line.design)}`;
  const label = `How many: ${nameOf(catalogue, line.design)}`;
  const count = { id: `quantity-${line.id}`, "aria-label": label, value: line.quantity, disabled: line.state !== "chosen" };
  const quantity = quantityInput(count, (wanted) => checkout.setQuantity(line.id, wanted));
  remove.addEventListener("click", () => checkout.remove(line.id));
  const cost = line.price ? `, ${price(line.price * BigInt(line.quantity), world)}` : "";
  const isUnconfirmed = line.state === "pending" && !checkout.isPaying;
  const notes = [
    isUnconfirmed ? h("span", { class: "hint" }, "Its payment is not confirmed yet.") : null,
    line.obstacle ? h("strong", { class: "obstacle" }, `${OBSTACLES[line.obstacle](line.stock)}, so it is left out.`) : null,
  ];
  const attributes = { "data-line": line.id, "data-state": line.state, "data-obstacle": line.obstacle };
  return h("li", attributes, h("div", {}, describe(catalogue, line), cost, notes), quantity, remove);
}
