// The buyer's orders: the list, and one order with its timeline.

/** @import { App } from "../types.js" */

import {
  button as plainButton,
  confirmed,
  field,
  folded,
  h,
  heading,
  isBusy,
  renew,
  time,
} from "../dom.js";
import { knownAddress } from "../addresses.js";
import { candle, nameOf } from "../candle.js";
import { familiar, price, shown } from "../money.js";
import { allowedActions, stepsAhead } from "../actions.js";
import RULES from "../rules.js";
import { ACTIONS, CONFIRMED, DONE, NEXT, NOTHING_SENT, REASONS, STATUSES, STEPS } from "../words.js";
import { openPurchases } from "./open.js";

let pages = 1; // How many pages of the buyer's orders are shown.
export const FOLLOW_MS = 1_000;
const BUYERS_ACTIONS = ["pay", "cancel", "deliver", "expire"];

/** @param {App} app */
export async function ordersView(app) {
  const account = await app.world.account();
  const title = heading("orders", "My orders");
  if (!account)
    return [title, (app.world.kind === "chain" ? noOrders : signInFirst)(app, account)];
  const catalogue = await app.world.catalogue();
  const open = openPurchases(app, catalogue);
  await open.findOut();
  const { orders, more, isSearching } = await app.world.ownOrders(pages);
  app.checkout.acknowledge(orders.map(({ id }) => id));
  open.show();
  if (!orders.length && !more) return [title, open.part, noOrders(app, account)];
  const items = orders.map((order) => orderCard(app, catalogue, order));
  const parts = [title, open.part, items.length ? h("ul", { class: "cards", id: "orders" }, items) : null];
  if (isSearching) return Object.assign([...parts, searchingHint()], { poll: () => app.refresh(), pollMs: FOLLOW_MS });
  return [...parts, more ? moreButton(app, "more", "Show older orders", () => (pages += 1)) : null];
}

export const searchingHint = () => h("p", { class: "hint", "data-searching": "" }, "Looking for older orders…");

// A button at the end of a list, which shows the list again with one more page.
export function moreButton(app, id, text, turn) {
  const button = h("button", { type: "button", class: "quiet", id }, text);
  button.addEventListener("click", () =>
    app.attempt(button, () => {
      turn();
      return app.refresh();
    }),
  );
  return h("p", {}, button);
}

export function orderCard(app, catalogue, order, ...more) {
  return h(
    "li",
    { class: `card ${order.status}`, "data-order": order.id },
    candle(catalogue, order.design, { label: false, lit: false }),
    h(
      "div",
      {},
      h("h2", {}, h("a", { href: `#order/${order.id}` }, `Order ${order.id}`)),
      h(
        "p",
        {},
        `${order.quantity} × ${nameOf(catalogue, order.design)}, ${price(order.total, app.world)}`,
      ),
      h("p", { class: "badge" }, STATUSES[order.status]),
      ...more,
    ),
  );
}

/**
 * Follows the order while it is shown, and offers only the actions that are possible now.
 * @param {App} app
 */
export async function orderView(app, id) {
  const { world } = app;
  const title = heading("order", `Order ${id}`, { "data-number": id });
  if (!world.who && world.kind === "central")
    return [title, signInFirst(app)]; // On a chain, orders are public.
  if (!Number.isSafeInteger(id) || id < 1) return [heading("order", "Order"), h("p", {}, "There is no such order.")];
  // Only the names are needed, so no prices are read again.
  const [catalogue, account, order] = await Promise.all([world.catalogue([]), world.account(), world.order(id)]);
  if (!order) return [title, h("p", {}, "There is no such order.")];
  const live = h("div", { id: "live" });
  const records = h("div", { id: "records" });
  const redirect = redirectForm(app, id);
  let [before, fee] = ["", null];
  const follow = async (order) => {
    const allowed = allowedActions(order, account, await world.now());
    const isOwn = order.buyer === account?.id;
    const address = isOwn ? await knownAddress(world, order) : "";
    // A refund stays in the shop until the buyer withdraws it.
    const isBack = ["cancelled", "refunded", "expired"].includes(order.status);
    const owed = isBack && isOwn ? await world.owed() : 0n;
    const now = [order.status, order.deadline, owed, address, ...allowed].join();
    if (now !== before) {
      const steps = await world.steps(order);
      fee ??= await world.feePaid?.(steps);
      const parts = { catalogue, order, steps, allowed, redirect, owed, fee, isOwn, address };
      renew(live, orderParts(app, parts));
      if (world.receipt) renew(records, recordParts(world, order, steps, fee));
      before = now;
    }
  };
  await follow(order);
  app.checkout.acknowledge([id]);
  const poll = async () => isBusy() || follow(await world.order(id));
  const parts = [title, live, keepingPart(app, order, records)];
  return Object.assign(parts, { poll, pollMs: FOLLOW_MS });
}

