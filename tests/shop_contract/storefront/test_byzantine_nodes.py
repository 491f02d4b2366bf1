"""Tests that the page shows and buys the right things when one of four nodes lies."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from chandlery.shop_contract.artifact import encode_call
from tests.browser import DEADLINE_S, Chromium
from tests.shop_contract.storefront.conftest import MODULES, ChainShop
from tests.shop_contract.storefront.liars import Liar, Lie, truth

BUYER = 4
TRIES = 5
AHEAD_S = 0.1  # The liar's head start, so that it answers some requests.
# This script opens the chain backend as the page does, with the liar listed first.
WORLD = """
AbortSignal.timeout = () => new AbortController().signal; // nobody is too slow here
const { Servers } = await load("servers");
Servers.prototype.patience = () => 60_000; // or the quickest answer would be enough
const { ChainWorld } = await load("worlds/chain");
const config = await (await fetch("/shop/static/config.json")).json();
sessionStorage.setItem("chandlery demo key", given[0].slice(2));
const world = new ChainWorld({ ...config, genesis: config.shop.genesis });
await world.open();
"""
FACTS = """
const [shelf, key, me, order] = await Promise.all([
  world.catalogue(), world.deliveryKey(), world.account(), world.order(1),
]);
const steps = await world.steps(order);
const own = await world.ownOrders(1);
const paid = await world.board("paid", 1);
const facts = [shelf, [...key], me, order, steps, own, paid];
const text = JSON.stringify(facts, (_, value) =>
  typeof value === "bigint" ? String(value) : value);
return text;
"""
BUY = """
const design = { shape: 2, size: 0, scent: 3 };
const { skus } = await world.catalogue();
const { price } = skus.find((sku) => sku.shape === 2 && !sku.size && sku.scent === 3);
const reference = crypto.getRandomValues(new Uint8Array(32));
const bought = await world.buyAll(
  [{ design, quantity: 1, price, reference }],
  { address: "12 Tallow Lane", earlier: [], note: () => {} },
);
const { buyer, status } = await world.order(bought.ids[0]);
return [bought.ids[0], buyer === world.who, status];
"""
OWN_ORDERS = """
const { orders } = await world.ownOrders(1);
return [bought.ids[0], orders.map(({ id }) => id)];
"""


@pytest.fixture(scope="module")
def nodes(chain_shop: ChainShop) -> Iterator[list[Liar]]:
    """Put a proxy in front of each node. The proxies are honest until a test
    says not.
    """
    with ExitStack() as opened:
        found = [opened.enter_context(Liar(url)) for url in chain_shop.urls]
        names = [{"name": f"node{n}", "url": f.url} for n, f in enumerate(found, 1)]
        first = chain_shop.rpc.call("eth_getBlockByNumber", "0x0", False)
        shop = {"address": chain_shop.shop, "genesis": first["hash"], "nodes": names}
        chain_id = int(chain_shop.rpc.call("eth_chainId"), 16)
        for front in found:
            facts = {"world": "chain", "rpc": "/", "chain_id": chain_id, "shop": shop}
            front.config = facts
        yield found


Ask = Callable[[str], Any]


@pytest.fixture(scope="module")
def window(chromium: Chromium, nodes: list[Liar]) -> Iterator[str]:
    opened = chromium.open_window()
    chromium.at(opened).get(f"{nodes[0].url}/shop/static/candle.svg")
    yield opened
    chromium.close_window(opened)


@pytest.fixture
def ask(
    chromium: Chromium, window: str, chain_shop: ChainShop, nodes: list[Liar]
) -> Iterator[Ask]:
    """Yield a function that runs a script against the backend as on a first visit."""

    def run(script: str) -> Any:
        driver = chromium.at(window)
        driver.execute_script("localStorage.clear(); sessionStorage.clear()")
        driver.set_script_timeout(DEADLINE_S)
        modules = MODULES.replace("`/static/", "`/shop/static/") % (WORLD + script)
        return driver.execute_async_script(modules, chain_shop.keys[BUYER])

    yield run
    nodes[0].lie, nodes[0].swallowed = truth, frozenset()
    chromium.driver.get_log("browser")  # Discard errors from dropped connections.
    chromium.driver.get_log("performance")


def _in(methods: str, change: Callable[[Any], Any]) -> Lie:
    def lie(method: str, parameters: list[Any], answer: Any) -> Any:
        return change(answer) if answer and method in methods.split() else answer

    return lie


def _other_words(proof: dict[str, Any]) -> dict[str, Any]:
    """Falsify every stored value by changing the last digit of its proof's leaf."""
    rows = []
    for row in proof["storageProof"]:
        way = row["proof"][:-1]
        leaf = [node[:-1] + "7" for node in row["proof"][-1:]]
        rows.append({**row, "value": "0x7", "proof": [*way, *leaf]})
    return {**proof, "storageProof": rows}


