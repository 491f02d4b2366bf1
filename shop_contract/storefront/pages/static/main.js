// The entry point: finds out which backend serves the page, opens it, and starts the app.

/** @import { World } from "./types.js" */

import { chosen, linked } from "./anchor.js";
import { App, failure, RETRY_MS, VIEWS } from "./app.js";
import { Forked } from "./chain/branches.js";
import { genesisOf } from "./chain/directory.js";
import { NotAccepted } from "./chain/finality.js";
import { h, heading } from "./dom.js";
import { NoAnswer, refusal } from "./errors.js";
import { inBackground } from "./presses.js";
import { basketLink } from "./views/basket.js";
import { continuedView, forkedView } from "./views/continued.js";
import { CentralWorld } from "./worlds/central.js";
import { ChainWorld } from "./worlds/chain.js";

const ANOTHER = "This trial shop has been set up again since your last visit, so it does not have your earlier orders.";
const NO_SHOP =
  "No shop is set up here. Deploy one with “chandlery shop deploy”, or open this page with ?shop=0x… and the shop's address.";
const main = document.getElementById("main");

// The configuration comes from the server, or from the page itself if that is a single file.
async function configuration() {
  const within = document.getElementById("config");
  if (within) return { ...JSON.parse(within.textContent), isFile: true, showsIcons: true };
  const response = await fetch("static/config.json").catch(() => null);
  const config = response?.ok && (await response.json().catch(() => null));
  if (!config) throw new NoAnswer("the server sent no configuration");
  // Wallet icons are data URIs, which the page's policy may forbid.
  const policy = response.headers.get("Content-Security-Policy") ?? "img-src data:";
  config.showsIcons = /img-src[^;]* data:/.test(policy);
  return config;
}

// Adds the shop that the link names, or that this browser opened before.
async function withShop(config) {
  if (config.isFile) return config;
  const { genesis, shop } = linked();
  const address = (shop ?? config.shop?.address)?.toLowerCase();
  if (!address) throw refusal("no_shop", NO_SHOP);
  const found = { ...config, shop: { ...config.shop, address } };
  found.genesis = genesis ?? config.shop?.genesis ?? (await genesisOf(found));
  return chosen(found, (question) => main.replaceChildren(...question));
}

function drawFrame({ explorer }) {
  const links = Object.entries(VIEWS).map(([name, { title }]) => h("li", {}, h("a", { href: `#${name}` }, title)));
  document.getElementById("pages").replaceChildren(...links, basketLink);
  const record = explorer ? [" · ", h("a", { href: explorer }, "For experts: the public record")] : null;
  document.getElementById("foot").replaceChildren(h("p", {}, h("a", { href: "#about" }, "More about this shop"), record));
}

async function start() {
  let config = await configuration();
  const isChain = config.world === "chain";
  if (isChain) config = await withShop(config);
  const world = /** @type {World} */ (isChain ? new ChainWorld(config) : new CentralWorld(config));
  const moved = document.getElementById("moved");
  world.onmove = (words, names) => inBackground(() => Object.assign(moved, { textContent: words, title: names }));
  await world.open();
  // Somebody who came by a staff link starts at the board.
  const isStaff = world.cameByLink && (await world.account())?.roles.length;
  if (isStaff && !location.hash) history.replaceState(null, "", "#board");
  const app = new App(world);
  world.onchange = async (event, words) => {
    await app.refresh(true);
    if (words) app.say(event, words);
  };
  drawFrame(config);
  addEventListener("hashchange", () => app.follow());
  // A page restored from the back/forward cache has missed what other tabs did.
  addEventListener("pageshow", ({ persisted }) => persisted && location.reload());
  addEventListener("error", ({ error }) => error && app.fail(error));
  addEventListener("unhandledrejection", (event) => {
    event.preventDefault(); // `fail` logs it if it is unexpected.
    app.fail(event.reason);
  });
  await app.show({ focus: !document.hidden && location.hash === "#basket" });
  if (!isSecureContext) app.fail(refusal("no_secure_context"));
  else if (world.linkError) app.fail(world.linkError);
  else if (config.isAnother) app.say("shop-replaced", ANOTHER);
  // The offline copy is optional: browsers refuse it for files, private windows and self-signed
  // certificates.
  if (!config.is_temporary) keepPage().catch(() => {});
}

// Opens the shop, and keeps trying while it is closed.
function open() {
  start().catch((error) => {
    if (error instanceof NotAccepted) return main.replaceChildren(...continuedView(error, open));
    if (error instanceof Forked) return main.replaceChildren(...forkedView(error, open));
    const soon = h("p", {}, "This page will open by itself as soon as the shop does.");
    main.replaceChildren(heading("closed", "The shop is closed"), failure(error), soon);
    setTimeout(open, RETRY_MS);
  });
}

// Caches the page's files, so that a reload works while the server that sent them is down.
// Browsers allow this on HTTPS and on localhost.
async function keepPage() {
  if (!navigator.serviceWorker || !isSecureContext) return;
  await navigator.serviceWorker.register("worker.js");
  const cache = await caches.open("chandlery shop");
  const loaded = performance.getEntriesByType("resource").map(({ name }) => name);
  const here = loaded.filter((url) => new URL(url).origin === location.origin);
  const files = [location.pathname, ...new Set(here.filter((url) => url.includes("/static/")))];
  // The worker drops the cache when a file changes. Only the configuration has no ETag.
  const kept = await Promise.all(files.map((url) => cache.match(url, { ignoreVary: true })));
  await cache.addAll(files.filter((url, at) => !kept[at] || url.endsWith("/config.json")));
}

document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});

// A link with a key or token may be opened in a tab that already shows the shop.
addEventListener("hashchange", () => {
  if (/^#(key|token)=/.test(location.hash)) location.reload();
});

open();