function orderParts(app, { catalogue, order, steps, allowed, redirect, owed, fee, isOwn, address }) {
  const { world } = app;
  const buttons = BUYERS_ACTIONS.filter((action) => allowed.includes(action)).map((action) =>
    actionButton(app, order, action),
  );
  if (owed) buttons.unshift(takeButton(app, owed));
  const facts = [
    ["Candle", `${order.quantity} × ${nameOf(catalogue, order.design)}`],
    ...payment(world, order, fee, isOwn),
    ["Ordered", day(order.placedAt)],
    ["Shop", ["The candle shop", world.contact].filter(Boolean).join(", ")],
    ["Status", STATUSES[order.status]],
  ];
  const ahead = stepsAhead(order);
  const last = latest(order, ahead);
  if (last)
    facts.push(["Should arrive", arrival(world, order.placedAt, last - order.placedAt)]);
  if (address) facts.push(["Goes to", h("span", { class: "address" }, address)]);
  if (world.demonstration) facts.push(["Please note", NOTHING_SENT]);
  return [
    h(
      "div",
      { class: "order" },
      candle(catalogue, order.design),
      h(
        "dl",
        { class: "facts", id: "facts", "data-status": order.status },
        facts.map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]),
      ),
    ),
    h(
      "div",
      { class: "progress" },
      h("h2", {}, "What happens next"),
      h(
        "p",
        { id: "next" },
        NEXT[order.status](order.deadline && day(order.deadline)),
        owed ? " Your money is waiting for you: take it with the button below." : null,
      ),
      buttons.length ? h("div", { class: "buttons" }, buttons) : null,
      questions(world, order),
      h("h2", {}, "Where it is"),
      timeline(steps, ahead),
      steps.some((step) => step.isPruned)
        ? h("p", { class: "hint", id: "history-pruned" }, REASONS.history_pruned)
        : null,
    ),
    allowed.includes("redirect") ? redirect : null,
  ];
}

// The payment's rows on the receipt.
function payment(world, order, fee, isOwn) {
  const isPaid = order.status !== "placed";
  const rows = fee
    ? [
        ["Price", costs(order, world)],
        ["Payment fee", familiar(fee, world)],
        ["Total paid", price(order.total + fee, world)],
      ]
    : [[isPaid ? "Total paid" : "Price", costs(order, world)]];
  return isOwn && isPaid ? [...rows, ["Paid with", world.paidWith]] : rows;
}

function costs({ quantity, unitPrice, total }, world) {
  const all = price(total, world);
  return quantity === 1 ? all : `${all}, ${price(unitPrice, world)} each`;
}

export const day = (seconds) =>
  new Date(seconds * 1000).toLocaleDateString(undefined, { dateStyle: "long" });

// When a candle ordered at `orderedAt` usually arrives, and when at the latest.
export function arrival({ deliveryDays }, orderedAt, longest) {
  const latest = `by ${day(orderedAt + longest)} at the latest`;
  const usual = orderedAt + deliveryDays * 86_400; // NaN if the shop states no delivery time.
  return usual > Date.now() / 1000 ? `around ${day(usual)}, ${latest}` : latest;
}

// The latest arrival: the sum of the remaining deadlines, after each of which the buyer is refunded.
function latest({ deadline }, ahead) {
  const windows = ahead.slice(0, -1).map((status) => RULES.windows_s[status] ?? 0);
  return ahead.length && deadline ? windows.reduce((at, each) => at + each, deadline) : null;
}

function takeButton(app, owed) {
  const take = plainButton(`Take your ${price(owed, app.world)}`, "take", "primary");
  take.addEventListener("click", () =>
    app.change(take, async () => {
      const amount = await app.world.withdraw();
      await app.done("paid-out", `${price(amount, app.world)} paid out.`);
    }),
  );
  return take;
}

const questions = (world, { id }) =>
  world.contact
    ? h(
        "p",
        { id: "questions" },
        "Do you have a question, or want your money back? ",
        writeTo(world, `Order ${id}`),
        ".",
      )
    : null;

// A link to the shop's contact: a web page or an e-mail address.
export function writeTo({ contact }, subject) {
  const isPage = /^https?:/.test(contact);
  const mail = `mailto:${contact}?subject=${encodeURIComponent(subject)}`;
  return h("a", { href: isPage ? contact : mail }, `Write to ${contact}`);
}

export function actionButton(app, order, action) {
  const total = price(order.total, app.world);
  const asks = CONFIRMED[action];
  const act = async () => {
    await app.world.act(action, order.id);
    await app.done(action, `Order ${order.id} ${DONE[action]}.`);
  };
  const onclick = async () => {
    const [question, no] = asks?.(order.id, total, app.world.kind === "chain") ?? [];
    if (asks && !(await confirmed(button, question, ACTIONS[action], no))) return;
    app.change(button, act);
  };
  const id = `${action}-${order.id}`;
  const attributes = { type: "button", id, "data-action": action, onclick };
  const button = h("button", attributes, ACTIONS[action]);
  if (asks) button.className = "quiet";
  if (action === "pay") button.dataset.pays = String(order.total);
  return button;
}

