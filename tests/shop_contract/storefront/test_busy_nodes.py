"""Tests that the page makes few requests, and retries busy nodes only when allowed."""

from collections.abc import Callable
from typing import Any

SHELF = """
const { ShopStorage, CODES } = await load("chain/storage");
const [address] = given;
const [code] = Object.keys(CODES);
const counts = [2, 3, 1];
localStorage.removeItem(`chandlery options of ${address}`);
const visit = async () => {
  const proven = new Set(); // as of one block
  let requests = 0;
  const state = {
    words: async (_, slots) => {
      if (slots.some((slot) => !proven.has(BigInt(slot)))) requests += 1;
      slots.forEach((slot) => proven.add(BigInt(slot)));
      return slots.map((slot) => BigInt(counts[lengths.indexOf(slot)] ?? 1));
    },
  };
  const storage = new ShopStorage(state, address, code);
  const lengths = [storage.slots._shapes, storage.slots._sizes, storage.slots._scents];
  const { skus, shapes } = await storage.catalogue();
  return [requests, skus.length, shapes.length];
};
const visits = [await visit(), await visit()];
counts[2] = 4;
return [...visits, await visit(), await visit()];
"""

COMING_BACK = """
const { Rpc } = await load("chain/rpc");
const [status, refusals, asksAll] = given;
const asked = [];
const [fetch, setTimeout, random] = [window.fetch, window.setTimeout, Math.random];
const waits = [];
Math.random = () => 0.5;
window.setTimeout = (call, wait, ...more) => {
  if (wait > 4_000) waits.push(wait);
  return setTimeout(call, wait > 4_000 ? 0 : wait, ...more);
};
window.fetch = async (url) => {
  asked.push(url);
  const isBusy = asked.length <= refusals;
  const body = isBusy ? { error: { message: "busy" } } : { id: 0, result: "0x5" };
  const headers = isBusy ? { "Retry-After": "7" } : {};
  return new Response(JSON.stringify(body), { status: isBusy ? status : 200, headers });
};
try {
  const nodes = ["a", "b"].map((name) => ({ name, url: `http://${name}/` }));
  const rpc = new Rpc(nodes);
  const height = async (ask) => (await ask([["eth_blockNumber"]]))[0];
  const asking = asksAll ? rpc.any(height) : rpc.call("eth_blockNumber");
  const found = await asking.catch(({ message }) => message);
  return [found, asked.length, waits];
} finally {
  Object.assign(window, { fetch, setTimeout });
  Math.random = random;
}
"""

LATE_ANSWER = """
const { Servers } = await load("servers");
const [hasLied] = given;
sessionStorage.clear();
const shown = [];
const all = ["a", "b"].map((name) => ({ name, url: name }));
const servers = new Servers(all, (words) => shown.push(Boolean(words)));
servers.demote(all[0], hasLied);
await servers.watch(all[1], Promise.resolve());
await servers.watch(all[0], Promise.resolve());
return shown;
"""


def test_node_is_reported_as_down_only_until_it_responds(
    in_modules: Callable[..., Any],
) -> None:
    assert in_modules(LATE_ANSWER, False) == [True, False]
    assert in_modules(LATE_ANSWER, True) == [True], "a lie is not forgotten"


def test_catalogue_loads_in_one_request_unless_it_has_grown(
    in_modules: Callable[..., Any],
) -> None:
    first, second, grown, again = in_modules(SHELF, "0x" + "11" * 20)
    assert first == [1, 6, 2]
    assert second == [1, 6, 2]
    assert grown == [2, 24, 2]  # the owner has added scents meanwhile
    assert again == [1, 24, 2]


def test_storefront_skips_overloaded_nodes_and_retries_if_all_are_overloaded(
    in_modules: Callable[..., Any],
) -> None:
    for status in (429, 503):
        assert in_modules(COMING_BACK, status, 1) == ["0x5", 2, []]
        assert in_modules(COMING_BACK, status, 3) == ["0x5", 4, [10_500]]
    found, asked, waits = in_modules(COMING_BACK, 503, 10**9)
    assert "503" in found
    assert (asked, len(waits)) == (12, 5)


def test_request_to_all_nodes_is_repeated_if_all_are_overloaded(in_modules):
    assert in_modules(COMING_BACK, 429, 1, True) == ["0x5", 2, []]
    assert in_modules(COMING_BACK, 429, 2, True) == ["0x5", 4, [10_500]]
    found, asked, waits = in_modules(COMING_BACK, 429, 10**9, True)
    assert (found, asked, len(waits)) == ("no node answers", 12, 5)
