// The catalogue as a workbench: choose shape, size and scent, see the candle and its price, and
// order it alone or with the basket.

/** @import { App, Catalogue } from "../types.js" */

import { candle } from "../candle.js";
import { find } from "../catalogue.js";
import { MAX_TEXT_BYTES } from "../delivery.js";
import { button, field, h, heading, renew } from "../dom.js";
import { draft, drafted, setDraft } from "../drafts.js";
import { logUnexpected, NoAnswer, OutcomeUnknown, refusal } from "../errors.js";
import { approximate, price } from "../money.js";
import { inBackground } from "../presses.js";
import RULES from "../rules.js";
import { explain, PURCHASES, SEEN } from "../words.js";
import { basketPart, describe, obstacleTo, pricedLines, quantityInput } from "./basket.js";
import { openPurchases, orderNames, reviewRetry } from "./open.js";
import { arrival } from "./orders.js";

const KINDS = [
  ["shape", "shapes", "Shape"],
  ["size", "sizes", "Size"],
  ["scent", "scents", "Scent"],
];
// Refusals that mean the page showed an outdated catalogue.
const OUTDATED = ["price_above_maximum", "wrong_payment", "out_of_stock", "not_for_sale", "paused"];
const FIRST_CHOICE = { shape: 0, size: 0, scent: 0, quantity: 1 };

const chosen = () => draft("candle") ?? FIRST_CHOICE;

const choose = (changes) => setDraft("candle", { ...chosen(), ...changes });

// Browsing needs only the catalogue, which an edge still has during an outage.
function falseWithoutAnswer(error) {
  if (error instanceof NoAnswer) return false;
  throw error;
}

/** @param {App} app */
export async function designView(app) {
  const { world } = app;
  const [catalogue, hasProfile, canPlay] = await Promise.all([
    world.catalogue(),
    Boolean(world.who) && world.hasProfile().catch(falseWithoutAnswer),
    !world.who && world.givesMoney(),
    world.readGasPrice(),
  ]);
  for (const [kind, names] of KINDS) {
    if (chosen()[kind] >= catalogue[names].length) choose({ [kind]: 0 });
  }
  const bench = new Workbench(app, catalogue, { hasProfile, canPlay });
  const parts = [heading("design", "Choose a candle"), bench.open.part, bench.form()];
  return Object.assign(parts, {
    poll: () => bench.poll(),
    redraw: () => bench.redraw(),
    isStale: () => bench.isStale,
  });
}

class Workbench {
  #app;
  #catalogue;
  #facts;
  #basket;
  #lines = []; // The basket lines that the pay button stands for, as they are shown.
  #picture = h("div", { class: "picture" });
  #cost = h("output", { class: "price", id: "price" });
  #stock = h("p", { class: "stock", id: "stock" });
  #total = h("dl", { class: "facts total", id: "total" });
  #buy = button("", "buy");
  #add = button("Add to basket", "add", "quiet");

