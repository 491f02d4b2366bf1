// The page's frame: shows one view at a time, runs what its controls ask for, and reports the result.

/** @import { World } from "./types.js" */

import { forgetAddresses } from "./addresses.js";
import { Forked } from "./chain/branches.js";
import { Checkout } from "./checkout.js";
import { h, heading } from "./dom.js";
import { keepDraftsOf, SIGNED_OUT } from "./drafts.js";
import { logUnexpected, OutcomeUnknown } from "./errors.js";
import { inBrowser, inTab } from "./kept.js";
import { approximate } from "./money.js";
import { guardClicks, inBackground, onResultShown, steadily } from "./presses.js";
import { aboutView } from "./views/about.js";
import { accountView } from "./views/account.js";
import { countBasket } from "./views/basket.js";
import { boardView, forgetBoard } from "./views/board.js";
import { forkedView } from "./views/continued.js";
import { designView } from "./views/design.js";
import { orderView, ordersView } from "./views/orders.js";
import { explain, FIELDS, REASONS } from "./words.js";

/**
 * @typedef {any[] & {poll?: () => unknown, pollMs?: number, redraw?: () => void, isStale?: () => boolean}} View
 *   A list of elements. `poll` runs every `pollMs` while the view is visible, and `redraw`
 *   whenever the checkout changes. `isStale` says whether the view shows an old copy of its data.
 */

const REFRESH_MS = 4_000;
export const RETRY_MS = 1_000; // Between attempts to open the shop or a view.
const VISITOR = "chandlery visitor"; // Whose data this tab holds; see Checkout.buyer.
const OUTDATED = "This page cannot be updated at the moment, so it may be out of date.";
export const VIEWS = {
  design: { title: "Candles", view: designView },
  orders: { title: "My orders", view: ordersView },
  account: { title: "Account", view: accountView },
  board: { title: "Staff", view: boardView },
  about: { title: "About", view: aboutView },
};
const main = document.getElementById("main");
const status = document.getElementById("status");
const outdated = document.getElementById("outdated");

export class App {
  /** @type {View} */
  #view = [];
  #timer = null;
  #polling = null; // The view whose poll is running.
  #renderings = 0; // Counted so that a slow rendering never replaces a newer one.
  #onRead = () => {};
  #control = null; // The control that the current notice belongs to.
  #back = null; // The view to return to after signing in.
  #fork = null; // A Forked error, whose view replaces every other.

