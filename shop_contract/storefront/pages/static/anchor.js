// The trust anchor: the genesis hash of the shop's chain, and the address of its contract. All
// proofs begin there. It comes from the shop's link, or from the node on the first visit, and is
// then remembered. A different one is opened only with the shopper's consent.

import { h, heading } from "./dom.js";
import { refusal } from "./errors.js";
import { inBrowser } from "./kept.js";

const KEPT_AS = "chandlery shop";
const FORMS = { genesis: /^0x[0-9a-f]{64}$/, shop: /^0x[0-9a-f]{40}$/ };

// The {genesis, shop} in the page's URL; either may be missing.
export function linked() {
  const found = {};
  for (const [name, form] of Object.entries(FORMS)) {
    const value = new URLSearchParams(location.search).get(name)?.toLowerCase();
    if (value === undefined) continue;
    if (!form.test(value)) throw refusal("broken_link");
    found[name] = value;
  }
  return found;
}

// A link that names exactly this chain and contract.
export function linkTo({ genesis, shop }) {
  const query = new URLSearchParams({ genesis, shop: shop.address });
  return `${location.origin}${location.pathname}?${query}`;
}

export const remember = ({ chain_id, genesis, shop }) =>
  inBrowser.set(KEPT_AS, JSON.stringify({ chain_id, genesis, shop }));

const LOCAL = ["localhost", "127.0.0.1", "[::1]"];

// The shop to open. If `found` differs from the remembered one, the shopper decides;
// `ask(elements)` shows the question. Networks on localhost and in the story are recreated all
// the time, so for those the result only has `isAnother` set.
export async function chosen(found, ask) {
  const kept = inBrowser.json(KEPT_AS);
  const isSame = (name) => name(kept) === name(found);
  const names = [(one) => one.genesis, (one) => one.shop.address, (one) => one.chain_id];
  if (!kept || names.every(isSame)) return found;
  if ((LOCAL.includes(location.hostname) || found.is_temporary) && !Object.keys(linked()).length)
    return { ...found, isAnother: true };
  return new Promise((decided) => {
    const decide = (one) => {
      remember(one);
      decided(one);
    };
    const choice = (id, text, one) =>
      h("button", { type: "button", id, onclick: () => decide(one) }, text);
    const describe = ({ genesis, shop }) => [
      h("dt", {}, "Contract"),
      h("dd", {}, shop.address),
      h("dt", {}, "Chain"),
      h("dd", {}, genesis),
    ];
    ask([
      heading("another-shop", "This is a different shop"),
      h(
        "p",
        { class: "notice bad", role: "alert" },
        "This page, or the link you followed, names a different shop from the one you opened here before. Somebody may be after your money, so check with the shop some other way. If you have just created a new test network, all is well.",
      ),
      h("h2", {}, "The shop that you know"),
      h("dl", { class: "facts" }, describe(kept)),
      h("h2", {}, "The other one"),
      h("dl", { class: "facts" }, describe(found)),
      h(
        "div",
        { class: "buttons" },
        choice("known-shop", "Stay with the shop that I know", { ...found, ...kept }),
        choice("other-shop", "Open the other one", found),
      ),
    ]);
  });
}
