// Routing, search, and live refresh of the current view.

import { loadInterfaces } from "./abi.js";
import { h } from "./dom.js";
import { listen, one, Refused } from "./rpc.js";
import { findShop } from "./shop.js";
import { grow } from "./show.js";
import { address } from "./views/address.js";
import { block } from "./views/block.js";
import { home } from "./views/home.js";
import { order } from "./views/order.js";
import { pool } from "./views/pool.js";
import { transaction } from "./views/transaction.js";
import { validators } from "./views/validators.js";

const REFRESH_MS = 500;
const LOOK_MS = 5_000;

const VIEWS = {
  "": { show: home, live: true },
  block: { show: block, live: false },
  tx: { show: transaction, live: false },
  address: { show: address, live: true },
  order: { show: order, live: false },
  search: { show: nothing, live: false },
  validators: { show: validators, live: true },
  pool: { show: pool, live: true },
};

const main = document.getElementById("main");
let turn = 0;
let planned = null;

function route() {
  const [name, ...rest] = location.hash.slice(1).split("/");
  return { name: name in VIEWS ? name : "", argument: rest.join("/") };
}

// Renders the view for the URL's hash. `follow` preserves the focus and scroll position.
async function render(follow = false) {
  const { name, argument } = route();
  turn += 1;
  const mine = turn;
  main.setAttribute("aria-busy", "true");
  let content;
  try {
    content = await VIEWS[name].show(argument);
  } catch (error) {
    if (!(error instanceof Refused || error instanceof SyntaxError)) throw error;
    content = [h("h1", { tabindex: "-1" }, "Not found"), h("p", { class: "notice" }, error.message)];
  }
  if (mine !== turn) return; // another page was opened meanwhile
  const scrolled = Array.from(main.querySelectorAll(".wide"), (part) => part.scrollLeft);
  const focused = main.contains(document.activeElement) ? document.activeElement.getAttribute("href") : null;
  main.replaceChildren(...content.flat(Infinity).filter((part) => part !== null && part !== undefined));
  main.querySelectorAll(".wide").forEach((part, at) => {
    part.scrollLeft = follow ? (scrolled[at] ?? 0) : 0;
  });
  main.removeAttribute("aria-busy");
  main.dataset.route = location.hash;
  mark(name);
  document.title = `${main.querySelector("h1").textContent} – explorer`;
  if (!follow) main.querySelector("h1").focus({ preventScroll: true });
  else if (focused) {
    /** @type {HTMLElement | null} */
    const link = main.querySelector(`[href="${CSS.escape(focused)}"]`);
    link?.focus({ preventScroll: true });
  }
}

function mark(name) {
  for (const link of document.querySelectorAll("nav a")) {
    const isHere = link.getAttribute("href").slice(1) === name;
    if (isHere) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
}

// Schedules a refresh, at most once per REFRESH_MS however fast blocks arrive.
function refresh() {
  if (!VIEWS[route().name].live || planned !== null) return;
  planned = setTimeout(() => {
    planned = null;
    render(true);
  }, REFRESH_MS);
}

async function find(event) {
  event.preventDefault();
  const before = location.hash;
  const field = /** @type {HTMLInputElement} */ (document.getElementById("wanted"));
  const wanted = field.value.trim().toLowerCase().replaceAll(",", "");
  const [, id] = wanted.match(/^order\s*(?:#|no\.?)?\s*(\d+)$/) ?? [];
  if (id) location.hash = `order/${id}`;
  else if (/^\d+$/.test(wanted)) location.hash = `block/${wanted}`;
  else if (/^0x[0-9a-f]{40}$/.test(wanted)) location.hash = `address/${wanted}`;
  else if (/^0x[0-9a-f]{64}$/.test(wanted)) {
    // If this request fails, the transaction view reports the error.
    const found = await one("eth_getBlockByHash", wanted, false).catch(() => null);
    location.hash = `${found ? "block" : "tx"}/${wanted}`;
  } else location.hash = `search/${encodeURIComponent(wanted)}`;
  if (location.hash === before) render();
}

async function nothing(wanted) {
  throw new Refused(
    `“${decodeURIComponent(wanted)}” is not a block number, hash or address. To find an order, type for example “order 4”.`,
  );
}

const live = document.getElementById("live");

let isConnected = false;

function onState(isOpen) {
  isConnected = isOpen;
  say(isOpen ? "live" : "not connected, trying again", isOpen);
}

function say(words, isGood) {
  if (live.textContent === words) return; // Screen readers announce every change.
  live.textContent = words;
  live.className = isGood ? "chip good" : "chip bad";
}

// Shows a warning if the node is connected but the chain has stalled.
async function look() {
  const { head } = await one("qbft_status").catch(() => ({}));
  if (!isConnected || !head) return;
  const minutes = Math.floor(head.age_s / 60);
  const since = minutes ? `${minutes} min` : `${Math.round(head.age_s / 10) * 10} s`;
  if (head.overdue) say(`no block for ${since}`, false);
  else say("live", true);
}

async function start() {
  const config = await (await fetch("static/config.json")).json();
  document.getElementById("chain").textContent = `chain ${config.chain_id}`;
  document.getElementById("chain").title = config.client;
  await loadInterfaces();
  await findShop();
  addEventListener("hashchange", () => render());
  document.getElementById("search").addEventListener("submit", find);
  await render();
  listen({ onHead: refresh, onPending: refresh, onState });
  setInterval(look, LOOK_MS);
  setInterval(grow, 1_000);
}

start();
