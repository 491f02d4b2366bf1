// The staff's board: queues, finished orders, addresses, and for the owner prices and stock.

/** @import { App } from "../types.js" */

import { allowedActions } from "../actions.js";
import { equal } from "../bytes.js";
import { openingKey } from "../delivery.js";
import { button, field, folded, h, heading, isBusy, renew } from "../dom.js";
import { logUnexpected, refusal } from "../errors.js";
import { feeNote } from "../money.js";
import { inBackground } from "../presses.js";
import { explain } from "../words.js";
import { actionButton, FOLLOW_MS, moreButton, orderCard, searchingHint, signInFirst } from "./orders.js";
import { shelfPart } from "./shelf.js";

const QUEUES = [
  ["paid", "To mould"],
  ["moulding", "To ship"],
  ["shipped", "On the way"],
];
const STAFF_ACTIONS = ["mould", "ship", "deliver", "refund", "release", "expire"];
const pages = { paid: 1, moulding: 1, shipped: 1, finished: 1 }; // Pages shown of each list.
const addresses = new Map(); // By order id: the addresses that are shown, or why they cannot be.
let showsFinished = false;
let key = null; // The shop's private delivery key, which is only ever in this tab's memory.

export function forgetBoard() {
  key = null;
  showsFinished = false;
  addresses.clear();
}

/** @param {App} app */
export async function boardView(app) {
  const account = await app.world.account();
  const title = heading("board", "The shop's board");
  if (!account) return [title, signInFirst(app)];
  if (!account.roles.length) {
    const words = "This page is only for the shop's owner, moulders and couriers.";
    return [title, h("p", { class: "notice", id: "staff-only" }, words)];
  }
  const isOwner = account.roles.includes("owner");
  const [catalogue] = await Promise.all([app.world.catalogue(), app.world.readGasPrice()]);
  const queues = h("div", { class: "queues" });
  const opening = h("div", {});
  const shelf = isOwner ? shelfPart(app, catalogue) : null;
  const finished = finishedPart(app, catalogue);
  let [seen, before, found, paused] = [null, "", [], catalogue.paused];
  // Follows orders, stock, prices and the pause while the board is shown.
  const follow = async () => {
    const stamp = await app.world.stamp();
    const now = await app.world.now();
    const isChanged = stamp !== seen;
    if (isChanged) {
      const asked = QUEUES.map(([status]) => app.world.board(status, pages[status]));
      found = await Promise.all(asked);
      const newer = await app.world.catalogue(shelf?.designs ?? []);
      paused = newer.paused;
      inBackground(() => shelf?.show(newer));
      await finished.follow();
      await Promise.all(found.flatMap(({ orders }) => orders).map((order) => readAddressAgain(app, order)));
      seen = stamp;
    }
    const possible = found.map(({ orders }) =>
      orders.map((order) => [order.id, ...allowedActions(order, account, now)].join()),
    );
    const state = JSON.stringify([paused, possible, [...addresses], found.map(({ more, isSearching }) => [more, isSearching])]);
    if (state === before) return;
    before = state;
    const parts = QUEUES.map(([status, name], at) =>
      queue(app, { catalogue, account, now, status, name, ...found[at] }),
    );
    inBackground(() => {
      renew(queues, parts);
      if (isOwner) renew(opening, pausePart(app, paused));
    });
  };
  await follow();
  const poll = () => isBusy() || follow();
  const parts = [
    title,
    app.world.kind === "chain" ? h("p", { class: "hint" }, feeNote(app.world, "deliver", "Each action on an order")) : null,
    queues,
    finished.part,
    await keyPart(app, isOwner),
    opening,
    shelf?.part,
  ];
  return Object.assign(parts, { poll, pollMs: FOLLOW_MS });
}

