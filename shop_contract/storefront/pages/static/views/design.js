// The catalogue as a workbench: choose shape, size and scent, see candle and price, buy.

import { inBasket, keepBasket } from "../basket.js";
import { button, field, h, heading, renew } from "../dom.js";
import { candle, nameOf } from "../candle.js";
import { familiar, price } from "../money.js";
import { MAX_TEXT_BYTES } from "../delivery.js";
import { OutcomeUnknown, Refused } from "../errors.js";
import RULES from "../rules.js";
import { PURCHASES, SEEN } from "../words.js";
import { arrival, keepAddress } from "./orders.js";
import { openPurchases } from "./open.js";

const KINDS = [
  ["shape", "shapes", "Shape"],
  ["size", "sizes", "Size"],
  ["scent", "scents", "Scent"],
];
const MAX_BASKET = 16; // kinds that the shop takes at once
const chosen = { shape: 0, size: 0, scent: 0, quantity: 1, address: "" };

export async function designView(app) {
  const { world } = app;
  const read = [
    world.catalogue(),
    world.account(),
    world.who && world.hasProfile(),
    world.feeFor(),
    !world.who && world.givesMoney(), // then a stranger can buy all the same
  ];
  let [catalogue, account, hasProfile, feeFor, canPlay] = await Promise.all(read);
  const open = openPurchases(app, account, catalogue, ({ design, quantity }) => {
    Object.assign(chosen, design, { quantity });
    app.refresh();
  });
  for (const [kind, names] of KINDS) {
    if (chosen[kind] >= catalogue[names].length) chosen[kind] = 0;
  }
  const picture = h("div", { class: "picture" });
  const cost = h("output", { class: "price", id: "price" });
  const stock = h("p", { class: "stock", id: "stock" });
  const total = h("dl", { class: "facts total", id: "total" });
  const buy = h("button", { type: "submit", id: "buy" });
  const add = button("Put it into the basket", "add", "quiet");
  const basket = h("section", { id: "basket", "aria-label": "Basket", tabindex: -1 });

  const update = () => {
    const sku = find(catalogue, chosen);
    picture.replaceChildren(candle(catalogue, chosen));
    const isSold = sku.price > 0n;
    cost.textContent = isSold
      ? `${price(sku.price, world)} each`
      : "not for sale at the moment";
    stock.textContent = isSold ? stockWords(sku.stock) : "";
    total.replaceChildren(...(isSold ? sum(world, feeFor, [{ ...chosen, sku }]) : []));
    const obstacle = catalogue.paused
      ? "paused"
      : !isSold
        ? "not-for-sale"
        : !sku.stock
          ? "sold-out"
          : null;
    const [offer, who] = basket.hidden ? ["order", account] : ["alone", account ?? canPlay];
    showOffer(buy, obstacle ?? offerTo(world, who, canPlay, offer));
    buy.classList.toggle("primary", basket.hidden);
    const isBusy = buy.hasAttribute("aria-busy");
    buy.disabled = add.disabled = isBusy || obstacle !== null;
  };
  const poll = async () => {
    const before = find(catalogue, chosen).price;
    catalogue = await world.catalogue(chosen);
    if (find(catalogue, chosen).price !== before)
      app.say("price-changed", "The price has changed.");
    update();
    if (!buy.hasAttribute("aria-busy")) await open.findOut(); // it answers that itself
  };
  const order = (control, wanted, onPlaced) =>
    app.attempt(control, () =>
      placeAll(app, { catalogue, hasProfile, open, canPlay, wanted, onPlaced }),
    );
  const showBasket = () => {
    const wanted = sold(world, catalogue);
    basket.hidden = !wanted.length;
    update();
    const all = button("", "buy-basket", "primary");
    showOffer(all, offerTo(world, account ?? canPlay, canPlay, "basket"));
    all.addEventListener("click", async () => {
      await order(all, wanted, () => {
        keepBasket(world, []);
        showBasket();
      });
    });
    const items = wanted.map((item, at) => {
      const remove = button("Remove", `remove-${at}`, "quiet");
      remove.addEventListener("click", () => {
        keepBasket(
          world,
          wanted.filter((other) => other !== item),
        );
        showBasket();
      });
      return h("li", {}, `${item.quantity} × ${nameOf(catalogue, item)} `, remove);
    });
    const sums = h("dl", { class: "facts total" }, sum(world, feeFor, wanted));
    const note = h("p", { class: "hint" }, BASKET_WORDS);
    renew(basket, h("h2", {}, "Your basket"), h("ul", {}, items), sums, all, note);
  };
  add.addEventListener("click", () =>
    app.attempt(add, async () => {
      checkQuantity(chosen.quantity);
      const wanted = sold(world, catalogue);
      const same = wanted.find((item) => KINDS.every(([kind]) => item[kind] === chosen[kind]));
      if (same) same.quantity += chosen.quantity;
      else wanted.push({ ...chosen });
      if (wanted.length > MAX_BASKET) throw new Error(`a basket holds ${MAX_BASKET} kinds`);
      keepBasket(world, wanted);
      showBasket();
      const what = `${chosen.quantity} × ${nameOf(catalogue, chosen)}`;
      app.say("in-basket", `${what}: in your basket.`, "good");
      basket.scrollIntoView({ block: "nearest" });
    }),
  );

  const form = h(
    "form",
    {
      class: "workbench",
      novalidate: true,
      onsubmit: (event) => {
        event.preventDefault();
        order(buy, [{ ...chosen, sku: find(catalogue, chosen) }]);
      },
    },
    h("div", { class: "stand" }, picture, cost, stock),
    h(
      "div",
      { class: "choices" },
      KINDS.map(([kind, names, title]) => choice(catalogue, kind, names, title, update)),
      quantityField(update),
      addressField(world, hasProfile),
      total,
      h("div", { class: "buttons" }, buy, add),
      basket,
      account ? null : strangerWords(app, canPlay),
      h("p", { class: "hint" }, promise(world, world.isPlay || canPlay)),
    ),
  );
  showBasket();
  return Object.assign([heading("design", "Choose a candle"), open.part, form], { poll });
}

