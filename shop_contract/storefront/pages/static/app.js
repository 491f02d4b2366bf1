// The page: finds out which world it is in, shows one view at a time, says what happened.

import { chosen, linked } from "./anchor.js";
import { basketLink, countBasket } from "./basket.js";
import { NotAccepted } from "./chain/finality.js";
import { h, heading } from "./dom.js";
import { NoAnswer, OutcomeUnknown } from "./errors.js";
import { Purchases } from "./purchases.js";
import { explain, FIELDS, REASONS } from "./words.js";
import { ChainWorld, genesisOf } from "./worlds/chain.js";
import { CentralWorld } from "./worlds/central.js";
import { aboutView } from "./views/about.js";
import { accountView } from "./views/account.js";
import { boardView } from "./views/board.js";
import { continuedView } from "./views/continued.js";
import { designView } from "./views/design.js";
import { orderView, ordersView } from "./views/orders.js";

const REFRESH_MS = 4_000;
const ANOTHER =
  "This trial shop was set up anew since you were here: earlier orders are not in it.";
const HEAL_MS = 1_000; // between tries where the shop, or a view, does not open
const VIEWS = {
  design: ["Candles", designView],
  orders: ["My orders", ordersView],
  account: ["Account", accountView],
  board: ["Staff", boardView],
  about: ["About", aboutView],
};
const main = document.getElementById("main");
const status = document.getElementById("status");

class App {
  #timer = null;
  #shown = 0; // counts renderings, so that a slow one never replaces a newer
  #onRead = () => {};
  #control = null; // that asked for what is said
  #back = null; // where a shopper was who went to sign in

  constructor(world) {
    this.world = world;
  }

  // Shows the view that the address names, and moves the focus there. A view is a list of
  // elements; its `poll` is done each `pollMs` while it is shown and the page visible.
  async show({ focus = true } = {}) {
    const mine = (this.#shown += 1);
    clearInterval(this.#timer);
    this.#timer = null;
    const route = location.hash;
    const [name, id] = route.slice(1).split("/");
    main.setAttribute("aria-busy", "true");
    let content;
    try {
      content = name === "order" ? await orderView(this, Number(id)) : await this.#view(name);
    } catch (error) {
      const again = { type: "button", id: "again", onclick: () => this.show() };
      const retry = h("button", again, "Try again");
      content = [heading("failed", "That did not work"), failure(error), retry];
      // It heals by itself, too, and takes the focus from nobody who is elsewhere.
      const isHere = () => main.contains(document.activeElement);
      const poll = () => (isHere() ? this.refresh() : this.show({ focus: false }));
      Object.assign(content, { poll, pollMs: HEAL_MS });
    }
    if (mine !== this.#shown) return;
    if (content.poll)
      this.#timer = setInterval(() => poll(content), content.pollMs ?? REFRESH_MS);
    main.replaceChildren(...content.flat().filter(Boolean));
    this.#place();
    main.removeAttribute("aria-busy");
    main.dataset.route = route;
    const title = main.querySelector("h1");
    document.title = `${title.textContent} · The candle shop`;
    markPage(name === "order" ? "orders" : name);
    title.tabIndex = -1;
    if (focus) {
      title.focus();
      scrollTo(0, 0);
      if (name === "basket") document.getElementById(name)?.focus();
    }
  }

  #view(name) {
    const [, view] = VIEWS[name] ?? VIEWS.design;
    return view(this);
  }

  purchasesOf(account) {
    return new Purchases(this.world, account);
  }

  // Goes to another view; what was just said stays to be read. A control that leads there
  // waits for it: until then it could be clicked again. `onRead`: the shopper went on from
  // there; whoever reloads the page may not have seen it.
  go(hash, onRead = () => {}) {
    this.#onRead = onRead;
    history.pushState(null, "", hash); // without a hashchange
    return this.show();
  }

  follow() {
    status.replaceChildren();
    this.#control = null;
    if (location.hash !== "#account") this.#back = null;
    this.#onRead();
    return this.show();
  }

  // A link to the account from which the shopper comes back here.
  signIn(words) {
    const onclick = () => (this.#back = location.hash || "#design");
    return h("a", { href: "#account", onclick }, words);
  }

  // Does what makes the shopper known, and goes back to what that was for.
  async enter(action) {
    await action();
    const back = this.#back;
    this.#back = null;
    if (back) await this.go(back);
    else await this.refresh();
    this.say("signed-in", "Welcome.", "good");
  }

  // Shows the same view again, the focus where it was.
  async refresh() {
    const id = document.activeElement?.id;
    await this.show({ focus: false });
    const same = id && document.getElementById(id);
    if (same) same.focus();
    else main.querySelector("h1").focus();
  }

  // Shows the view as it is now, then says what was done: news are never ahead of it.
  async done(event, text) {
    await this.refresh();
    this.say(event, text, "good");
  }

  // `event` names what happened, so that programs need not depend on the wording.
  say(event, text, kind = "") {
    this.#tell(h("p", { class: `notice ${kind}`, "data-event": event }, text));
  }

  // Under the control that asked, where one looks, or under the title: it covers nothing.
  #place() {
    const { id, isConnected } = this.#control ?? {};
    const control = isConnected ? this.#control : id && document.getElementById(id);
    const isShown = control && !control.closest("[hidden], details:not([open])");
    const near = isShown ? control : main.querySelector("h1");
    (near?.closest(".buttons, .field") ?? near)?.after(status);
  }

  #tell(notice) {
    const close = h("button", { type: "button", class: "close", title: "Close" }, "×");
    close.addEventListener("click", () => status.replaceChildren());
    notice.append(" ", close);
    this.#place();
    status.replaceChildren(notice);
    status.scrollIntoView({ block: "nearest" });
  }

  // Says what failed, at the field that it is about.
  #fail(control, error) {
    const notice = failure(error);
    const ids = FIELDS[notice.dataset.reason] ?? [];
    const wrong = ids.map((id) => control.form?.elements[id]).find(Boolean);
    if (wrong) {
      this.#control = wrong;
      wrong.setAttribute("aria-invalid", "true");
      wrong.addEventListener("input", () => wrong.removeAttribute("aria-invalid"));
      wrong.focus();
    }
    this.#tell(notice);
  }