def _other_seals(certificate: dict[str, Any]) -> dict[str, Any]:
    return {**certificate, "raw": certificate["raw"][:-8] + "00000001"}


LIES = {
    "prices, stock, key and orders": _in("eth_getProof", _other_words),
    "money": _in("eth_getProof", lambda proof: {**proof, "accountProof": ["0xc0"]}),
    "the state": _in(
        "eth_getBlockByNumber", lambda block: {**block, "stateRoot": "0x" + "22" * 32}
    ),
    "seals": _in("qbft_getCommitCertificate", _other_seals),
    "no seals": _in("qbft_getCommitCertificate", lambda _: None),
    "old state": _in("eth_blockNumber", lambda _: "0x5"),
    "a far future": _in("eth_blockNumber", lambda _: "0xffffff"),
    "other validators": _in(
        "qbft_getValidatorsByBlockNumber", lambda _: ["0x" + "33" * 20] * 4
    ),
    "receipts": _in(
        "qbft_getReceiptProof", lambda proof: {**proof, "header": "0x" + "c0" * 9}
    ),
    "missing steps": _in("eth_getLogs", lambda _: []),
    "missing orders": _in("eth_call", lambda _: "0x" + f"{32:064x}" + "00" * 32),
}


@pytest.fixture
def quickest_liar(nodes: list[Liar]) -> Iterator[Liar]:
    """Delay the other nodes' responses until the liar has lied."""
    liar, *others = nodes

    def late(method: str, parameters: list[Any], answer: Any) -> Any:
        if not liar.lies:
            time.sleep(AHEAD_S)
        return answer

    for other in others:
        other.lie = late
    yield liar
    for other in others:
        other.lie = truth


def test_storefront_reads_correct_data_despite_a_byzantine_node(
    ask: Ask, quickest_liar: Liar
) -> None:
    true = ask(FACTS)
    assert "pillar" in true
    for name, lie in LIES.items():
        quickest_liar.lie, quickest_liar.lies = lie, 0
        for _ in range(TRIES):
            assert ask(FACTS) == true, name
            if quickest_liar.lies:
                break  # Otherwise the others were faster, so retry.
        assert quickest_liar.lies > 0, name


def test_lagging_nodes_that_respond_first_cannot_hide_an_order(
    ask: Ask, nodes: list[Liar]
) -> None:
    def behind(method: str, parameters: list[Any], answer: Any) -> Any:
        for lie in (LIES["old state"], LIES["missing steps"]):
            answer = lie(method, parameters, answer)
        return answer

    def late(method: str, parameters: list[Any], answer: Any) -> Any:
        time.sleep(AHEAD_S * (method == "eth_getLogs"))
        return answer

    for node, lie in zip(nodes, (behind, behind, late, late), strict=True):
        node.lie = lie
    try:
        number, listed = ask(BUY.partition("return")[0] + OWN_ORDERS)
    finally:
        for node in nodes:
            node.lie = truth
    assert number in listed


def test_page_signs_no_absurd_fee_even_if_all_nodes_name_it(ask, nodes, chain_shop):
    before = order_count(chain_shop)
    for node in nodes:
        node.lie = _in("eth_gasPrice eth_maxPriorityFeePerGas", lambda _: hex(10**13))
    try:
        reason = ask(f"try {{ {BUY} }} catch (error) {{ return error.reason; }}")
    finally:
        for node in nodes:
            node.lie = truth
    assert (reason, order_count(chain_shop)) == ("fee_too_high", before)


def order_count(shop: ChainShop) -> int:
    call = {"to": shop.shop, "data": "0x" + encode_call("order_count").hex()}
    return int(shop.rpc.call("eth_call", call, "latest"), 16)


BUYING_LIES = {
    "fees": _in("eth_gasPrice eth_maxPriorityFeePerGas", lambda _: hex(10**18)),
    "a number that never comes": _in("eth_getTransactionCount", lambda _: "0xffff"),
    "gas": _in("eth_estimateGas", lambda _: "0x5209"),
    "no receipt": _in("qbft_getReceiptProof", lambda r: {**r, "header": "0xc0"}),
}


def test_purchases_succeed_exactly_once_despite_a_byzantine_node(
    ask: Ask, quickest_liar: Liar, chain_shop: ChainShop
) -> None:
    before = order_count(chain_shop)
    quickest_liar.swallowed = frozenset({"eth_sendRawTransaction"})
    for bought, (name, lie) in enumerate(BUYING_LIES.items(), 1):
        quickest_liar.lie, quickest_liar.lies = lie, 0
        number, is_mine, status = ask(BUY)
        assert (number, is_mine, status) == (before + bought, True, "paid"), name
        assert quickest_liar.lies > 0
    assert order_count(chain_shop) == before + len(BUYING_LIES)
