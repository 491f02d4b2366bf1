// Routing, search, and live refresh of the current view.

import { forgetCode, loadInterfaces } from "./abi.js";
import { h, patchChildren } from "./dom.js";
import { isHeld, onFailed, onUpdated, showFreshness } from "./freshness.js";
import { Failed, listen, one, Refused } from "./rpc.js";
import { findShop, hasShop } from "./shop.js";
import { grow, names } from "./show.js";
import { addressOf, hashOf, numberOf } from "./spelling.js";
import { address } from "./views/address.js";
import { block } from "./views/block.js";
import { home } from "./views/home.js";
import { order } from "./views/order.js";
import { pool } from "./views/pool.js";
import { transaction } from "./views/transaction.js";
import { validators } from "./views/validators.js";

const REFRESH_MS = 500; // The shortest pause between two refreshes, however fast blocks arrive.
const POLL_MS = 2_000; // The longest pause, because a WebSocket may be silent or unavailable.

// `read` turns the argument in the URL into the node's spelling. A view with `byBlock` changes
// only when the newest block does.
const VIEWS = {
  "": { show: home },
  block: { show: block, read: (text) => hashOf(text) ?? numberOf(text), needs: "a block number or hash", byBlock: true },
  tx: { show: transaction, read: hashOf, needs: "a transaction hash" },
  address: { show: address, read: addressOf, needs: "an address" },
  order: { show: order, read: numberOf, needs: "an order number", byBlock: true },
  search: { show: nothing },
  validators: { show: validators },
  pool: { show: pool },
};

const main = document.getElementById("main");
let isPublic = false;
let turn = 0; // Counts navigations, so that a late response cannot replace a newer page.
let shownHead = null; // The hash of the newest block when the view was last rendered.
let hasNews = false;
let wake = () => {};

function route() {
  const [name, ...rest] = location.hash.slice(1).split("/");
  let argument = rest.filter(Boolean).join("/");
  try {
    argument = decodeURIComponent(argument);
  } catch {
    // The text has a stray percent sign, and is used as it is.
  }
  return { name: Object.hasOwn(VIEWS, name) ? name : "", argument };
}

const notice = (title, error) => [h("h1", { tabindex: "-1" }, title), h("p", { class: "notice" }, error.message)];

// Returns the view's content. Throws Failed if the node cannot tell what the content is.
async function contentOf({ name, argument }, head, status) {
  const view = VIEWS[name];
  try {
    const wanted = view.read ? view.read(argument) : argument;
    if (wanted === null) throw new Refused(`“${argument}” is not ${view.needs}.`);
    return await view.show(wanted, { head, status });
  } catch (error) {
    if (error instanceof Failed || !(error instanceof Refused)) throw error;
    return notice("Not found", error);
  }
}

// Renders the view for the URL's hash. A refresh (`follow`) keeps the old content if it fails.
async function render(follow = false) {
  if (!follow) {
    [turn, shownHead] = [turn + 1, null];
    main.setAttribute("aria-busy", "true");
    forgetCode();
  }
  const [mine, place, asked_ms] = [turn, route(), performance.now()];
  try {
    const [head, status] = await Promise.all([one("eth_getBlockByNumber", "latest", false), isPublic ? null : one("qbft_status")]);
    if (!follow && !hasShop()) await findShop(); // The shop may have been deployed after the page was opened.
    const isCurrent = VIEWS[place.name].byBlock && head.hash === shownHead;
    const content = isCurrent ? null : await contentOf(place, head, status);
    if (mine !== turn) return;
    if (!(follow && isHeld())) {
      if (content) show(content, follow);
      shownHead = head.hash;
    }
    onUpdated(asked_ms, status);
  } catch (error) {
    if (!(error instanceof Failed)) reportError(error);
    if (mine !== turn) return;
    // After a fork, the old content may show a payment that no longer counts.
    const isFork = error.message.startsWith("the chain forked");
    if (isFork) shownHead = null;
    if (isFork || !follow) show(notice(isFork ? "The chain forked" : "Not available", error), follow);
    onFailed(error);
  }
}

// Shows new content. With `follow`, it is a newer state of the same page.
function show(content, follow) {
  const parts = content.flat(Infinity).filter((part) => part !== null && part !== undefined);
  grow();
  if (follow) patchChildren(main, parts);
  else main.replaceChildren(...parts);
  main.removeAttribute("aria-busy");
  main.dataset.route = location.hash;
  mark(route().name);
  document.title = `${main.querySelector("h1").textContent} – explorer`;
  if (!follow) main.querySelector("h1").focus({ preventScroll: true });
}

function mark(name) {
  for (const link of document.querySelectorAll("nav a")) {
    const isHere = link.getAttribute("href").slice(1) === name;
    if (isHere) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
}

function onNews() {
  hasNews = true;
  wake();
}

// The only refresh loop. A refresh ends before the next begins, so a slow link delays the page
// but never freezes it.
async function keepCurrent() {
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, REFRESH_MS));
    await new Promise((resolve) => {
      wake = () => resolve(null);
      setTimeout(resolve, hasNews ? 0 : POLL_MS - REFRESH_MS);
    });
    if (main.hasAttribute("aria-busy")) continue; // A page is being opened.
    hasNews = false;
    await render(true);
  }
}

async function find(event) {
  event.preventDefault();
  const before = location.hash;
  const field = /** @type {HTMLInputElement} */ (document.getElementById("wanted"));
  const wanted = field.value.trim().toLowerCase();
  const [, id] = wanted.replaceAll(",", "").match(/^order\s*(?:#|no\.?)?\s*(\d+)$/) ?? [];
  const [hash, height] = [hashOf(wanted), numberOf(wanted.replace(/^block/, ""))];
  if (id) location.hash = `order/${id}`;
  else if (addressOf(wanted)) location.hash = `address/${addressOf(wanted)}`;
  else if (hash) {
    // If this request fails, the transaction view reports the error.
    const found = await one("eth_getBlockByHash", hash, false).catch(() => null);
    location.hash = `${found ? "block" : "tx"}/${hash}`;
  } else if (height) location.hash = `block/${height}`;
  else location.hash = `search/${encodeURIComponent(wanted)}`;
  if (location.hash === before) render();
}

async function nothing(wanted) {
  throw new Refused(`“${wanted}” is not a block number, hash or address. To find an order, type for example “order 4”.`);
}

async function start() {
  const config = await (await fetch("static/config.json")).json();
  document.getElementById("chain").textContent = `chain ${config.chain_id}`;
  document.getElementById("chain").title = config.client;
  isPublic = Boolean(config.is_public);
  // The public port does not serve the methods that these views need.
  for (const name of isPublic ? ["validators", "pool"] : []) {
    delete VIEWS[name];
    document.querySelector(`nav a[href="#${name}"]`).parentElement.remove();
  }
  // A node without a name is shown by its address, as in `chandlery status`.
  for (const [address, name] of Object.entries(config.names ?? {})) names.set(address, name);
  await loadInterfaces();
  addEventListener("hashchange", () => render());
  document.getElementById("search").addEventListener("submit", find);
  document.querySelector(".skip").addEventListener("click", (event) => {
    event.preventDefault(); // Following the link would leave the current view.
    main.focus();
  });
  await render();
  listen(onNews);
  setInterval(() => {
    grow();
    showFreshness();
  }, 1_000);
  await keepCurrent();
}

start().catch((error) => {
  reportError(error);
  show(notice("Not available", new Error("The explorer could not start. Reload the page.")), false);
});