const BASKET_WORDS =
  "You pay for all of it at once. Each kind of candle gets an order number of its own, and can be cancelled without the others.";

const PAYING = {
  play: "You pay with play money, which is worth nothing.",
  chain: "You pay with cryptocurrency (ETH).",
  central: "No card or bank is asked: the shop notes the price in your account.",
};

// How one pays, and what becomes of the money.
function promise({ kind }, isPlay) {
  return `${PAYING[isPlay ? "play" : kind]} The shop gets the money only after delivery. You can cancel until it begins to make your candle, and if it misses a day that your order's page names, a button there gives you back what the candle cost. An order counts as soon as you see its number. ${SEEN[kind]}`;
}

// What a button to order says.
const OFFERS = {
  order: "Order and pay",
  alone: "Order this candle alone",
  basket: "Order and pay for everything",
  play: "Order with play money",
  "choose-payment": "Choose how to pay",
  "sign-in": "Sign in to order",
  paused: "The shop takes no orders at the moment",
  "not-for-sale": "Choose another candle",
  "sold-out": "Sold out: choose another candle",
};

function showOffer(control, offer) {
  control.textContent = OFFERS[offer];
  control.dataset.offer = offer;
}

const offerTo = (world, account, canPlay, offer) =>
  account ? offer : canPlay ? "play" : world.kind === "chain" ? "choose-payment" : "sign-in";

const strangerWords = (app, canPlay) =>
  h(
    "p",
    { class: "hint" },
    canPlay
      ? ["Or ", app.signIn("pay with cryptocurrency")]
      : app.signIn(app.world.kind === "chain" ? "Choose how to pay" : "Sign in or register"),
    canPlay ? "." : ": your candle stays chosen.",
  );

// What is paid in all, in money that one knows, and when the candles come.
function sum(world, feeFor, wanted) {
  const candles = wanted.reduce(
    (all, { sku, quantity }) => all + sku.price * BigInt(quantity),
    0n,
  );
  const fees = feeFor(wanted.length);
  const total = price(candles + fees, world);
  const kinds = wanted.length > 1 ? ` for ${wanted.length} kinds of candles` : "";
  const fee = `with a payment fee of ${familiar(fees, world)}${kinds}, which is not refunded`;
  const rows = [
    ["In all", fees > 0n ? `about ${total}, ${fee}` : total],
    ["Should arrive", arrival(world, Date.now() / 1000, LONGEST_S)],
  ];
  return rows.flatMap(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]);
}

