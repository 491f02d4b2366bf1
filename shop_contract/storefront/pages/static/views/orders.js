// The buyer's orders: the list, and one order with its timeline.

/** @import { App } from "../types.js" */

import { button as plainButton, confirmed, field, h, heading, isBusy, renew, time } from "../dom.js";
import { knownAddress } from "../addresses.js";
import { candle, nameOf } from "../candle.js";
import { drafted, setDraft } from "../drafts.js";
import { approximate, feeNote, price } from "../money.js";
import { inBackground } from "../presses.js";
import { allowedActions, stepsAhead } from "../actions.js";
import RULES from "../rules.js";
import { ACTIONS, CONFIRMED, DONE, NEXT, NOTHING_SENT, REASONS, REFUNDS, STATUSES, STEPS } from "../words.js";
import { openPurchases } from "./open.js";
import { keepingPart, recordParts } from "./proof.js";

let pages = 1; // How many pages of the buyer's orders are shown.
export const FOLLOW_MS = 1_000;
const BUYERS_ACTIONS = ["pay", "cancel", "deliver", "expire"];
const FEE_LOOKUPS_PER_POLL = 8; // Each takes several requests, so a long list gets its fees gradually.

/** @param {App} app */
export async function ordersView(app) {
  const { world } = app;
  const account = await world.account();
  const title = heading("orders", "My orders");
  if (!account)
    return [title, (app.world.kind === "chain" ? noOrders : signInFirst)(app, account)];
  const catalogue = await app.world.catalogue();
  const open = openPurchases(app, catalogue);
  const list = h("div");
  const fees = new Map(); // By the id and status of an order.
  const keyOf = ({ id, status }) => `${id} ${status}`;
  let [seen, found] = [null, null];
  const follow = async () => {
    await open.findOut();
    const stamp = await world.stamp();
    const isOpening = !found || found.isSearching;
    if (stamp !== seen) found = await world.ownOrders(pages);
    const { orders, more, isSearching } = found;
    const unknown = world.kind === "chain" ? orders.filter((order) => !fees.has(keyOf(order))) : [];
    if (stamp === seen && !unknown.length) return;
    seen = stamp;
    const lookUp = async (order) => fees.set(keyOf(order), await world.feesOf(order));
    await Promise.all(unknown.slice(0, FEE_LOOKUPS_PER_POLL).map(lookUp));
    const cards = orders.map((order) => orderCard(app, catalogue, order, paidWords(world, order, fees.get(keyOf(order)))));
    const end = isSearching ? searchingHint() : more && moreButton(app, "more", "Show older orders", () => (pages += 1));
    const refund = orders.some(isRefunded) && waitingMoney(world, await world.owed());
    inBackground(() => renew(list, refund, cards.length ? h("ul", { class: "cards", id: "orders" }, cards) : !more && noOrders(app, account), end));
    // An order that appears later may go unnoticed, so it stays among the open purchases.
    if (isOpening) app.checkout.acknowledge(orders.map(({ id }) => id));
    open.show();
  };
  await follow();
  return Object.assign([title, open.part, list], { poll: () => isBusy() || follow(), pollMs: FOLLOW_MS });
}

const waitingMoney = (world, owed) =>
  owed > 0n &&
  h("p", { class: "notice good", id: "waiting" }, `${price(owed, world)} is waiting for you. `, h("a", { href: "#account" }, "Take it under “Account”"), ".");

