// The buyer's orders: the list, and one order with its timeline.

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
import { candle, nameOf } from "../candle.js";
import { inTab } from "../kept.js";
import { familiar, price, shown } from "../money.js";
import { allowedActions, stepsAhead } from "../actions.js";
import RULES from "../rules.js";
import { ACTIONS, CONFIRMED, DONE, NEXT, NOTHING_SENT, STATUSES, STEPS } from "../words.js";
import { openPurchases } from "./open.js";

let pages = 1; // of one's own orders that are shown
export const FOLLOW_MS = 1_000;
const BUYERS_ACTIONS = ["pay", "cancel", "deliver", "expire"];

export async function ordersView(app) {
  const account = await app.world.account();
  const title = heading("orders", "My orders");
  if (!account)
    return [title, (app.world.kind === "chain" ? noOrders : signInFirst)(app, account)];
  const catalogue = await app.world.catalogue();
  const open = openPurchases(app, account, catalogue);
  await open.findOut();
  const { orders, more } = await app.world.ownOrders(pages);
  open.purchases.forgetOrders(orders.map(({ id }) => id)); // they are listed here
  open.show();
  if (!orders.length && !more) return [title, open.part, noOrders(app, account)];
  const items = orders.map((order) => orderCard(app, catalogue, order));
  return [
    title,
    open.part,
    items.length
      ? h("ul", { class: "cards", id: "orders" }, items)
      : h("p", {}, "None of the newest orders of this shop is yours."),
    more ? moreButton(app, "more", "Show older orders", () => (pages += 1)) : null,
  ];
}

// The end of a list that goes on: shows it again with one page more.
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

// Follows the order while it is shown, and offers only what is possible now.
export async function orderView(app, id) {
  const { world } = app;
  const title = heading("order", `Order ${id}`, { "data-number": id });
  if (!world.who && world.kind === "central")
    return [title, signInFirst(app)]; // on a chain all may read it
  const names = world.catalogue({ shape: 0, size: 0, scent: 0 }); // and hardly a price
  const read = [names, world.account(), world.order(id)];
  const [catalogue, account, order] = await Promise.all(read);
  if (!order) return [title, h("p", {}, "There is no such order.")];
  const live = h("div", { id: "live" });
  const records = h("div", { id: "records" });
  const redirect = redirectForm(app, id);
  let [before, fee] = ["", null];
  const follow = async (order) => {
    const allowed = allowedActions(order, account, await world.now());
    // Money that came back waits for its owner.
    const isBack = ["cancelled", "refunded", "expired"].includes(order.status);
    const owed = isBack && order.buyer === account?.id ? await world.owed() : 0n;
    const now = [order.status, order.deadline, owed, ...allowed].join();
    if (now !== before) {
      const steps = await world.steps(order);
      fee ??= await world.feePaid?.(steps);
      const isOwn = order.buyer === account?.id;
      const parts = { catalogue, order, steps, allowed, redirect, owed, fee, isOwn };
      renew(live, orderParts(app, parts));
      if (world.receipt) renew(records, recordParts(world, order, steps, fee));
      before = now;
    }
  };
  await follow(order);
  if (account) app.purchasesOf(account).forgetOrders([id]); // it is shown now
  const poll = async () => isBusy() || follow(await world.order(id));
  const parts = [title, live, keepingPart(app, order, records)];
  return Object.assign(parts, { poll, pollMs: FOLLOW_MS });
}

function orderParts(app, { catalogue, order, steps, allowed, redirect, owed, fee, isOwn }) {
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
  const address = inTab.get(addressName(world, order.id));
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
        owed ? " Your money waits here for you: take it with the button below." : null,
      ),
      buttons.length ? h("div", { class: "buttons" }, buttons) : null,
      questions(world, order),
      h("h2", {}, "Where it is"),
      timeline(steps, ahead),
    ),
    allowed.includes("redirect") ? redirect : null,
  ];
}