  /** @param {World} world */
  constructor(world) {
    this.world = world;
    this.checkout = new Checkout(world);
    this.checkout.onchange = () => {
      const redraw = () => {
        countBasket(this.checkout);
        this.#view.redraw?.();
      };
      // A change that the shopper is making in this tab right now is not a surprise.
      if (["click", "input"].includes(window.event?.type)) redraw();
      else inBackground(redraw);
    };
    document.addEventListener("visibilitychange", () => this.#poll());
    guardClicks((button) => {
      this.#control = button;
      this.say("page-changed", REASONS.page_changed);
    });
  }

  // Shows the view that the URL names, and by default moves the focus to its title.
  // `isUnasked` marks a rendering that the shopper does not expect.
  async show({ focus = true, isUnasked = false } = {}) {
    const mine = (this.#renderings += 1);
    clearInterval(this.#timer);
    this.#followVisitor();
    document.querySelector("dialog")?.close(); // Its question is about the old view.
    const route = location.hash;
    const [name, id] = route.slice(1).split("/");
    main.setAttribute("aria-busy", "true");
    const view = await this.#load(name, id);
    if (mine !== this.#renderings) return;
    this.#view = view;
    if (view.poll) this.#timer = setInterval(() => this.#poll(), view.pollMs ?? REFRESH_MS);
    const replace = () => {
      const restore = focus ? () => {} : savePositions();
      main.replaceChildren(...view.flat().filter(Boolean));
      outdated.textContent = view.isStale?.() ? OUTDATED : "";
      countBasket(this.checkout);
      view.redraw?.();
      this.#place();
      restore();
    };
    if (focus) replace();
    else (isUnasked ? inBackground : steadily)(replace);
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
    // A payment that a reload interrupted is looked up without waiting for the first poll.
    if (view.redraw && this.checkout.open().some(({ state }) => state === "pending")) this.#poll();
  }

  /** @returns {Promise<View>} */
  async #load(name, id) {
    if (this.#fork) {
      status.replaceChildren(); // It may still confirm a payment.
      return forkedView(this.#fork, () => location.reload());
    }
    try {
      if (name === "order") return await orderView(this, Number(id));
      return await (Object.hasOwn(VIEWS, name) ? VIEWS[name] : VIEWS.design).view(this);
    } catch (error) {
      if (this.#noteFork(error)) return this.#load(name, id);
      const retry = h("button", { type: "button", id: "again", onclick: () => this.show() }, "Try again");
      // The view also retries by itself, without taking the focus from elsewhere.
      const poll = () => (main.contains(document.activeElement) ? this.refresh(true) : this.show({ focus: false, isUnasked: true }));
      return Object.assign([heading("failed", "That did not work"), failure(error), retry], { poll, pollMs: RETRY_MS });
    }
  }

  // Whether the error shows that the chain has forked, so that no view may stay.
  #noteFork(error) {
    if (error instanceof Forked) this.#fork = error;
    return error instanceof Forked;
  }

  // Removes a person's data from the tab once that person is no longer the one signed in.
  #followVisitor() {
    const { buyer } = this.checkout;
    const before = inTab.get(VISITOR);
    if (before && before !== buyer) {
      forgetAddresses();
      forgetBoard();
      status.querySelector(".good")?.remove();
      main.replaceChildren(h("p", {}, "One moment…"));
    }
    if (buyer) inTab.set(VISITOR, buyer);
    else inTab.remove(VISITOR);
    keepDraftsOf(buyer);
    this.checkout.migrate();
  }

  async #poll() {
    const view = this.#view;
    if (document.hidden || !view.poll || this.#polling === view || main.hasAttribute("aria-busy")) return;
    this.#polling = view;
    let words = "";
    try {
      await view.poll();
      if (view.isStale?.()) words = OUTDATED;
    } catch (error) {
      if (this.#noteFork(error)) return this.show();
      logUnexpected(error);
      words = OUTDATED;
    }
    if (this.#polling === view) this.#polling = null;
    if (this.#view === view && outdated.textContent !== words) inBackground(() => (outdated.textContent = words));
  }

  // Goes to another view and keeps the current notice. Await it in a control's action, or the
  // control could be pressed again meanwhile. `onRead` is called when the shopper moves on from
  // that view; after a reload it is not, since the view may not have been seen.
  go(hash, onRead = () => {}) {
    this.#onRead = onRead;
    history.pushState(null, "", hash); // This fires no hashchange.
    return this.show();
  }

  // Shows the view after the shopper has navigated.
  follow() {
    status.replaceChildren();
    this.#control = null;
    if (location.hash !== "#account") this.#back = null;
    this.#onRead();
    return this.show();
  }

  // A link to the account view, which returns here after signing in.
  signIn(words) {
    const onclick = () => (this.#back = location.hash || "#design");
    return h("a", { href: "#account", onclick }, words);
  }

  // Signs in by `action`, which may return a greeting, and returns to the view that asked for it.
  async enter(action) {
    const greeting = await action();
    inBrowser.remove(SIGNED_OUT);
    const back = this.#back;
    this.#back = null;
    if (back) await this.go(back);
    else await this.refresh();
    this.say("signed-in", greeting ?? "Welcome.", "good");
  }

  // Signs out by `action`, and empties the basket.
  async leave(action, event, text) {
    inBrowser.set(SIGNED_OUT, this.checkout.buyer); // Other tabs need it as soon as they learn of the sign-out.
    await action();
    this.checkout.clear();
    await this.done(event, text);
  }

  // Shows the same view again, and keeps the focus.
  async refresh(isUnasked = false) {
    const id = document.activeElement?.id;
    await this.show({ focus: false, isUnasked });
    const same = id && document.getElementById(id);
    (same || main.querySelector("h1"))?.focus({ preventScroll: true });
  }

  // Refreshes the view before reporting success, so that a notice is never ahead of the view.
  async done(event, text) {
    const fee = await this.feeWords();
    await this.refresh();
    this.say(event, text + fee, "good");
  }

  // A sentence about the fee for what was just done; "" if there was none.
  async feeWords() {
    const fee = await this.world.takeNewFees();
    return fee ? ` You paid a fee of ${approximate(fee, this.world)} for this.` : "";
  }

  // `event` names what happened, so that programs need not depend on the wording.
  say(event, text, kind = "") {
    this.#tell(h("p", { class: `notice ${kind}`, "data-event": event }, text));
  }

  // Reports news that the shopper did not ask for, below a control and without scrolling.
  announce(event, text, control = this.#control) {
    this.#control = control;
    inBackground(() => this.#tell(h("p", { class: "notice", "data-event": event }, text), false));
  }

  // Shows an error. If a form field caused it, it stays next to that field until the field is edited.
  fail(error, control = null) {
    if (this.#noteFork(error)) return void this.show();
    const notice = failure(error);
    const ids = error.fields ?? FIELDS[notice.dataset.reason] ?? [];
    const form = (control?.isConnected ? control : document.getElementById(control?.id))?.form;
    const wrong = ids.map((id) => form?.elements[id]).find(Boolean);
    if (wrong) {
      this.#control = wrong;
      wrong.setAttribute("aria-invalid", "true");
      wrong.addEventListener("input", () => {
        wrong.removeAttribute("aria-invalid");
        notice.remove();
      });
      wrong.focus();
    }
    this.#tell(notice);
  }

  // Puts the notice below its control, or where that was before it was hidden, or else below the title.
  #place() {
    const { id, isConnected } = this.#control ?? {};
    const control = isConnected ? this.#control : id && document.getElementById(id);
    const isUnfolded = control && !control.closest("details:not([open])");
    const near = isUnfolded ? (control.closest("[hidden]") ?? control) : main.querySelector("h1");
    (near?.closest(".buttons, .field, .wide") ?? near)?.after(status);
  }

  #tell(notice, scrolls = true) {
    const close = h("button", { type: "button", class: "close", title: "Close" }, "×");
    close.addEventListener("click", () => status.replaceChildren());
    notice.append(" ", close);
    this.#place();
    status.replaceChildren(notice);
    if (scrolls) status.scrollIntoView({ block: "nearest" });
  }

  // Like `attempt`, for an action that changes what the view shows. If it may have happened
  // already, the view is refreshed, so that nobody repeats it by mistake.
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

  // Runs a control's action while the control is disabled, and shows any error.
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
      this.fail(error, control);
    } finally {
      control.disabled = false;
      control.removeAttribute("aria-busy");
      this.#view.redraw?.();
      onResultShown();
    }
  }
}

// Returns a function that unfolds and scrolls the parts of a new rendering as they are in this one.
function savePositions() {
  const unfolded = [...main.querySelectorAll("details[open]")].map(({ id }) => id);
  const scrolled = [...main.querySelectorAll(".cards[id]")].map(({ id, scrollTop }) => ({ id, top: scrollTop }));
  return () => {
    for (const id of unfolded) document.getElementById(id)?.setAttribute("open", "");
    for (const { id, top } of scrolled) document.getElementById(id)?.scrollTo({ top });
  };
}

// An error as a notice in plain words. An unexpected one is also logged to the console.
export function failure(error) {
  logUnexpected(error);
  const { words, reason } = explain(error);
  return h("p", { class: "notice bad", "data-reason": reason }, words);
}

function markPage(current) {
  for (const link of document.querySelectorAll("#pages a")) {
    const isCurrent = link.getAttribute("href") === `#${current || "design"}`;
    if (isCurrent) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
}