function timeline(steps, ahead) {
  const done = steps.map((step) =>
    h(
      "li",
      { class: "done", "data-status": step.status },
      h("strong", {}, STEPS[step.status]),
      h("span", {}, step.at ? time(step.at) : ""),
    ),
  );
  const coming = ahead.map((status) =>
    h("li", { class: "coming" }, h("strong", {}, STEPS[status]), h("span", {}, "to come")),
  );
  return h("ol", { class: "timeline", id: "timeline" }, done, coming);
}

function redirectForm(app, id) {
  const area = h("textarea", { id: "redirect", rows: 3, autocomplete: "street-address" });
  const button = h("button", { type: "submit", id: "send-redirect" }, ACTIONS.redirect);
  const send = async () => {
    await app.world.redirect(id, area.value.trim());
    await app.done("redirect", `Order ${id} ${DONE.redirect}.`);
  };
  const onsubmit = (event) => {
    event.preventDefault();
    app.attempt(button, send);
  };
  return h(
    "form",
    { class: "panel", onsubmit },
    field(
      "Send it to another address",
      area,
      "Only the shop can read it. You can change it until the courier has the parcel.",
    ),
    button,
  );
}

// A printed receipt and, on a chain, a proof that can be checked without the shop.
function keepingPart(app, order, records) {
  const print = plainButton("Print a receipt", "print", "quiet");
  print.addEventListener("click", () => window.print());
  return [
    h("div", { class: "buttons" }, print),
    app.world.receipt ? proofPart(app, order, records) : null,
  ];
}

// The blocks that hold an order's steps, how many validators signed them, and the amounts paid.
function recordParts({ config, unit }, order, steps, fee) {
  const blocks = [...new Map(steps.filter((step) => !step.isPruned).map((step) => [step.block, step])).values()];
  const items = blocks.map(({ status, block, signed, of }) => {
    const words = `block ${block}`;
    const href = config.explorer && `${config.explorer}#block/${block}`;
    const signers = signed ? `, signed by ${signed} of ${of} validators` : "";
    return h("li", {}, `${status}: `, href ? h("a", { href }, words) : words, signers);
  });
  const fees = fee ? `, and ${shown(fee, unit)} as the network's fee` : "";
  const paid = `Account ${order.buyer} paid ${shown(order.total, unit)} to the contract ${config.shop.address}${fees}.`;
  return [h("ul", {}, items), h("p", {}, paid)];
}

function proofPart(app, order, records) {
  const file = `order-${order.id}.json`;
  const button = plainButton("Download the proof", "receipt", "quiet");
  button.addEventListener("click", () =>
    app.attempt(button, async () => {
      save(file, await app.world.receipt(order));
      app.say("proof-saved", "The proof is in your downloads.", "good");
    }),
  );
  const genesis = h(
    "a",
    { href: app.world.genesisFile, download: "genesis.json" },
    "genesis.json",
  );
  return folded(
    "proof",
    "For experts: the proof of this order",
    h("p", {}, proofWords(app.world)),
    records,
    app.world.contract.state.isProven ? checkingPart(file, genesis, app.world.config.shop.address, button) : null,
  );
}

const checkingPart = (file, genesis, shop, button) => [
  h(
    "p",
    {},
    "To check it without this shop, download the proof and ",
    genesis,
    ", which names the first validators. Then run the free program chandlery in the folder that holds both files:",
  ),
  h("p", {}, h("code", {}, `chandlery verify ${file} --trust genesis.json --shop ${shop}`)),
  button,
];

const proofWords = ({ contract }) =>
  contract.state.isProven
    ? "Several computers, the validators, keep this shop's books. A block counts as soon as two thirds of them have signed it, so a missing signature is not an objection. With fewer than four validators, all of them must be honest. This page has checked the signatures."
    : "This is a development chain: one program keeps the books, and nobody signs them.";

function save(name, document_) {
  const blob = new Blob([JSON.stringify(document_, null, 1)], { type: "application/json" });
  const link = h("a", { href: URL.createObjectURL(blob), download: name });
  link.click();
  URL.revokeObjectURL(link.href);
}

export const signInFirst = (app) =>
  h("p", { class: "notice" }, app.signIn("Sign in"), " to see this.");

// On a chain, a visitor has no account until ordering or connecting a wallet.
const noOrders = (app, account) =>
  h(
    "p",
    {},
    "No orders yet. ",
    h("a", { href: "#design" }, "Choose a candle"),
    account ? "." : [". Did you pay with cryptocurrency? ", app.signIn("Connect your wallet"), "."],
  );
