"""Tests that customers and staff find every order, however many newer ones exist.

The quick tests search fake nodes. The long ones place 10,000 orders on real servers.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from chandlery.central_baseline import daemon
from chandlery.shop_contract.artifact import encode_call
from chandlery.shop_contract.keys import load_demo_accounts
from chandlery.shop_contract.rules.catalogue import Design, default_catalogue
from tests.browser import Shopper
from tests.central_baseline.conftest import up
from tests.node.network.operated import Network, shorten_history
from tests.node.network.walk import Shop
from tests.shop_contract.storefront.conftest import CentralShop, Visit, notice
from tests.shop_contract.storefront.test_long_lists import shown
from tests.shop_contract.storefront.test_pruned_nodes import BUYER, STAFF, enter

pytestmark = pytest.mark.needs("chromium")

NEWER_ORDERS = 10_000
BATCH = 16
# Order N was placed in block N. `kinds` describes the nodes.
FAKE_SHOP = """
const { Contract, topicOf, wordOf } = await load("chain/contract");
const { OrderLists } = await load("chain/lists");
const { Rpc } = await load("chain/rpc");
const { default: RULES } = await load("rules");
const [kinds] = given;
const [me, other] = ["0x" + "11".repeat(20), "0x" + "22".repeat(20)];
const orders = Array.from({ length: 20_000 }, (_, n) => (
  { id: n + 1, buyer: other, total: 5n, status: "delivered" }));
const number = (status) => RULES.statuses.indexOf(status) + 1;
const moves = [];
const move = (id, status) => {
  orders[id - 1].status = status;
  moves.push([topicOf("OrderMoved"), wordOf(id), wordOf(number(status))]);
};
const height = () => orders.length + moves.length;
let scanned = 0;
const getLogs = (kind, { topics, fromBlock, toBlock }) => {
  const oldest = kind === "pruned" ? 19_000 : 0;
  const from = fromBlock === "earliest" ? oldest : Number(fromBlock);
  if (from < oldest) return { error: { code: 4444, message: "pruned history" } };
  if (kind === "no logs" || (kind === "limited" && toBlock - from >= 1_000))
    return { error: { code: -32005, message: "too wide" } };
  const within = (block) => from <= block && block <= Number(toBlock);
  const found = topics[0] === topicOf("OrderMoved")
    ? moves.filter((_, n) => within(orders.length + n + 1))
    : orders.filter(({ id, buyer }) => within(id) && buyer === me)
        .map(({ id }) => [topics[0], wordOf(id)]);
  return { result: found.map((topics) => ({ topics })) };
};
const answer = (kind, { method, params: [first, length] }) => {
  if (method === "eth_blockNumber") return { result: height() };
  if (kind === "lying" && method === "eth_getLogs")
    return { result: [5, 1e9].map((id) => ({ topics: ["", wordOf(id)] })) };
  if (method === "eth_getLogs") return getLogs(kind, first);
  scanned += length;
  const row = ({ buyer, total, status }) =>
    [buyer, 0, 0, 0, 0, 0, Number(total), 0, 0, number(status)];
  return { result: orders.slice(first - 1, first - 1 + length).map(row) };
};
const realFetch = window.fetch;
window.fetch = async (url, { body }) => {
  const kind = kinds[url];
  if (kind === "slow") await new Promise((resolve) => setTimeout(resolve, 400));
  const calls = [JSON.parse(body)].flat();
  return Response.json(calls.map((call) => ({ id: call.id, ...answer(kind, call) })));
};
const contract = new Contract(new Rpc(kinds.map((name, url) => ({ name, url }))), "");
contract.state = { isProven: true, head: async () => ({ number: height() }) };
contract.asking = (_name, ...range) => ["eth_call", ...range];
contract.reading = (_name, rows) => rows;
const isOpen = ({ status }) => !RULES.final.includes(status);
const lists = new OrderLists(contract, {
  books: async () => (
    { count: orders.length, escrowed: 5n * BigInt(orders.filter(isOpen).length) }),
  orders: async (ids) => ids.map((id) => orders[id - 1]),
});
const idsOf = async (search) => {
  let list;
  do list = await search(); while (list.isSearching);
  return list.orders.map(({ id }) => id);
};
try { %s } finally { window.fetch = realFetch; }
"""
OWN_ORDERS = """
for (const id of [3, 19_500]) orders[id - 1].buyer = me;
return [await idsOf(() => lists.ofBuyer(me, 1)), scanned];
"""
QUEUES = """
for (const id of [9_000, 15_000, 20_000]) orders[id - 1].status = "paid";
const queues = () => Promise.all(
  ["paid", "moulding"].map((status) => idsOf(() => lists.inStatus(status, 1))));
