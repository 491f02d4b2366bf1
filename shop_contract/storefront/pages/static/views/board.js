// The owner's board, also for moulder and courier: queues, stock, prices, addresses.

import { button, field, h, heading, isBusy, renew } from "../dom.js";
import { allowedActions } from "../actions.js";
import { equal } from "../bytes.js";
import { openingKey } from "../delivery.js";
import { OutcomeUnknown } from "../errors.js";
import { familiar, parsed, plain } from "../money.js";
import { actionButton, FOLLOW_MS, moreButton, orderCard, signInFirst } from "./orders.js";
import { explain } from "../words.js";
import { find } from "./design.js";

const QUEUES = [
  ["paid", "To mould"],
  ["moulding", "To ship"],
  ["shipped", "On the way"],
];
const STAFF_ACTIONS = ["mould", "ship", "deliver", "refund", "release", "expire"];
const pages = { paid: 1, moulding: 1, shipped: 1 }; // of each queue that are shown
const UNIT = 10n ** 18n; // an ether, or a coin
let shelf = 0; // the shape whose stock and prices are shown
const opened = new Set(); // orders whose address is shown
let key = null; // the shop's private delivery key, in this tab's memory only

export async function boardView(app) {
  const account = await app.world.account();
  const title = heading("board", "The shop's board");
  if (!account) return [title, signInFirst(app)];
  if (!account.roles.length) {
    const words = "This is for the owner, the moulder and the courier.";
    return [title, h("p", { class: "notice", id: "staff-only" }, words)];
  }
  const isOwner = account.roles.includes("owner");
  const catalogue = await app.world.catalogue();
  const queues = h("div", { class: "queues" });
  const opening = h("div", {});
  let [seen, before, found, paused] = [null, "", [], catalogue.paused];
  // Follows the orders and the pause while the board is shown.
  const follow = async () => {
    const stamp = await app.world.stamp();
    const now = await app.world.now();
    const isChanged = stamp !== seen;
    if (isChanged) {
      const asked = QUEUES.map(([status]) => app.world.board(status, pages[status]));
      found = await Promise.all(asked);
      ({ paused } = await app.world.catalogue({ shape: 0, size: 0, scent: 0 }));
      seen = stamp;
    }
    const possible = found.map(({ orders }) =>
      orders.map((order) => [order.id, ...allowedActions(order, account, now)].join()),
    );
    const state = JSON.stringify([paused, possible]);
    if (state === before) {
      // An address may have changed. Buttons stay, or a click on one would be lost.
      for (const order of isChanged ? found.flatMap(({ orders }) => orders) : [])
        showAgain(app, order, queues.querySelector(`[data-address="${order.id}"]`));
      return;
    }
    before = state;
    const parts = QUEUES.map(([status, name], at) =>
      queue(app, { catalogue, account, now, status, name, ...found[at] }),
    );
    renew(queues, parts);
    if (isOwner) renew(opening, pausePart(app, paused));
  };
  await follow();
  const poll = () => isBusy() || follow();
  const parts = [
    title,
    queues,
    await keyPart(app, isOwner),
    opening,
    isOwner ? shelfPart(app, catalogue) : null,
  ];
  return Object.assign(parts, { poll, pollMs: FOLLOW_MS });
}

function queue(app, { catalogue, account, now, status, name, orders, more }) {
  const items = orders.map((order) => {
    const allowed = allowedActions(order, account, now);
    const buttons = STAFF_ACTIONS.filter((action) => allowed.includes(action)).map((action) =>
      actionButton(app, order, action),
    );
    const place = h("p", { class: "address", "data-address": order.id });
    if (key) buttons.push(addressButton(app, order, place));
    return orderCard(app, catalogue, order, h("div", { class: "buttons" }, buttons), place);
  });
  const id = `queue-${name.toLowerCase().replaceAll(" ", "-")}`;
  return h(
    "section",
    { "aria-labelledby": id, "data-queue": status },
    h("h2", { id }, `${name} (${orders.length}${more ? " or more" : ""})`),
    items.length ? h("ul", { class: "cards" }, items) : h("p", { class: "hint" }, "Nothing."),
    more ? moreButton(app, `more-${status}`, "Show more", () => (pages[status] += 1)) : null,
  );
}

function addressButton(app, order, place) {
  const show = button("Show the address", `address-${order.id}`, "quiet");
  show.addEventListener("click", () => app.attempt(show, () => showAddress(app, order, place)));
  showAgain(app, order, place);
  return show;
}

async function showAddress(app, order, place) {
  const address = await app.world.addressOf(order, key);
  if (place.textContent !== address) place.textContent = address; // it may be selected
  opened.add(order.id);
}

// One that cannot be read any more is not left standing: it may be the old one.
function showAgain(app, order, place) {
  if (!opened.has(order.id)) return;
  showAddress(app, order, place).catch(() => {
    opened.delete(order.id);
    place.textContent = "";
  });
}

const KEY_STATES = {
  unpublished: "Customers cannot enter an address yet: the shop has no key for that.",
  current: "Each order has a button that shows its address.",
  old: "This key opens older addresses only: for new ones the shop uses another.",
  locked: "They are locked. Choose the shop's key file to read them: it never leaves this tab.",
};

