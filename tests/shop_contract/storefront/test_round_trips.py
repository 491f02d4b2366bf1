"""Tests of how many sequential round trips the page needs before it shows prices.

On a mobile network, each round trip takes as long as transferring 30 kB.
"""

import pytest

from tests.shop_contract.storefront.conftest import CentralShop, ChainShop, Visit

ATTEMPTS = 3  # An overloaded node refuses a request, which adds a round trip.
# This script holds responses until all pending requests have one, so a dependent
# request always counts as a further round trip.
COUNTING = """
window.trips = 0;
if (location.host) localStorage.clear(); // Every attempt is a first visit.
{
  const send = window.fetch;
  let [open, there, wasQuiet] = [0, [], false];
  window.fetch = async (...asked) => {
    open += 1;
    wasQuiet = false;
    const answer = await send(...asked).finally(() => (open -= 1));
    await new Promise((deliver) => there.push(deliver));
    return answer;
  };
  const deliver = () => {
    if (open || !there.length) return;
    if (wasQuiet) {
      window.trips += 1;
      there.splice(0).forEach((each) => each());
    }
    wasQuiet = !wasQuiet;
  };
  setInterval(deliver, 50);
  const look = () => {
    const isShown = /\\d/.test(document.querySelector("#price")?.innerText ?? "");
    if (isShown) window.tripsUntilShown ??= window.trips;
  };
  new MutationObserver(look).observe(document, { subtree: true, childList: true });
}
"""
# This script freezes the chain and the clock. The page would otherwise refetch when a
# block arrives between two responses, or when the head is a second old.
AT_ONE_BLOCK = """
{
  const [send, now, height] = [window.fetch, Date.now(), "%s"];
  Date.now = () => now;
  window.fetch = async (url, init) => {
    if (!init?.body) return send(url, init);
    const body = init.body.replaceAll('"latest"', `"${height}"`);
    const asked = [JSON.parse(body)].flat();
    const told = await (await send(url, { ...init, body })).json();
    for (const answer of [told].flat())
      if (asked[answer.id]?.method === "eth_blockNumber") answer.result = height;
    return new Response(JSON.stringify(told));
  };
}
"""
PRELOADED = """
const entries = performance.getEntriesByType("resource");
return entries.filter(({ name }) => name.endsWith("/config.json"))[0].initiatorType;
"""


@pytest.mark.parametrize("world", ["chain", "central"])
@pytest.mark.parametrize("is_known", [False, True])
def test_storefront_shows_prices_within_three_network_round_trips(
    chain_shop: ChainShop,
    central_shop: CentralShop,
    visit: Visit,
    world: str,
    is_known: bool,
) -> None:
    before = COUNTING
    if world == "chain":
        before = AT_ONE_BLOCK % chain_shop.rpc.call("eth_blockNumber") + COUNTING
        url, who = f"{chain_shop.urls[0]}/shop/", f"#key={chain_shop.keys[9]}"
    else:
        token = central_shop.customer_token("far") if is_known else ""
        url, who = f"{central_shop.url}/", f"#token={token}"
    # The centralized shop needs an extra trip to identify a signed-in customer.
    needed = 2 + (is_known and world == "central")
    for _ in range(ATTEMPTS):
        shopper = visit(url, who if is_known else "", before=before)
        assert "each" in shopper.text("#price")
        assert shopper.driver.execute_script(PRELOADED) == "link"
        trips = shopper.driver.execute_script("return window.tripsUntilShown")
        if trips <= needed:
            break
    assert trips == needed
