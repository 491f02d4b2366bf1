"""Tests that the chain client makes the same reads as the storefront."""

from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import pytest

from chandlery.bench.clients.interface import Operation
from chandlery.bench.clients.transactions import (
    MAX_FEE_TO_GAS_PRICE_RATIO,
    read_fees,
    read_funders,
)
from chandlery.bench.clients.wallets import Account
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import RequestOutcome
from chandlery.bench.shop.chain import ChainAdapter, find_first_order_step
from chandlery.bench.shop.contract import ShopContract
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.schedule import (
    Session,
    SessionStep,
    generate_session_list,
)

if TYPE_CHECKING:
    from chandlery.bench.clients.nodes import NodeClient


SHELF = [{"price": 5, "stock": 3}] * 4


class Node:
    """A fake node that records the calls in each request."""

    def __init__(self) -> None:
        self.requests: list[list[Any]] = []

    async def call_batch(self, _: int, calls: list[Any]) -> list[str]:
        self.requests.append(list(calls))
        return ["0x"] * len(calls)


async def test_browsing_reads_the_catalogue_and_all_stock_in_one_request() -> None:
    shop, node = ShopContract("0x" + "11" * 20), Node()
    shop.update_catalogue([SHELF] * 5, scents=2)
    adapter = ChainAdapter(["http://127.0.0.1:1"], ["node1"], shop, [], "aiohttp")
    adapter.client._nodes.call_batch = node.call_batch
    step = SessionStep("browse", 0.0, 0, 1, "")
    session = Session(0, 0.0, 0, "window shopper", (step,))
    answer = await adapter.perform(Operation(session, 0, step, None))
    assert answer.outcome is RequestOutcome.OK
    [asked] = node.requests
    shelves = [shop.build_view_call("shelf", shape) for shape in range(5)]
    assert asked == [shop.build_view_call("catalogue"), *shelves]


def test_receipt_and_health_requests_use_a_separate_connection_pool() -> None:
    shop = ShopContract("0x" + "11" * 20)
    adapter = ChainAdapter(["http://127.0.0.1:1"], ["node1"], shop, [], "aiohttp")
    for asking in (adapter.client.watcher, adapter.client._health_checker):
        assert asking._nodes._http is not adapter.client._nodes._http


# Before the load starts, the client determines the fees and the first order number.


class Told:
    """Fake nodes that respond from a table."""

    def __init__(self, newest: dict[str, str], **answers: int) -> None:
        self.newest = newest
        self.answers = {**answers, "eth_chainId": 7}

    async def call_any_node(self, method: str, *params: Any) -> Any:
        if method == "eth_getBlockByNumber":
            return self.newest
        return hex(self.answers[method])


@pytest.mark.parametrize(
    ("price", "advised", "tip"),
    [
        (10**9, 10**8, 10**8),
        (0, 10**9, 0),
        (1000, 10**9, 1000 * MAX_FEE_TO_GAS_PRICE_RATIO),
    ],
)
async def test_priority_fee_never_exceeds_the_maximum_fee(
    price: int, advised: int, tip: int
) -> None:
    block = {"baseFeePerGas": "0x7"}
    told = Told(block, eth_gasPrice=price, eth_maxPriorityFeePerGas=advised)
    fees = await read_fees(cast("NodeClient", told))
    assert (fees.chain_id, fees.max_fee) == (7, price * MAX_FEE_TO_GAS_PRICE_RATIO)
    assert fees.priority_fee == tip <= fees.max_fee


async def test_chain_without_base_fee_uses_a_legacy_gas_price() -> None:
    fees = await read_fees(cast("NodeClient", Told({}, eth_gasPrice=5)))
    assert (fees.max_fee, fees.priority_fee) == (5, None)


def test_first_order_lookup_returns_the_earliest_order_in_the_load_schedule() -> None:
    plan = generate_session_list(load_scenario(find_scenario("quick")), 2, 90)
    found = find_first_order_step(plan)
    assert found is not None
    session, position = found
    assert session.steps[position].operation == "place_order"
    earlier = plan[: session.number]
    assert all(s.operation != "place_order" for v in earlier for s in v.steps)
    assert (
        find_first_order_step([v for v in plan if v.kind == "window shopper"]) is None
    )


@pytest.mark.parametrize(
    "text", ['[{"private_key": "%s"}]', '{"private_keys": ["%s"]}']
)
def test_funding_key_is_read_from_a_json_list_or_object_with_or_without_0x(
    text: str, tmp_path: Path
) -> None:
    path = tmp_path / "accounts.json"
    path.write_text(text % ("07" * 32))
    with_0x = tmp_path / "with-0x.json"
    with_0x.write_text(text % ("0x" + "07" * 32))
    (account,), (same,) = read_funders(path), read_funders(with_0x)
    assert account.address == same.address == Account(bytes([7]) * 32).address


def test_non_utf8_accounts_file_is_rejected_without_showing_keys(
    tmp_path: Path,
) -> None:
    path = tmp_path / "accounts.json"
    text = f'[{{"name": "André", "private_key": "0x{"07" * 32}"}}]'
    path.write_bytes(text.encode("cp1252"))
    with pytest.raises(BenchError, match=r"accounts\.json is not UTF-8") as caught:
        read_funders(path)
    assert "0707" not in repr(caught.value)