async function keyPart(app, isOwner) {
  const published = await app.world.deliveryKey();
  const file = h("input", { type: "file", id: "delivery-key", accept: ".pem" });
  file.addEventListener("change", () =>
    app.attempt(file, async () => {
      key = await openingKey(await file.files[0].text());
      await app.done("key-loaded", "You can read addresses in this tab now, until you close it.");
    }),
  );
  const isOurs = key && equal(key.publicBytes, published);
  const publish = button("Use this key for new addresses", "publish-key", "quiet");
  publish.addEventListener("click", () =>
    app.attempt(publish, async () => {
      await app.world.publishDeliveryKey(key.publicBytes);
      const words = "This key opens the addresses that customers enter from now on.";
      await app.done("key-published", words);
    }),
  );
  const state = !published.length ? "unpublished" : isOurs ? "current" : key ? "old" : "locked";
  const canPublish = isOwner && key && !isOurs && app.world.publishDeliveryKey;
  return h(
    "section",
    { class: "panel" },
    h("h2", {}, "Delivery addresses"),
    h("p", { id: "key-state", "data-state": state }, KEY_STATES[state]),
    field("Key file (delivery.pem)", file),
    canPublish ? publish : null,
  );
}

function pausePart(app, paused) {
  const toggle = button(paused ? "Take orders again" : "Take no new orders", "pause", "quiet");
  toggle.addEventListener("click", () =>
    app.change(toggle, async () => {
      await app.world.setPaused(!paused);
      if (paused) await app.done("shop-opened", "The shop is open.");
      else await app.done("shop-paused", "The shop is paused.");
    }),
  );
  const state = paused
    ? "The shop takes no new orders. Everything else goes on."
    : "The shop takes orders.";
  return h(
    "section",
    { class: "panel" },
    h("h2", {}, "Open or closed"),
    h("p", { id: "open-state" }, state),
    toggle,
  );
}

function shelfPart(app, catalogue) {
  if (shelf >= catalogue.shapes.length) shelf = 0;
  const select = h(
    "select",
    {
      id: "shelf",
      onchange: () => {
        shelf = Number(select.value);
        app.refresh();
      },
    },
    catalogue.shapes.map((name, at) =>
      h("option", { value: at, selected: at === shelf }, name),
    ),
  );
  const rows = catalogue.sizes.flatMap((size, s) =>
    catalogue.scents.map((scent, c) => {
      const sku = find(catalogue, { shape: shelf, size: s, scent: c });
      const name = `${size}, ${scent}`;
      const price = h("input", {
        value: plain(sku.price),
        inputmode: "decimal",
        "aria-label": `Price, ${name}`,
        id: `price-${s}-${c}`,
      });
      const change = h("input", {
        value: "0",
        inputmode: "numeric",
        "aria-label": `Add to stock, ${name}`,
        id: `stock-${s}-${c}`,
      });
      const row = h(
        "tr",
        {},
        h("th", { scope: "row" }, name),
        h("td", {}, price),
        h("td", {}, String(sku.stock)),
        h("td", {}, change),
      );
      return { row, name, sku, price, change };
    }),
  );
  const save = h(
    "button",
    { type: "submit", id: "save-shelf", class: "primary" },
    "Save what has changed",
  );
  const onsubmit = (event) => {
    event.preventDefault();
    app.change(save, () => saveShelf(app, rows));
  };
  const { world } = app;
  const rate = world.rate ? ` Customers see a price of 1 as ${familiar(UNIT, world)}.` : "";
  const head = ["Size and scent", `Price (${world.unit})`, "In stock", "Add"].map((name) =>
    h("th", { scope: "col" }, name),
  );
  return h(
    "form",
    { class: "panel", onsubmit },
    h("h2", {}, "Stock and prices"),
    field("Shape", select),
    h(
      "div",
      { class: "wide", tabindex: 0, role: "region", "aria-label": "Stock and prices" },
      h(
        "table",
        {},
        h("thead", {}, h("tr", {}, head)),
        h(
          "tbody",
          {},
          rows.map(({ row }) => row),
        ),
      ),
    ),
    h(
      "p",
      { class: "hint" },
      `Price 0 ends the sale. A negative number takes candles off the shelf.${rate}`,
    ),
    save,
  );
}

async function saveShelf(app, rows) {
  const prices = [];
  const stocks = [];
  for (const { sku, price, change } of rows) {
    const { shape, size, scent } = sku;
    const wanted = parsed(price.value);
    if (wanted !== sku.price) prices.push({ shape, size, scent, price: wanted });
    if (!/^[+-]?\d{1,10}$/.test(change.value.trim()))
      throw new Error("stock changes by a whole number");
    const added = Number(change.value);
    if (added) stocks.push({ shape, size, scent, change: added });
  }
  if (prices.length) await app.world.setPrices(prices);
  if (stocks.length) {
    try {
      await addStock(app, stocks, rows);
    } catch (error) {
      if (!prices.length) throw error;
      await app.refresh(); // shows the new prices
      const { words } = explain(error);
      error.words = `The prices are saved, the stock is not. ${words}`;
      throw error;
    }
  }
  const saved = [prices.length && "prices", stocks.length && "stock"].filter(Boolean);
  if (saved.length) await app.done("shelf-saved", `Saved: ${saved.join(" and ")}.`);
  else app.say("shelf-unchanged", "Nothing has changed.");
}

// Unlike a price, a change of stock counts again when it is sent again.
async function addStock(app, stocks, rows) {
  try {
    await app.world.adjustStock(stocks);
  } catch (error) {
    if (error instanceof OutcomeUnknown) {
      const asked = rows
        .filter(({ change }) => Number(change.value))
        .map(({ name, sku, change }) => `${name}: ${sku.stock} and ${change.value}`);
      const late = app.world.kind === "chain" ? " It may still change a little later." : "";
      error.words = `It is not known whether the stock was changed (${asked.join("; ")}). Compare it with what is in stock now before you add anything again.${late}`;
    }
    throw error;
  }
}