// What an order has cost its buyer. `fees` is missing while they are not known.
function paidWords(world, { total }, fees) {
  if (world.kind !== "chain") return price(total, world);
  return fees ? `${price(total, world, fees)}, including fees of ${price(0n, world, fees)}` : `${price(total, world)} plus fees`;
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

export function orderCard(app, catalogue, order, cost = price(order.total, app.world), ...more) {
  return h(
    "li",
    { class: `card ${order.status}`, "data-order": order.id },
    candle(catalogue, order.design, { label: false, lit: false }),
    h(
      "div",
      {},
      h("h2", {}, h("a", { href: `#order/${order.id}` }, `Order ${order.id}`)),
      h("p", {}, `${order.quantity} × ${nameOf(catalogue, order.design)}, ${cost}`),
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
  const [catalogue, account, order] = await Promise.all([world.catalogue([]), world.account(), world.order(id), world.readGasPrice()]);
  if (!order) return [title, h("p", {}, "There is no such order.")];
  const live = h("div", { id: "live" });
  const records = h("div", { id: "records" });
  const redirect = redirectForm(app, id);
  let before = "";
  const follow = async (order) => {
    const allowed = allowedActions(order, account, await world.now());
    const isOwn = order.buyer === account?.id;
    const address = isOwn ? await knownAddress(world, order) : "";
    const owed = isRefunded(order) && isOwn ? await world.owed() : 0n;
    const now = [order.status, order.deadline, owed, address, ...allowed].join();
    if (now !== before) {
      const [steps, fees] = await Promise.all([world.steps(order), world.feesOf(order)]);
      const refund = isRefunded(order) && isOwn && wasPaid(steps) ? await refundState(world, order, steps, owed) : null;
      const parts = { catalogue, order, steps, allowed, redirect, owed: refund === "waiting" ? owed : 0n, refund, fees, isOwn, address };
      inBackground(() => renew(live, orderParts(app, parts)));
      if (world.receipt) renew(records, recordParts(world, order, steps, fees?.[0]));
      before = now;
    }
  };
  await follow(order);
  app.checkout.acknowledge([id]);
  const poll = async () => isBusy() || follow(await world.order(id));
  const parts = [title, live, keepingPart(app, order, records)];
  return Object.assign(parts, { poll, pollMs: FOLLOW_MS });
}

const isRefunded = ({ status }) => ["cancelled", "refunded", "expired"].includes(status);

const wasPaid = (steps) => steps.some(({ status }) => status === "paid");

// A key of REFUNDS. A withdrawal takes all that is owed. So an order's refund is still in the shop
// if the amount owed covers it and all refunds since. Those of the same second or block may have
// come before or after it.
async function refundState(world, order, steps, owed) {
  if (owed < order.total) return "taken";
  const others = (await world.ownOrders(1)).orders.filter((other) => isRefunded(other) && other.id !== order.id);
  const histories = await Promise.all(others.map((other) => world.steps(other)));
  const endOf = (all) => all.at(-1).block ?? all.at(-1).at ?? 0;
  const coversSince = (end) => {
    const later = others.filter((_, at) => wasPaid(histories[at]) && endOf(histories[at]) >= end);
    return later.reduce((sum, { total }) => sum + total, order.total) <= owed;
  };
  if (coversSince(endOf(steps))) return "waiting";
  return coversSince(endOf(steps) + 1) ? "unclear" : "taken";
}

function orderParts(app, { catalogue, order, steps, allowed, redirect, owed, refund, fees, isOwn, address }) {
  const { world } = app;
  const buttons = BUYERS_ACTIONS.filter((action) => allowed.includes(action)).map((action) =>
    actionButton(app, order, action),
  );
  const others = owed > order.total ? `, and ${price(BigInt(owed) - order.total, world)} from other orders` : "";
  if (owed) buttons.unshift(withdrawButton(app, `Take your ${price(order.total, world)}${others}`, "take", "primary"));
  const feeNotes = [
    owed ? feeNote(world, "withdraw", "Taking it") : null,
    allowed.includes("deliver") ? feeNote(world, "deliver", "Confirming the delivery") : null,
    allowed.includes("expire") ? refundFees(world, order, "expire") : null,
  ].filter(Boolean);
  const facts = [
    ["Candle", `${order.quantity} × ${nameOf(catalogue, order.design)}`],
    ...payment(world, order, fees, isOwn),
    ["Ordered", day(order.placedAt)],
    ["Shop", ["The candle shop", world.contact].filter(Boolean).join(", ")],
    ["Status", STATUSES[order.status]],
  ];
  if (refund) facts.push(["Refund", h("span", { "data-refund": refund }, `${price(order.total, world)}, ${REFUNDS[refund]}`)]);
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
      feeNotes.length ? h("p", { class: "hint", id: "fees" }, feeNotes.join(" ")) : null,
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
function payment(world, order, fees, isOwn) {
  const isPaid = order.status !== "placed";
  const rows = [[isPaid && fees?.length === 0 ? "Total paid" : "Price", costs(order, world)]];
  if (fees?.length) {
    rows.push(["Payment fee", approximate(fees[0], world)]);
    if (fees.length > 1) rows.push(["Later fees", price(0n, world, fees.slice(1))]);
    rows.push(["Total paid", price(order.total, world, fees)]);
  }
  return isOwn && isPaid ? [...rows, ["Paid with", world.paidWith]] : rows;
}

// What is left of a refund after the fees for `action` and for the withdrawal; null without fees.
function refundFees(world, { total }, action) {
  const fees = [world.feeFor(action), world.feeFor("withdraw")];
  if (!fees[0]) return null;
  const rest = total > fees[0] + fees[1] ? `about ${price(total, world, fees.map((fee) => -BigInt(fee)))}` : "nothing";
  return `Ending the order and taking the money cost about ${price(0n, world, fees)} in fees, which leaves ${rest}.`;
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

export function withdrawButton(app, text, id, kind = "") {
  const take = plainButton(text, id, kind);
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
    const [question, no] = asks?.(order.id, total, refundFees(app.world, order, "cancel")) ?? [];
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
  const area = drafted(h("textarea", { id: "redirect", rows: 3, autocomplete: "street-address" }), `redirect ${id}`);
  const button = h("button", { type: "submit", id: "send-redirect" }, ACTIONS.redirect);
  const send = async () => {
    await app.world.redirect(id, area.value.trim());
    setDraft(`redirect ${id}`, undefined);
    await app.done("redirect", `Order ${id} ${DONE.redirect}.`);
  };
  const onsubmit = (event) => {
    event.preventDefault();
    app.change(button, send);
  };
  return h(
    "form",
    { class: "panel", onsubmit },
    field(
      "Send it to another address",
      area,
      ["Only the shop can read it. You can change it until the courier has the parcel. ", feeNote(app.world, "redirect")],
    ),
    button,
  );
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