  /**
   * @param {App} app
   * @param {Catalogue} catalogue
   * @param {{hasProfile: boolean, canPlay: boolean}} facts
   */
  constructor(app, catalogue, facts) {
    this.#app = app;
    this.#catalogue = catalogue;
    this.#facts = facts;
    this.#basket = basketPart(app);
    this.open = openPurchases(app, catalogue, ({ design, quantity }) => {
      choose({ ...design, quantity });
      app.refresh();
    });
    const { pay } = this.#basket;
    this.#buy.addEventListener("click", () => this.#pay(this.#buy, [this.#single()]));
    this.#add.addEventListener("click", () => app.attempt(this.#add, () => this.#addToBasket()));
    pay.addEventListener("click", () => this.#pay(pay, this.#lines));
  }

  get isStale() {
    return Boolean(this.#catalogue.isStale);
  }

  // The form has no submit button, so that Enter in a field never pays.
  form() {
    const { world } = this.#app;
    const { hasProfile, canPlay } = this.#facts;
    const redraw = () => this.redraw();
    return h(
      "form",
      { class: "workbench", novalidate: true, onsubmit: (event) => event.preventDefault() },
      h("div", { class: "stand" }, this.#picture, this.#cost, this.#stock),
      h(
        "div",
        { class: "choices" },
        KINDS.map(([kind, names, title]) => choice(this.#catalogue, kind, names, title, redraw)),
        quantityField(redraw),
        addressField(world, hasProfile),
        this.#total,
        h("div", { class: "buttons" }, this.#buy, this.#add),
        this.#basket.part,
        world.who ? null : strangerWords(this.#app, canPlay),
        h("p", { class: "hint" }, promise(world, world.isPlay || canPlay)),
      ),
    );
  }

  #single() {
    const { quantity, ...design } = chosen();
    return { design, quantity, price: find(this.#catalogue, design).price };
  }

  redraw() {
    const { world, checkout } = this.#app;
    const { canPlay } = this.#facts;
    const catalogue = this.#catalogue;
    const sku = find(catalogue, chosen());
    renew(this.#picture, candle(catalogue, chosen()));
    renew(this.#cost, new Text(sku.price ? `${price(sku.price, world)} each` : "not for sale at the moment"));
    renew(this.#stock, new Text(sku.price ? stockWords(sku.stock) : ""));
    renew(this.#total, sku.price ? sum(world, [this.#single()]) : []);
    const lines = pricedLines(this.#app, catalogue);
    this.#lines = lines.filter(({ obstacle }) => !obstacle);
    this.#basket.show(catalogue, lines, this.#lines.length ? sum(world, this.#lines) : []);

    const entry = world.who || canPlay ? null : world.kind === "chain" ? "choose-payment" : "sign-in";
    const obstacle = catalogue.paused ? "paused" : obstacleTo(sku, 1);
    const single = lines.length ? "alone" : world.who ? "order" : "play";
    this.#offer(this.#buy, obstacle, entry ?? single, [this.#single()]);
    this.#buy.classList.toggle("primary", !lines.length);
    this.#add.disabled = checkout.isPaying || obstacle !== null;
    const blocked = catalogue.paused ? "paused" : this.#lines.length ? null : "nothing";
    const all = this.#lines.length < lines.length ? "rest" : "basket";
    this.#offer(this.#basket.pay, blocked, entry ?? all, this.#lines);
    this.open.show();
  }

  #offer(control, obstacle, offer, wanted) {
    const words = OFFERS[obstacle ?? offer];
    if (control.textContent !== words) control.textContent = words;
    control.dataset.offer = obstacle ?? offer;
    control.dataset.pays = String(totalOf(wanted));
    control.disabled = obstacle !== null || this.#app.checkout.isPaying || control.hasAttribute("aria-busy");
  }

  async poll() {
    if (this.#app.checkout.isPaying) return;
    const repriced = await this.#reload();
    if (this.#app.checkout.isPaying) return;
    const control = this.#basket.part.hidden ? this.#buy : this.#basket.pay;
    if (repriced.length && control.isConnected)
      this.#app.announce("price-changed", `The price has changed: ${repriced.join(", ")}.`, control);
    await this.open.findOut();
  }

  // Reads the prices and stock on screen again, and returns the lines whose price has changed.
  async #reload() {
    const shown = [this.#single(), ...this.#app.checkout.basket()];
    const { world } = this.#app;
    const [catalogue] = await Promise.all([world.catalogue(shown.map(({ design }) => design)), world.readGasPrice()]);
    const isRepriced = ({ design }) => find(catalogue, design).price !== find(this.#catalogue, design).price;
    const repriced = shown.filter(isRepriced).map((line) => describe(catalogue, line));
    this.#catalogue = catalogue;
    inBackground(() => this.redraw());
    return [...new Set(repriced)];
  }

  #addToBasket() {
    const { design, quantity } = this.#single();
    checkQuantity({ quantity });
    this.#app.checkout.add(design, quantity);
    this.#app.say("in-basket", `Added to your basket: ${describe(this.#catalogue, { design, quantity })}.`, "good");
    this.#basket.part.scrollIntoView({ block: "nearest" });
  }

  #pay(control, wanted) {
    const app = this.#app;
    // Signing in comes before the address, which the account may already have.
    if (!app.world.who && !this.#facts.canPlay) return app.signIn("").click();
    app.attempt(control, async () => {
      const address = (draft("address") ?? "").trim();
      if (new TextEncoder().encode(address).length > MAX_TEXT_BYTES) throw refusal("delivery_too_long");
      if (!address && !this.#facts.hasProfile) throw refusal("missing_delivery");
      wanted.forEach(checkQuantity);
      const { who } = app.world;
      const placed = await app.checkout.pay(wanted, address).catch(async (error) => {
        throw await this.#explained(error, wanted);
      });
      if (!who || who === app.world.who) await this.#thank(control, wanted, placed, address);
    });
  }

  // Brings the page up to date after a failed payment, and names the lines at fault in the error.
  async #explained(error, wanted) {
    if (error instanceof OutcomeUnknown) error.words = PURCHASES.unknown;
    if (wanted[0].id && error.reason === "out_of_stock") error.fields = []; // Not the quantity field.
    if (OUTDATED.includes(error.reason)) {
      await this.#app.world.contract?.state.renew();
      await this.#reload().catch(logUnexpected);
      const isAtFault = (line) => {
        const sku = find(this.#catalogue, line.design);
        return sku.price !== line.price || obstacleTo(sku, line.quantity);
      };
      const names = wanted.filter(isAtFault).map((line) => describe(this.#catalogue, line));
      if (names.length) error.words = `${explain(error).words} This concerns ${names.join(", ")}.`;
    }
    return error;
  }

  async #thank(control, wanted, { orders: paid, isOld, isRetry }, address) {
    const app = this.#app;
    const review = isRetry ? await reviewRetry(app, this.#catalogue, control, paid, address) : { others: [], words: "" };
    const orders = [...paid, ...review.others.map(({ order }) => order)];
    if (review.isDeclined) {
      app.checkout.acknowledge(orders);
      return app.say("address-kept", review.words);
    }
    const what = [...wanted, ...review.others].map((line) => describe(this.#catalogue, line)).join(", ");
    const subject = `${orderNames(orders, "Order")} ${orders.length > 1 ? "are" : "is"}`;
    const once = isOld ? " It had been placed before, and is paid only once." : "";
    app.say("placed", `Thank you! ${subject} placed: ${what}.${once}${review.words}${await app.feeWords()}`, review.isWarning ? "bad" : "good");
    // The address stays for the lines that are still in the basket.
    if (!app.checkout.basket().length) setDraft("address", undefined);
    await app.go(orders.length > 1 ? "#orders" : `#order/${orders[0]}`, () => app.checkout.acknowledge(orders));
  }
}

const PAYING = {
  play: "You pay with play money, which is worth nothing.",
  chain: "You pay with cryptocurrency (ETH).",
  central: "No card or bank is involved: the shop charges the price to your account.",
};

// How the shopper pays, and what happens to the money.
function promise({ kind }, isPlay) {
  return `${PAYING[isPlay ? "play" : kind]} The shop gets the money only after delivery. You can cancel until it starts making your candle. If it misses a deadline, you can get back what the candle cost on your order's page. An order counts as soon as you see its number. ${SEEN[kind]}`;
}

// The labels of the pay buttons.
const OFFERS = {
  order: "Order and pay",
  alone: "Order and pay for just this candle",
  basket: "Order and pay for everything",
  rest: "Order and pay for the rest",
  nothing: "Nothing here can be ordered",
  play: "Order with play money",
  "choose-payment": "Choose how to pay",
  "sign-in": "Sign in to order",
  paused: "The shop is not taking orders at the moment",
  "not-for-sale": "Choose another candle",
  "sold-out": "Sold out: choose another candle",
};

const strangerWords = (app, canPlay) =>
  h(
    "p",
    { class: "hint" },
    canPlay
      ? ["Or ", app.signIn("pay with cryptocurrency")]
      : app.signIn(app.world.kind === "chain" ? "Choose how to pay" : "Sign in or register"),
    canPlay ? "." : ". Your choice is kept.",
  );

const totalOf = (wanted) => wanted.reduce((all, line) => all + line.price * BigInt(line.quantity), 0n);

// The total in the display currency, and when the candles should arrive.
function sum(world, wanted) {
  const candles = totalOf(wanted);
  const fees = world.feeFor("place", wanted.length);
  const total = price(candles, world, [fees]);
  const kinds = wanted.length > 1 ? ` for ${wanted.length} kinds of candles` : "";
  const fee = `with a payment fee of ${approximate(fees, world)}${kinds}, which is not refunded`;
  const rows = [
    ["Total", fees > 0n ? `about ${total}, ${fee}` : total],
    ["Should arrive", arrival(world, Date.now() / 1000, LONGEST_S)],
  ];
  return rows.flatMap(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]);
}

const LONGEST_S = Object.values(RULES.windows_s).reduce((all, each) => all + each);

function choice(catalogue, kind, names, title, update) {
  const options = catalogue[names].map((name, at) => {
    const id = `${kind}-${at}`;
    const input = h("input", {
      type: "radio",
      name: kind,
      id,
      value: at,
      checked: chosen()[kind] === at,
      onchange: () => {
        choose({ [kind]: at });
        update();
      },
    });
    const look = { shape: 0, size: 1, scent: 0, [kind]: at };
    const drawn = candle(catalogue, look, { label: false, lit: false });
    return h(
      "div",
      { class: "option" },
      input,
      h("label", { for: id }, drawn, h("span", {}, name)),
    );
  });
  return h("fieldset", {}, h("legend", {}, title), h("div", { class: "options" }, options));
}

function quantityField(update) {
  const input = quantityInput({ id: "quantity", value: chosen().quantity }, (quantity) => {
    choose({ quantity });
    update();
  });
  return field("How many", input);
}

function addressField({ demonstration }, hasProfile) {
  const area = drafted(h("textarea", { id: "address", rows: 3, autocomplete: "street-address" }));
  const hints = [
    "Only the shop can read it.",
    hasProfile && "Leave it empty to use the address in your account, even if you change that before shipping.",
    demonstration && "This shop is a demonstration: it sends nothing, so any address will do.",
  ];
  return field("Delivery address", area, hints.filter(Boolean).join(" "));
}

// `id` names a basket line, which has its own field.
function checkQuantity({ id = undefined, quantity }) {
  if (quantity && quantity <= RULES.max_quantity) return;
  throw Object.assign(refusal(quantity ? "quantity_too_large" : "zero_quantity"), { fields: id && [`quantity-${id}`] });
}

function stockWords(stock) {
  if (stock === 0) return "sold out";
  return stock < 20 ? `only ${stock} more can be made` : "made for you once you order";
}