  // Runs what a control asks for when it moves an order, money or stock. Where it may have
  // been done already, the view shows how things are now: nobody does it twice by mistake.
  change(control, action) {
    return this.attempt(control, async () => {
      try {
        await action();
      } catch (error) {
        const isDone = ["wrong_status", "nothing_owed"].includes(error.reason);
        if (isDone || error instanceof OutcomeUnknown) await this.refresh();
        throw error;
      }
    });
  }

  // Runs what a control asks for, once at a time, and says what failed.
  async attempt(control, action) {
    control.disabled = true;
    control.setAttribute("aria-busy", "true");
    this.#control = control;
    this.say("working", "Working…");
    const before = status.firstChild;
    try {
      await action();
      if (status.firstChild === before) status.replaceChildren();
    } catch (error) {
      this.#fail(control, error);
    } finally {
      control.disabled = false;
      control.removeAttribute("aria-busy");
    }
  }
}

async function poll(view) {
  if (document.hidden || view.isPolled) return;
  view.isPolled = true;
  await Promise.resolve(view.poll()).catch(() => {}); // the next time may work
  view.isPolled = false;
}

function failure(error) {
  const { words, reason } = explain(error);
  return h("p", { class: "notice bad", "data-reason": reason }, words);
}

function markPage(current) {
  for (const link of document.querySelectorAll("#pages a")) {
    const isCurrent = link.hash === `#${current || "design"}`;
    if (isCurrent) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
}

// Which world this is: said by the server of the page, or within the page itself where that
// is one file.
async function configuration() {
  const within = document.getElementById("config");
  if (within) return { ...JSON.parse(within.textContent), isFile: true, showsIcons: true };
  const response = await fetch("static/config.json").catch(() => null);
  if (!response?.ok) throw new NoAnswer("the server does not say which world this is");
  const config = await response.json();
  // Wallets' icons are data URIs; a policy that forbids them is not tried.
  const policy = response.headers.get("Content-Security-Policy") ?? "img-src data:";
  config.showsIcons = /img-src[^;]* data:/.test(policy);
  return config;
}

// The same with the shop that the link names, or that was opened here before.
async function withShop(config) {
  if (config.isFile) return config;
  const { genesis, shop } = linked();
  const address = (shop ?? config.shop?.address)?.toLowerCase();
  if (!address) {
    throw new Error(
      "this node knows of no shop: deploy one with `chandlery shop deploy`, or open this page with ?shop=0x… and its address",
    );
  }
  const found = { ...config, shop: { ...config.shop, address } };
  found.genesis = genesis ?? config.shop?.genesis ?? (await genesisOf(found));
  return chosen(found, (question) => main.replaceChildren(...question));
}

async function start() {
  let config = await configuration();
  const isChain = config.world === "chain";
  if (isChain) config = await withShop(config);
  const world = isChain ? new ChainWorld(config) : new CentralWorld(config);
  const moved = document.getElementById("moved");
  world.onmove = (words, names) => Object.assign(moved, { textContent: words, title: names });
  await world.open();
  const app = new App(world);
  world.onchange = async (event, words) => {
    await app.refresh();
    if (words) app.say(event, words);
  };
  const links = Object.entries(VIEWS).map(([name, [title]]) =>
    h("li", {}, h("a", { href: `#${name}` }, title)),
  );
  document.getElementById("pages").replaceChildren(...links, basketLink);
  countBasket(world);
  document.getElementById("foot").replaceChildren(
    h(
      "p",
      {},
      h("a", { href: "#about" }, "More about this shop"),
      config.explorer
        ? [" · ", h("a", { href: config.explorer }, "For experts: the public record")]
        : null,
    ),
  );
  window.addEventListener("hashchange", () => app.follow());
  if (!window.isSecureContext)
    status.replaceChildren(
      failure({ reason: "no_secure_context", message: REASONS.no_secure_context }),
    );
  // Who came by the staff's link comes to work.
  const isStaff = world.cameByLink && (await world.account())?.roles.length;
  if (isStaff && !location.hash) history.replaceState(null, "", "#board");
  await app.show({ focus: false });
  if (config.isAnother) app.say("shop-replaced", ANOTHER);
  keepPage().catch(() => {}); // a browser may keep nothing
}

document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});

