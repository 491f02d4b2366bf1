// Which shop this is: the hash of its chain's first block, and its contract's address. All
// that the page proves begins there, so it is said by the link that the shop gives out, or
// by the node at the first visit, and remembered. Another one is not opened unasked.

import { h, heading } from "./dom.js";
import { inBrowser } from "./kept.js";

const KEPT_AS = "chandlery shop";
const FORMS = { genesis: /^0x[0-9a-f]{64}$/, shop: /^0x[0-9a-f]{40}$/ };

// What the address of the page names: {genesis, shop}, either may be missing.
export function linked() {
  const found = {};
  for (const [name, form] of Object.entries(FORMS)) {
    const value = new URLSearchParams(location.search).get(name)?.toLowerCase();
    if (value === undefined) continue;
    if (!form.test(value)) throw new Error(`the link to this shop names no ${name}: ${value}`);
    found[name] = value;
  }
  return found;
}

// The link to this very shop, as it may be given to others.
export function linkTo({ genesis, shop }) {
  const query = new URLSearchParams({ genesis, shop: shop.address });
  return `${location.origin}${location.pathname}?${query}`;
}

const parsed = () => JSON.parse(inBrowser.get(KEPT_AS));

export const remember = ({ chain_id, genesis, shop }) =>
  inBrowser.set(KEPT_AS, JSON.stringify({ chain_id, genesis, shop }));

const LOCAL = ["localhost", "127.0.0.1", "[::1]"];

// The shop that is to be opened, of the one that was found and the one that was opened here
// before: where they differ, the shopper says which. `ask(elements)` shows the question. Test
// networks on this very computer are made anew all the time: {isAnother} says it quietly.
export async function chosen(found, ask) {
  const kept = parsed();
  const isSame = (name) => name(kept) === name(found);
  const names = [(one) => one.genesis, (one) => one.shop.address, (one) => one.chain_id];
  if (!kept || names.every(isSame)) return found;
  if (LOCAL.includes(location.hostname) && !Object.keys(linked()).length)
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
      heading("another-shop", "This is another shop"),
      h(
        "p",
        { class: "notice bad", role: "alert" },
        "The page, or the link that you followed, names another shop than the one that was opened here before. Somebody may want your money: ask the shop by another way. If you have just made a new test network, all is well.",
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