// What was paid and with what, as a receipt has it.
function payment(world, order, fee, isOwn) {
  const isPaid = order.status !== "placed";
  const rows = fee
    ? [
        ["Price", costs(order, world)],
        ["Payment fee", familiar(fee, world)],
        ["Paid in all", price(order.total + fee, world)],
      ]
    : [[isPaid ? "Paid in all" : "Price", costs(order, world)]];
  return isOwn && isPaid ? [...rows, ["Paid with", world.paidWith]] : rows;
}

function costs({ quantity, unitPrice, total }, world) {
  const all = price(total, world);
  return quantity === 1 ? all : `${all}, ${price(unitPrice, world)} each`;
}

export const day = (seconds) =>
  new Date(seconds * 1000).toLocaleDateString(undefined, { dateStyle: "long" });

// When a candle that is ordered then is there, usually and at the latest.
export function arrival({ deliveryDays }, orderedAt, longest) {
  const latest = `by ${day(orderedAt + longest)} at the latest`;
  const usual = orderedAt + deliveryDays * 86_400; // NaN where the shop names no days
  return usual > Date.now() / 1000 ? `around ${day(usual)}, ${latest}` : latest;
}

// When the candle is there at the latest: each step has its time, else the money goes back.
function latest({ deadline }, ahead) {
  const windows = ahead.slice(0, -1).map((status) => RULES.windows_s[status] ?? 0);
  return ahead.length && deadline ? windows.reduce((at, each) => at + each, deadline) : null;
}

// Where an order goes can be read by the shop alone; this tab remembers what was typed.
const addressName = (world, id) => `chandlery address: ${world.place}, ${id}`;

export const keepAddress = (world, id, address) =>
  address && inTab.set(addressName(world, id), address);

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
        "A question, or you want your money back? ",
        writeTo(world, `Order ${id}`),
        ".",
      )
    : null;

// A link to whom the shop names: a page, or an address for mail.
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
  const button = h("button", { type: "submit" }, ACTIONS.redirect);
  const send = async () => {
    const address = area.value.trim();
    await app.world.redirect(id, address);
    keepAddress(app.world, id, address);
    area.value = "";
    app.say("redirect", `Order ${id} ${DONE.redirect}.`, "good");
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

// What a buyer may want to keep: paper, and on a chain a proof that needs no shop.
function keepingPart(app, order, records) {
  const print = plainButton("Print a receipt", "print", "quiet");
  print.addEventListener("click", () => window.print());
  return [
    h("div", { class: "buttons" }, print),
    app.world.receipt ? proofPart(app, order, records) : null,
  ];
}

// Which blocks hold the steps of an order, who signed them, and what moved on the chain.
function recordParts({ config, unit }, order, steps, fee) {
  const blocks = [...new Map(steps.map((step) => [step.block, step])).values()];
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
    app.world.contract.state.isProven ? checkingPart(file, genesis, button) : null,
  );
}

const checkingPart = (file, genesis, button) => [
  h(
    "p",
    {},
    "To check it without this shop, download the proof and ",
    genesis,
    ", which names the first validators. Then, with the free program chandlery, in the folder where both files are:",
  ),
  h("p", {}, h("code", {}, `chandlery verify ${file} --trust genesis.json`)),
  button,
];

const proofWords = ({ contract }) =>
  contract.state.isProven
    ? "Several computers, the validators, keep this shop's books. A block counts once two thirds of them have signed it, and waits for no more: a missing signature is no objection. With fewer than four validators, all of them must be honest. This page has checked the signatures."
    : "This is a development chain: one program keeps the books, and nobody signs them.";

function save(name, document_) {
  const blob = new Blob([JSON.stringify(document_, null, 1)], { type: "application/json" });
  const link = h("a", { href: URL.createObjectURL(blob), download: name });
  link.click();
  URL.revokeObjectURL(link.href);
}

export const signInFirst = (app) =>
  h("p", { class: "notice" }, app.signIn("Sign in"), " to see this.");

// On a chain who has ordered nothing is nobody yet, unless a wallet says otherwise.
const noOrders = (app, account) =>
  h(
    "p",
    {},
    "No orders yet. ",
    h("a", { href: "#design" }, "Choose a candle"),
    account ? "." : [". Did you pay with cryptocurrency? ", app.signIn("Connect your wallet"), "."],
  );
