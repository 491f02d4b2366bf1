"""Purchases whose fate is not known, by themselves: a reference is kept while anything
sent under it may still be an order."""

import json
from collections.abc import Callable
from typing import Any

import pytest

Run = Callable[..., Any]

# A shop that places one order a reference. What becomes of an attempt is chosen by
# `next`; what arrives `late` does so when the test says.
SHOP = """
const { toHex } = await load("bytes");
const { OutcomeUnknown, Refused } = await load("errors");
const { Purchases } = await load("purchases");
class Shop {
  place = "central";
  who = "7";
  orders = new Map();
  late = [];
  closed = new Set();
  next = () => "answered";
  async buy({ reference }) {
    const fate = this.next();
    const name = toHex(reference);
    if (fate === "late") this.late.push(name);
    if (fate === "answered" || fate === "lost") this.arrive(name);
    const isPlaced = this.orders.has(name);
    if (this.closed.has(name) || (fate === "refused" && !isPlaced)) {
      throw Object.assign(new Refused("no", "paused"), { placed: false });
    }
    if (fate === "away") throw new Refused("nobody is there", "database_unavailable");
    if (fate !== "answered" && fate !== "refused") throw new OutcomeUnknown("silence");
    return { id: this.orders.get(name), sentence: "" };
  }
  arrive(name) {
    const isFree = !this.orders.has(name) && !this.closed.has(name);
    if (isFree) this.orders.set(name, this.orders.size + 1);
  }
  arriveAll() {
    this.late.splice(0).forEach((name) => this.arrive(name));
  }
  async fateOf(reference, attempts, close) {
    const order = this.orders.get(toHex(reference));
    if (close && !order) this.closed.add(toHex(reference));
    return { order, isClosed: close };
  }
}
const shop = new Shop();
const account = { id: "7", name: `tester ${Math.random()}` };
const purchases = new Purchases(shop, account);
const candle = (quantity) => ({ design: { shape: 0, size: 1, scent: 2 }, quantity });
const attempt = async (wanted, by = purchases) => {
  const done = await by.buy({ ...wanted, price: 5n }, "").catch(() => null);
  if (done) by.forget(done.reference); // the shopper is told
  return done?.id;
};
"""


@pytest.mark.parametrize("seed", [1, 2])
def test_retried_until_answered_every_purchase_is_one_order(
    in_modules: Run, seed: int
) -> None:
    told, orders, left = in_modules(
        SHOP
        + """
        let state = given[0];
        const chance = (n) => (state = (state * 48271) % 2147483647) % n;
        const fates = ["answered", "lost", "late", "gone", "refused", "away"];
        shop.next = () => fates[chance(fates.length)];
        const told = [];
        for (let n = 0; n < 50; n += 1) {
          const wanted = candle(1 + chance(3));
          let order;
          while (!order) {
            const tab = new Purchases(shop, account); // as after a reload
            if (chance(3) === 0) await tab.findOut(chance(2) === 0);
            if (chance(3) === 0) shop.arriveAll();
            order = await attempt(wanted, tab);
          }
          told.push(order);
        }
        shop.arriveAll();
        return [told, shop.orders.size, purchases.all()];
        """,
        seed,
    )
    assert len(set(told)) == 50
    assert orders == 50
    assert left == []


def test_a_basket_is_sent_whole_and_known_parts_of_it_are_not_sent_again(
    in_modules: Run,
) -> None:
    assert in_modules(
        SHOP
        + """
        const sent = [];
        shop.buyAll = async (items) => {
          sent.push(items.length);
          items.forEach(({ reference }) => shop.arrive(toHex(reference)));
          if (sent.length === 1) throw new OutcomeUnknown("silence");
          const ids = items.map(({ reference }) => shop.orders.get(toHex(reference)));
          return { ids, sentence: "" };
        };
        const basket = [1, 2, 3].map((n) => ({ ...candle(n), price: 5n }));
        await purchases.buyAll(basket, "").catch(() => null);
        const [first] = purchases.all();
        const known = await purchases.buy(basket[0], "");
        const done = await purchases.buyAll(basket, "");
        done.forEach(({ reference }) => purchases.forget(reference));
        const ids = done.map(({ id }) => id);
        return [sent, first.reference === known.reference, ids, purchases.all()];
        """
    ) == [[3, 2], True, [1, 2, 3], []]


