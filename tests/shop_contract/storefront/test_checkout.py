"""The checkout's state machine, against a fake shop that places each reference once."""

import json
from collections.abc import Callable
from typing import Any

import pytest

Run = Callable[..., Any]

# `next` sets the outcome of an attempt. A "late" attempt arrives when the test says.
SHOP = """
const { toHex } = await load("bytes");
const { OutcomeUnknown, Refused } = await load("errors");
const { Checkout } = await load("checkout");
class Shop {
  place = `test ${Math.random()}`;
  who = "7";
  identity = "7 (tester)";
  orders = new Map();
  late = [];
  closed = new Set();
  sent = [];
  next = () => "answered";
  async buyAll(items) {
    const fate = this.next();
    const names = items.map(({ reference }) => toHex(reference));
    this.sent.push(names);
    if (fate === "late") this.late.push(names);
    if (fate === "answered" || fate === "lost") this.arrive(names);
    if (fate === "away") throw new Refused("nobody is there", "database_unavailable");
    if (fate !== "answered" && fate !== "refused") throw new OutcomeUnknown("silence");
    const ids = names.map((name) => this.orders.get(name));
    if (ids.every(Boolean)) return { ids };
    if (ids.some(Boolean)) throw new Refused("no", "already_placed");
    const reason = fate === "refused" ? "paused" : "reference_closed";
    throw Object.assign(new Refused("no", reason), { placed: false });
  }
  arrive(names) {
    if (names.some((name) => this.orders.has(name) || this.closed.has(name))) return;
    names.forEach((name) => this.orders.set(name, this.orders.size + 1));
  }
  arriveAll() {
    this.late.splice(0).forEach((names) => this.arrive(names));
  }
  async fateOf(reference, attempts, close) {
    const order = this.orders.get(toHex(reference));
    if (close && !order) this.closed.add(toHex(reference));
    return { order, isClosed: close };
  }
}
const shop = new Shop();
const checkout = new Checkout(shop);
const design = (shape) => ({ shape, size: 1, scent: 2 });
const candle = (quantity) => ({ design: design(0), quantity });
const priced = (lines) => lines.map((line) => ({ ...line, price: 5n }));
const pay = async (lines, tab = checkout) => {
  const done = await tab.pay(priced(lines), "").catch((error) => error);
  if (done.orders) tab.acknowledge(done.orders);
  return done.orders ?? done.reason;
};
const states = (lines) => lines.map(({ state }) => state);
let seed = given[0];
const chance = (n) => (seed = (seed * 48271) % 2147483647) % n;
const FATES = ["answered", "lost", "late", "gone", "refused", "away"];
"""


@pytest.mark.parametrize("seed", [1, 2])
def test_each_retried_purchase_creates_exactly_one_order(
    in_modules: Run, seed: int
) -> None:
    script = """
        shop.next = () => FATES[chance(FATES.length)];
        const told = [];
        while (told.length < 50) {
          const wanted = candle(1 + chance(3));
          let orders;
          while (!Array.isArray(orders)) {
            const tab = new Checkout(shop); // As after a reload.
            if (chance(3) === 0) await tab.resolve(chance(2) === 0);
            if (chance(3) === 0) shop.arriveAll();
            orders = await pay([wanted], tab);
          }
          told.push(...orders);
        }
        shop.arriveAll();
        return [new Set(told).size, shop.orders.size, checkout.open()];
    """
    assert in_modules(SHOP + script, seed) == [50, 50, []]


@pytest.mark.parametrize("seed", [1, 2])
def test_items_added_to_the_basket_between_retries_are_each_ordered_once(
    in_modules: Run, seed: int
) -> None:
    script = """
        shop.next = () => FATES[chance(FATES.length)];
        let added = 0;
        while (added < 100 || checkout.basket().length) {
          const tab = new Checkout(shop);
          if (added < 100 && tab.basket().length < 16) tab.add(design(added++), 1);
          if (chance(3) === 0) await tab.resolve(chance(2) === 0);
          if (chance(3) === 0) shop.arriveAll();
          tab.acknowledge([...shop.orders.values()]);
          if (chance(2) === 0) await pay(tab.basket(), tab);
        }
        shop.arriveAll();
        return shop.orders.size;
    """
    assert in_modules(SHOP + script, seed) == 100


