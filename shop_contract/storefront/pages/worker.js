// A service worker that serves the page's own files while their server is down.
//
// The page caches all its files together (main.js). They belong to one version, so the cache
// is dropped as soon as one of them has changed.

/// <reference lib="webworker" />

const worker = /** @type {ServiceWorkerGlobalScope} */ (/** @type {unknown} */ (self));
const TIMEOUT_MS = 700; // Before the cached copy of a file is used.
const BACKOFF_MS = 10_000; // A silent server is not tried again for this long.
let backoffUntil = 0;

worker.addEventListener("install", () => worker.skipWaiting());
worker.addEventListener("activate", (event) => event.waitUntil(worker.clients.claim()));

worker.addEventListener("fetch", (event) => {
  const { method, mode, url } = event.request;
  const { origin, pathname } = new URL(url);
  const isFile = mode === "navigate" || pathname.includes("/static/");
  if (method === "GET" && origin === location.origin && isFile)
    event.respondWith(answer(event.request));
});

/** @param {Request} request */
async function answer(request) {
  // The query names the shop; the page is the same for all of them.
  const ignoreSearch = request.mode === "navigate";
  const kept = await caches.match(request, { ignoreVary: true, ignoreSearch });
  if (!kept) return fetch(request);
  if (Date.now() < backoffUntil) return kept;
  try {
    // Fetched by URL, because a navigation request accepts no options.
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    const fresh = await fetch(request.url, { signal, cache: "no-cache" });
    if (fresh.status >= 500) return kept;
    // Read the whole body now, or the timeout would cut it off on its way to the page.
    const body = await fresh.blob();
    if (fresh.headers.get("ETag") !== kept.headers.get("ETag"))
      await caches.delete("chandlery shop");
    return new Response(body, fresh);
  } catch {
    backoffUntil = Date.now() + BACKOFF_MS;
    return kept;
  }
}