def test_two_tabs_that_order_at_once_order_one(in_modules: Run) -> None:
    assert in_modules(
        SHOP
        + """
        const other = new Purchases(shop, account);
        shop.next = () => "lost";
        await Promise.all([attempt(candle(1)), attempt(candle(1), other)]);
        return [shop.orders.size, purchases.all().length];
        """
    ) == [1, 1]


def test_what_is_kept_of_a_purchase_has_a_bound(in_modules: Run) -> None:
    kept, answered, left = in_modules(
        SHOP
        + """
        shop.next = () => "gone";
        for (let n = 0; n < 50; n += 1) await attempt(candle(1));
        const kept = Object.keys(purchases.all()[0].attempts).length;
        shop.next = () => "answered";
        return [kept, await attempt(candle(1)), purchases.all().length];
        """
    )
    assert (kept, answered, left) == (20, 1, 0)


def test_a_purchase_is_forgotten_only_while_nobody_tries_it_again(
    in_modules: Run,
) -> None:
    """The shop says that nothing can arrive any more; meanwhile another tab sends."""
    assert in_modules(
        SHOP
        + """
        shop.next = () => "gone";
        await attempt(candle(1));
        shop.fateOf = async () => {
          await attempt(candle(1));
          return { isOver: true };
        };
        const gone = await purchases.findOut();
        const before = purchases.all().length;
        shop.fateOf = async () => ({ isOver: true });
        const later = await purchases.findOut();
        return [gone.length, before, later.length, purchases.all()];
        """
    ) == [0, 1, 1, []]


def test_another_candle_waits_for_a_word_while_the_fate_of_one_is_not_known(
    in_modules: Run,
) -> None:
    assert in_modules(
        SHOP
        + """
        shop.next = () => "gone";
        await attempt(candle(1));
        shop.next = () => "answered";
        const refused = await purchases.buy(candle(2), "").catch((error) => error);
        const [{ reference }] = purchases.all();
        purchases.setAside(reference);
        const other = await attempt(candle(2));
        await attempt(candle(1));
        return [refused.reason, other, shop.orders.get(reference), purchases.all()];
        """
    ) == ["earlier_order_open", 1, 2, []]


def test_what_an_earlier_release_kept_in_the_tab_is_taken_over(in_modules: Run) -> None:
    reference = "0x" + "5a" * 32
    design = {"shape": 0, "size": 1, "scent": 2}
    about = json.dumps(["7", {**design, "quantity": 2, "price": "0.0126"}])
    (kept,) = in_modules(
        SHOP
        + """
        sessionStorage.setItem("chandlery pending order", JSON.stringify(given[0]));
        return new Purchases(shop, account).all();
        """,
        {"about": about, "reference": reference},
    )
    assert kept["reference"] == reference
    assert (kept["design"], kept["quantity"]) == (design, 2)
    assert kept["price"] == str(126 * 10**14)


@pytest.mark.parametrize(("notice", "is_told"), [("bad", True), ("good", False)])
def test_a_late_look_at_an_earlier_order_takes_no_thanks_away(
    in_modules: Run, notice: str, is_told: bool
) -> None:
    """The page looks by itself, and the shopper may order the same again meanwhile."""
    said = in_modules(
        SHOP
        + """
        const { openPurchases } = await load("views/open");
        const { h } = await load("dom");
        const status = h("div", { id: "status" }, h("p", { class: given[0] }));
        document.documentElement.append(status);
        const said = [];
        const world = { kind: "central", currency: "coins" };
        const say = (event) => said.push(event);
        const app = { world, purchasesOf: () => purchases, say };
        const names = ["a", "b", "c"];
        const catalogue = { shapes: names, sizes: names, scents: names };
        const open = openPurchases(app, account, catalogue);
        shop.next = () => "lost";
        await attempt(candle(1));
        await open.findOut();
        status.remove();
        return said;
        """,
        f"notice {notice}",
    )
    assert said == ["earlier-known"] * is_told