const [before, first] = [await queues(), scanned];
move(9_000, "moulding");
move(20_000, "cancelled");
const after = await queues();
const finished = await idsOf(() => lists.finished(2));
return [before, after, finished, first, scanned - first];
"""
NODE_KINDS = ["indexed", "limited", "pruned", "no logs"]


@pytest.mark.parametrize("kind", NODE_KINDS)
def test_buyer_finds_old_orders_and_scans_only_without_logs(
    in_modules: Callable[..., Any], kind: str
) -> None:
    ids, scanned = in_modules(FAKE_SHOP % OWN_ORDERS, [kind])
    assert ids == [19_500, 3]
    assert scanned == (0 if kind in ("indexed", "limited") else 20_000)


def test_quick_byzantine_node_can_neither_hide_nor_add_an_order(
    in_modules: Callable[..., Any],
) -> None:
    ids, _ = in_modules(FAKE_SHOP % OWN_ORDERS, ["lying", "slow", "slow", "slow"])
    assert ids == [19_500, 3]


@pytest.mark.parametrize("kind", NODE_KINDS)
def test_queues_reach_the_oldest_open_order_and_follow_changes_without_a_new_scan(
    in_modules: Callable[..., Any], kind: str
) -> None:
    before, after, finished, first, later = in_modules(FAKE_SHOP % QUEUES, [kind])
    assert before == [[9_000, 15_000, 20_000], []]
    assert after == [[15_000], [9_000]]
    assert finished == list(range(20_000, 20_000 - 1_280, -1))
    assert 11_000 < first < 12_000
    assert later <= (3 * 64 if kind == "no logs" else 0)


def assert_customer_and_staff_find_order_1(customer: Shopper, staff: Shopper) -> None:
    customer.until(lambda: shown(customer, "#orders") == [1], "the old order")
    queue = "[data-queue='paid']"
    staff.until(lambda: shown(staff, queue)[:1] == [1], "the old order in its queue")


@pytest.fixture
def chain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Network]:
    shorten_history(monkeypatch)
    with closing(Network(tmp_path, 1)) as network:
        network.start()
        yield network


def place_newer_orders_on_chain(network: Network, shop: Shop) -> None:
    owner = load_demo_accounts(network.directory / "accounts.json")[1]
    node = network.newest()
    price = default_catalogue().skus[Design(4, 0, 0)].price

    def send(data: bytes, value: int = 0) -> None:
        nonce = int(node.call("eth_getTransactionCount", owner.address, "latest"), 16)
        fields: Any = {"to": shop.address, "data": data, "value": value, "nonce": nonce}
        fields |= {"chainId": 7101, "gas": 2_500_000, "gasPrice": 10**11}
        raw = owner.sign_transaction(fields).raw_transaction.to_0x_hex()
        assert node.call("eth_sendRawTransactionSync", raw, 60_000)["status"] == "0x1"

    send(encode_call("adjust_stock", [(4, 0, 0, NEWER_ORDERS)]))
    for _ in range(NEWER_ORDERS // BATCH):
        lines = [(4, 0, 0, 1, price, os.urandom(32), b"x") for _ in range(BATCH)]
        send(encode_call("place_batch", lines), BATCH * price)


@pytest.mark.long
def test_order_is_found_after_10000_newer_ones_on_a_full_and_a_pruned_node(
    chain: Network, visit: Visit
) -> None:
    shop = Shop(chain)
    shop.order()
    place_newer_orders_on_chain(chain, shop)
    pages = enter(chain, visit, BUYER, "orders"), enter(chain, visit, STAFF, "board")
    assert_customer_and_staff_find_order_1(*pages)
    for page in pages:
        page.driver.get("about:blank")  # An open page would miss the restarting node.
    chain.nodes[0].restart_pruning()
    shop.make_blocks_until_pruned(chain.newest().height(), chain.nodes)
    customer = enter(chain, visit, BUYER, "orders")
    staff = enter(chain, visit, STAFF, "board")
    assert_customer_and_staff_find_order_1(customer, staff)
    staff.click("#mould-1")
    notice(staff, "mould")
    staff.wait_for("[data-queue='moulding'] [data-order='1']")


@pytest.fixture
def central(tmp_path: Path) -> Iterator[CentralShop]:
    rung = up(tmp_path / "shop", "single")
    yield CentralShop(rung.folder, rung.url, rung.admin)
    daemon.stop_deployment(rung.folder)


@pytest.mark.long
def test_order_is_found_after_10000_newer_ones_on_postgresql(
    central: CentralShop, visit: Visit
) -> None:
    customer, staff = central.customer_token("early"), central.staff_token("staff")
    sku = central.ask("/api/catalogue", staff)["skus"][0]
    change = {"design": sku["design"], "change": NEWER_ORDERS}
    central.ask("/api/stock", staff, {"changes": [change]})
    line = {"design": sku["design"], "quantity": 1, "maximum_price": sku["price"]}
    for token, count in [(customer, 1)] + [(staff, BATCH)] * (NEWER_ORDERS // BATCH):
        lines = [
            {**line, "delivery": "0x0a", "reference": "0x" + os.urandom(32).hex()}
            for _ in range(count)
        ]
        payment = str(count * int(sku["price"]))
        central.ask("/api/batches", token, {"orders": lines, "payment": payment})
    page = visit(central.url + "/", f"#token={customer}")
    page.go("orders")
    board = visit(central.url + "/", f"#token={staff}")
    assert_customer_and_staff_find_order_1(page, board)