const LONGEST_S = Object.values(RULES.windows_s).reduce((all, each) => all + each);

// The basket with its prices; what is sold no more falls out.
const sold = (world, catalogue) =>
  inBasket(world)
    .map((item) => ({ ...item, sku: find(catalogue, item) }))
    .filter(({ sku }) => sku.price > 0n);

function choice(catalogue, kind, names, title, update) {
  const options = catalogue[names].map((name, at) => {
    const id = `${kind}-${at}`;
    const input = h("input", {
      type: "radio",
      name: kind,
      id,
      value: at,
      checked: chosen[kind] === at,
      onchange: () => {
        chosen[kind] = at;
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
  const input = h("input", {
    type: "number",
    id: "quantity",
    min: 1,
    max: RULES.max_quantity,
    step: 1,
    value: chosen.quantity,
    inputmode: "numeric",
    oninput: () => {
      const wanted = Number(input.value);
      chosen.quantity = Number.isInteger(wanted) && wanted > 0 ? wanted : 0;
      update();
    },
  });
  return field("How many", input);
}

function addressField({ demonstration }, hasProfile) {
  const area = h("textarea", {
    id: "address",
    rows: 3,
    autocomplete: "street-address",
    oninput: () => {
      chosen.address = area.value;
    },
  });
  area.value = chosen.address;
  const hints = [
    "Only the shop can read it.",
    hasProfile && "Leave it empty to use the address in your account.",
    demonstration && "This shop is a demonstration: it sends nothing, and any address will do.",
  ];
  return field("Delivery address", area, hints.filter(Boolean).join(" "));
}

function checkQuantity(quantity) {
  if (!quantity) throw named("zero_quantity");
  if (quantity > RULES.max_quantity) throw named("quantity_too_large");
}

// Orders what is wanted, all of it or nothing, and pays once whatever becomes of an answer.
async function placeAll(app, { catalogue, hasProfile, open, canPlay, wanted, onPlaced }) {
  const { world } = app;
  // No address is asked before that: it may be in the account.
  if (!world.who && !canPlay)
    return document.querySelector("form.workbench a[href='#account']").click();
  const address = chosen.address.trim();
  if (new TextEncoder().encode(address).length > MAX_TEXT_BYTES)
    throw named("delivery_too_long");
  if (!address && !hasProfile) throw named("missing_delivery");
  wanted.forEach(({ quantity }) => checkQuantity(quantity));
  if (!world.who) {
    await world.useDemoKey();
    open = openPurchases(app, await world.account(), catalogue);
  }
  let placed;
  try {
    const purchases = wanted.map(({ sku, quantity, shape, size, scent }) => {
      return { design: { shape, size, scent }, quantity, price: sku.price };
    });
    if (open.purchases.hindering(...purchases).length) await open.findOut(true);
    placed = await open.purchases.buyAll(purchases, address);
  } catch (error) {
    if (error instanceof OutcomeUnknown) error.words = PURCHASES.unknown;
    open.show();
    open.part.scrollIntoView({ block: "nearest" });
    throw error;
  }
  placed.forEach(({ id }) => keepAddress(world, id, address));
  onPlaced?.();
  const isRead = () => placed.forEach(({ reference }) => open.purchases.forget(reference));
  const [{ id, isOld }] = placed;
  const what = wanted
    .map((item) => `${item.quantity} × ${nameOf(catalogue, item)}`)
    .join(", ");
  const ids = new Intl.ListFormat("en").format(placed.map((each) => String(each.id)));
  const orders = placed.length > 1 ? `Orders ${ids} are` : `Order ${id} is`;
  const once = isOld ? " It had been placed before, and is paid once." : "";
  app.say("placed", `Thank you! ${orders} placed: ${what}.${once}`, "good");
  chosen.address = "";
  await app.go(placed.length > 1 ? "#orders" : `#order/${id}`, isRead);
}

export function find(catalogue, { shape, size, scent }) {
  const found = catalogue.skus.find(
    (sku) => sku.shape === shape && sku.size === size && sku.scent === scent,
  );
  return found ?? { shape, size, scent, price: 0n, stock: 0 };
}

function stockWords(stock) {
  if (stock === 0) return "sold out";
  return stock < 20 ? `only ${stock} more can be made` : "made for you once you order";
}

const named = (reason) => new Refused(reason, reason);