function queue(app, { catalogue, account, now, status, name, orders, more, isSearching }) {
  const items = orders.map((order) => {
    const allowed = allowedActions(order, account, now);
    const buttons = STAFF_ACTIONS.filter((action) => allowed.includes(action)).map((action) =>
      actionButton(app, order, action),
    );
    const place = h("p", { class: "address", "data-address": order.id }, addresses.get(order.id));
    if (key) buttons.push(addressButton(app, order));
    return orderCard(app, catalogue, order, undefined, h("div", { class: "buttons" }, buttons), place);
  });
  const id = `queue-${name.toLowerCase().replaceAll(" ", "-")}`;
  return h(
    "section",
    { "aria-labelledby": id, "data-queue": status },
    h("h2", { id }, `${name} (${orders.length}${more ? " or more" : ""})`),
    cardList(status, items, isSearching),
    more && !isSearching ? moreButton(app, `more-${status}`, "Show more", () => (pages[status] += 1)) : null,
  );
}

function cardList(name, cards, isSearching) {
  const list = cards.length ? h("ul", { class: "cards", id: `cards-${name}` }, cards) : null;
  return isSearching ? [list, searchingHint()] : (list ?? h("p", { class: "hint" }, "Nothing."));
}

// Delivered, cancelled, refunded and expired orders. They are read only while the section is open.
function finishedPart(app, catalogue) {
  const list = h("div", { "data-queue": "finished" });
  const part = folded("finished", "Finished orders", list);
  let before = null;
  const follow = async () => {
    if (!showsFinished) return;
    const { orders, more, isSearching } = await app.world.finished(pages.finished);
    const ids = [more, isSearching, ...orders.map(({ id }) => id)].join();
    if (ids === before) return;
    before = ids;
    const cards = orders.map((order) => orderCard(app, catalogue, order));
    const end = more && !isSearching && moreButton(app, "more-finished", "Show older orders", () => (pages.finished += 1));
    inBackground(() => renew(list, cardList("finished", cards, isSearching), end));
  };
  part.open = showsFinished;
  part.addEventListener("toggle", () => {
    showsFinished = part.open;
    follow().catch((error) => app.fail(error));
  });
  return { part, follow };
}

function addressButton(app, order) {
  const show = button("Show the address", `address-${order.id}`, "quiet");
  show.addEventListener("click", () =>
    app.attempt(show, async () => {
      addresses.set(order.id, await app.world.addressOf(order, key));
      document.querySelector(`[data-address="${order.id}"]`)?.replaceChildren(addresses.get(order.id));
    }),
  );
  return show;
}

// An address that cannot be read again may be outdated, so the reason replaces it.
async function readAddressAgain(app, order) {
  if (!addresses.has(order.id)) return;
  const text = await app.world.addressOf(order, key).catch((error) => {
    logUnexpected(error);
    return explain(error).words;
  });
  if (key) addresses.set(order.id, text); // Without the key, its holder has signed out meanwhile.
}

const KEY_STATES = {
  unpublished: "Customers cannot enter an address yet: the shop has no key for that.",
  current: "Each order has a button that shows its address.",
  old: "The shop uses another key than the one that you chose.",
  locked: "They are locked. Choose the shop's key file to read them: it never leaves this tab.",
};

async function keyPart(app, isOwner) {
  const published = await app.world.deliveryKey();
  const file = h("input", { type: "file", id: "delivery-key", accept: ".pem" });
  file.addEventListener("change", () =>
    app.attempt(file, async () => {
      if (!file.files.length) return;
      key = await openingKey(await file.files[0].text());
      if (published.length && !equal(key.publicBytes, published)) {
        await app.refresh();
        throw refusal("other_key");
      }
      await app.done("key-loaded", "You can read addresses in this tab now, until you reload or close it.");
    }),
  );
  const isOurs = key && equal(key.publicBytes, published);
  const publish = button("Use this key for new addresses", "publish-key", "quiet");
  publish.addEventListener("click", () =>
    app.change(publish, async () => {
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
  const toggle = button(paused ? "Take orders again" : "Stop taking orders", "pause", "quiet");
  toggle.addEventListener("click", () =>
    app.change(toggle, async () => {
      await app.world.setPaused(!paused);
      if (paused) await app.done("shop-opened", "The shop is open.");
      else await app.done("shop-paused", "The shop is paused.");
    }),
  );
  const state = paused
    ? "The shop is not taking new orders. Existing orders continue."
    : "The shop is taking orders.";
  return h(
    "section",
    { class: "panel" },
    h("h2", {}, "Open or closed"),
    h("p", { id: "open-state" }, state),
    toggle,
  );
}