// Opens the shop, and tries again by itself while it is closed.
function open() {
  start().catch((error) => {
    if (error instanceof NotAccepted)
      return main.replaceChildren(...continuedView(error, open));
    const soon = h("p", {}, "This page opens by itself as soon as the shop does.");
    main.replaceChildren(heading("closed", "The shop is closed"), failure(error), soon);
    setTimeout(open, HEAL_MS);
  });
}

// A reload shows the page also when the server that gave it is gone; what it shows then
// comes from others. Browsers keep pages on https and on this very computer.
async function keepPage() {
  if (!navigator.serviceWorker || !window.isSecureContext) return;
  await navigator.serviceWorker.register("worker.js");
  const cache = await caches.open("chandlery shop");
  const loaded = performance.getEntriesByType("resource").map(({ name }) => name);
  const here = loaded.filter((url) => new URL(url).origin === location.origin);
  const files = [
    location.pathname,
    ...new Set(here.filter((url) => url.includes("/static/"))),
  ];
  // The worker forgets all once one has changed; only the configuration has no version.
  const kept = await Promise.all(files.map((url) => cache.match(url, { ignoreVary: true })));
  await cache.addAll(files.filter((url, at) => !kept[at] || url.endsWith("/config.json")));
}

// A link with a demo key, opened in a tab that shows the shop already, or is about to.
window.addEventListener("hashchange", () => {
  if (/^#(key|token)=/.test(location.hash)) location.reload();
});

open();