def test_basket_line_keeps_its_idempotency_key_until_it_is_ordered(
    in_modules: Run,
) -> None:
    script = """
        [0, 1].forEach((shape) => checkout.add(design(shape), 1));
        const stale = checkout.basket();
        const seen = [states(stale)];
        for (const fate of ["refused", "lost"]) {
          shop.next = () => fate;
          await pay(stale);
          seen.push(states(checkout.basket()));
        }
        await new Checkout(shop).resolve();
        seen.push(states(checkout.basket()), states(checkout.open()));
        const again = [await pay(stale), await pay(stale)];
        return [seen, again, stale.map(({ reference }) => reference), shop.sent];
    """
    seen, again, keys, sent = in_modules(SHOP + script)
    assert seen == [*[["chosen"] * 2] * 2, ["pending"] * 2, [], ["ordered"] * 2]
    assert again == [[1, 2], "basket_changed"]
    assert sent == [keys, keys]


def test_concurrent_checkout_in_two_tabs_places_one_order(in_modules: Run) -> None:
    script = """
        shop.next = () => "lost";
        await Promise.all([pay([candle(1)]), pay([candle(1)], new Checkout(shop))]);
        return [shop.orders.size, checkout.open().length];
    """
    assert in_modules(SHOP + script) == [1, 1]


def test_checkout_stores_at_most_20_payment_attempts_per_basket_item(
    in_modules: Run,
) -> None:
    script = """
        shop.next = () => "gone";
        for (let n = 0; n < 50; n += 1) await pay([candle(1)]);
        const kept = Object.keys(checkout.open()[0].attempts).length;
        shop.next = () => "answered";
        return [kept, await pay([candle(1)]), checkout.open()];
    """
    assert in_modules(SHOP + script) == [20, [1], []]


def test_basket_item_is_not_marked_failed_while_another_tab_retries_it(
    in_modules: Run,
) -> None:
    script = """
        shop.next = () => "gone";
        await pay([candle(1)]);
        shop.fateOf = async () => {
          await pay([candle(1)], new Checkout(shop));
          return { isOver: true };
        };
        const failed = await checkout.resolve();
        const before = checkout.open().length;
        shop.fateOf = async () => ({ isOver: true });
        const later = await checkout.resolve();
        return [failed.length, before, later.length, checkout.open()];
    """
    assert in_modules(SHOP + script) == [0, 1, 1, []]


def test_new_purchase_is_refused_until_an_unresolved_earlier_one_is_dismissed(
    in_modules: Run,
) -> None:
    script = """
        shop.fateOf = async () => ({}); // A chain cannot close a reference.
        shop.next = () => "gone";
        await pay([candle(1)]);
        shop.next = () => "answered";
        const refused = await pay([candle(2)]);
        const [{ id, reference }] = checkout.open();
        checkout.setAside(id);
        const other = await pay([candle(2)]);
        await pay([candle(1)]);
        return [refused, other, shop.orders.get(reference), checkout.open()];
    """
    assert in_modules(SHOP + script) == ["earlier_order_open", [1], 2, []]


def test_pending_purchase_survives_sign_out_but_is_hidden_from_other_users(
    in_modules: Run,
) -> None:
    script = """
        checkout.add(design(0), 1);
        shop.next = () => "lost";
        await pay(checkout.basket());
        checkout.add(design(1), 1);
        checkout.clear();
        const own = [checkout.basket().length, states(checkout.open())];
        shop.identity = "8 (somebody else)";
        const stored = localStorage[`chandlery checkout ${shop.place}`];
        return [own, checkout.open(), stored.includes("tester")];
    """
    assert in_modules(SHOP + script) == [[0, ["pending"]], [], False]


def test_checkout_state_from_earlier_releases_is_migrated(in_modules: Run) -> None:
    first, second = "0x" + "5a" * 32, "0x" + "5b" * 32
    design = {"shape": 0, "size": 1, "scent": 2}
    about = json.dumps(["7", {**design, "quantity": 2, "price": "0.0126"}])
    purchase = {"reference": second, "design": design, "quantity": 3, "price": "5"}
    script = """
        const [pending, purchases, basket] = given.map((one) => JSON.stringify(one));
        sessionStorage["chandlery pending order"] = pending;
        localStorage[`chandlery purchases: ${shop.place}, 7 (tester)`] = purchases;
        sessionStorage[`chandlery basket ${shop.place}`] = basket;
        checkout.migrate();
        checkout.migrate();
        return [checkout.open(), checkout.basket()];
    """
    opened, basket = in_modules(
        SHOP + script,
        {"about": about, "reference": first},
        [{**purchase, "attempts": {"a": {"at": 1}}}],
        [{**design, "quantity": 3}, {**design, "shape": 4, "quantity": 1}],
    )
    assert [
        (line["reference"], line["quantity"], line["price"]) for line in opened
    ] == [
        (second, 3, "5"),
        (first, 2, str(126 * 10**14)),
    ]
    assert [line["design"]["shape"] for line in basket] == [4]
