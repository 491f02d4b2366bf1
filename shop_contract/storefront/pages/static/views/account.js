// The account view: signing in (wallet, demo key or session), the saved address, and money owed.

/** @import { App } from "../types.js" */

import { button, field, folded, h, heading, isBusy, renew } from "../dom.js";
import { drafted, setDraft } from "../drafts.js";
import { onWallets, wallets } from "../chain/wallets.js";
import { approximate, feeNote, price } from "../money.js";
import { inBackground } from "../presses.js";
import { PLAY_MONEY } from "../words.js";
import { centralEntry, ownPart } from "./credentials.js";
import { withdrawButton } from "./orders.js";

/** @param {App} app */
export async function accountView(app) {
  const account = await app.world.account();
  const title = heading("account", "Account");
  if (!account)
    return [
      title,
      ...(app.world.kind === "chain" ? await chainEntry(app) : centralEntry(app)),
    ];
  const live = h("div");
  const follow = async () => {
    const [present, owed] = await Promise.all([app.world.account(), app.world.owed(), app.world.readGasPrice()]);
    if (present) inBackground(() => renew(live, factsPart(app, present), moneyPart(app, owed)));
  };
  await follow();
  const leave = button("Sign out", "leave", "quiet");
  leave.addEventListener("click", () =>
    app.change(leave, () => app.leave(() => app.world.leave(), "signed-out", "You are signed out.")),
  );
  const parts = [
    title,
    live,
    await addressPart(app),
    leave,
    account.kind === "demo key" ? numberPart(account) : null,
    ...(app.world.kind === "central" ? ownPart(app, account.name) : []),
  ];
  return Object.assign(parts, { poll: () => isBusy() || follow() });
}

function factsPart({ world }, { kind, name, money, roles }) {
  const facts = [["Your account", kind === "demo key" ? PLAY_MONEY : name]];
  if (money !== null) facts.push(["Balance", approximate(money, world)]);
  if (roles.length) facts.push(["You work here as", roles.join(", ")]);
  return h("dl", { class: "facts", id: "who" }, facts.map(([term, value]) => [h("dt", {}, term), h("dd", {}, value)]));
}

const numberPart = ({ name }) =>
  folded(
    "number",
    "For experts: the number of this account",
    h("p", {}, name),
    h(
      "p",
      {},
      "Its key is stored unprotected in this browser, so never send real money to this account.",
    ),
  );

async function chainEntry(app) {
  return [
    (await app.world.givesMoney()) ? playPart(app) : null,
    walletPart(app),
    keyPart(app),
  ];
}

function playPart(app) {
  const make = button("Try it with play money", "make-key", "primary");
  make.addEventListener("click", () =>
    app.attempt(make, () => app.enter(() => app.world.useDemoKey())),
  );
  return h(
    "section",
    { class: "panel" },
    h("h2", {}, "Just looking?"),
    h("p", {}, "This shop is a demonstration: it gives you play money to buy with."),
    make,
  );
}

// For the network's operators; customers never need it.
function keyPart(app) {
  const key = h("input", {
    type: "password",
    id: "demo-key",
    autocomplete: "off",
    spellcheck: "false",
  });
  const use = h("button", { type: "submit" }, "Use this key");
  const onsubmit = (event) => {
    event.preventDefault();
    app.attempt(use, () => app.enter(() => app.world.useDemoKey(key.value || "-")));
  };
  const hint =
    "64 hexadecimal digits, from the network's accounts.json. It stays in this tab: never use one that holds real money.";
  const form = h("form", { onsubmit }, field("Key of a test account", key, hint), use);
  return folded("test-account", "For those who run this test network", form);
}

// Wallets may announce themselves while this is shown.
function walletPart(app) {
  const text = h("p");
  const choice = h("div", { class: "buttons", id: "wallets" });
  const show = () => {
    const found = wallets();
    text.textContent = found.length
      ? "Your wallet app asks you before anything is spent."
      : "Open this page in a browser with a wallet app, such as MetaMask.";
    choice.replaceChildren(...found.map((wallet, at) => walletButton(app, wallet, at)));
  };
  onWallets(show);
  show();
  return h("section", { class: "panel" }, h("h2", {}, "Pay with cryptocurrency"), text, choice);
}

function walletButton(app, wallet, at) {
  const { name, icon } = wallet;
  const connect = button("", at ? `wallet-${at + 1}` : "wallet", "primary");
  if (icon && app.world.config.showsIcons) {
    connect.append(h("img", { src: icon, alt: "", width: 24, height: 24 }), " ");
  }
  connect.append(`Connect ${name}`);
  connect.addEventListener("click", () =>
    app.attempt(connect, () => app.enter(() => app.world.useWallet(wallet))),
  );
  return connect;
}

function moneyPart(app, owed) {
  const take = withdrawButton(app, "Take it", "withdraw");
  take.disabled = owed === 0n;
  return h(
    "section",
    { class: "panel" },
    h("h2", {}, "What the shop owes you"),
    h("p", { class: "hint" }, "Refunds are kept here until you take them. ", feeNote(app.world, "withdraw", "Taking them")),
    h("p", { id: "owed" }, price(owed, app.world)),
    take,
  );
}

async function addressPart(app) {
  const area = drafted(h("textarea", { id: "profile-address", rows: 3, autocomplete: "street-address" }));
  const save = h("button", { type: "submit", id: "save-address" }, "Save");
  const has = await app.world.hasProfile();
  const store = async () => {
    await app.world.setProfile(area.value.trim());
    setDraft(area.id, undefined);
    await app.done("address-saved", "Your address is saved, and only the shop can read it.");
  };
  const onsubmit = (event) => {
    event.preventDefault();
    app.change(save, store);
  };
  const state = has
    ? "An address is saved. Only the shop can open it, so this page cannot show it. A new one replaces it, also for the orders that use it and are not yet shipped."
    : "No saved address.";
  return h(
    "form",
    { class: "panel", onsubmit },
    h("h2", {}, "Delivery address"),
    h("p", { id: "profile-state", "data-state": has ? "saved" : "none" }, state),
    h(
      "p",
      { id: "own-addresses" },
      "If you typed an address for an order, that order keeps it. You can change it under ",
      h("a", { href: "#orders" }, "My orders"),
      ".",
    ),
    field("New address", area, ["Only the shop can read it. ", feeNote(app.world, "set_profile", "Saving it")]),
    save,
    h(
      "p",
      { class: "hint" },
      h("a", { href: "#about" }, "How your address is kept, and erased"),
    ),
  );
}
