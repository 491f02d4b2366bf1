"""Tests that the shop's page, the explorer and `shop receipt` find an old order.

A fake node has a million blocks. It either has a log index, limits the block range of a
query, or has pruned its oldest blocks. Its errors are those of a real node.
"""

from collections.abc import Callable
from typing import Any

import pytest

from chandlery.contract_testing.testing.chain import InProcessChain
from chandlery.shop_contract.artifact import event_topic
from chandlery.shop_contract.jsonrpc import RpcRejectedError
from chandlery.shop_contract.receipt import _fetch_order_event_logs
from tests.shop_contract.storefront.conftest import Visit

HEAD = 1_000_000
SHOP = "0x" + "5a" * 20
LOGS = [
    {"blockNumber": hex(number), "topics": ["0x" + event_topic(name).hex()]}
    for name, number in (
        ("OrderPlaced", 700_001),
        ("OrderMoved", 850_000),
        ("OrderMoved", HEAD - 5),
    )
]
NODES = {
    "indexed": {"widest": HEAD + 1, "oldest": 0, "most_queries": 11},
    "limited": {"widest": 1_000, "oldest": 0, "most_queries": 311},
    "pruned": {"widest": HEAD + 1, "oldest": 600_000, "most_queries": 12},
}
nodes = pytest.mark.parametrize("node", NODES.values(), ids=NODES)

FAKE_NODE = """
const [{ widest, oldest }, head, shop, logs] = given;
let queries = 0;
const answer = (method, { fromBlock, toBlock } = {}) => {
  if (method !== "eth_getLogs") return { result: method === "eth_call" ? "0x" : head };
  queries += 1;
  const from = fromBlock === "earliest" ? 0 : Number(fromBlock);
  const message = `pruned history unavailable: the oldest block here is ${oldest}`;
  if (from < oldest) return { error: { code: 4444, message } };
  if (toBlock - from >= widest) return { error: { code: -32005, message: "too wide" } };
  const within = (log) => from <= +log.blockNumber && +log.blockNumber <= +toBlock;
  return { result: logs.filter(within) };
};
"""
SHOP_PAGE = """
const { Contract } = await load("chain/contract");
const { Refused } = await load("errors");
const contract = new Contract(null, shop);
contract.state = { head: async () => ({ number: head }) };
const ask = async (calls) => calls.map((call) => {
  const { error, result } = answer(...call);
  if (error) throw Object.assign(new Refused(error.message), { code: error.code });
  return result;
});
const isPlaced = (found) => found[0]?.topics[0] === logs[0].topics[0];
return [await contract.logsBack(ask, [], isPlaced), queries];
"""
EXPLORER = """
const [done, given] = [arguments[4], arguments];
%s
(async () => {
  const { findShop, orderLogs } = await import("./static/shop.js");
  await (await import("./static/abi.js")).loadInterfaces();
  const real = window.fetch;
  window.fetch = async (url, { body } = {}) => {
    if (!body) return Response.json({ shop: { address: shop } });
    const reply = ({ id, method, params }) => ({ id, ...answer(method, params[0]) });
    return Response.json(JSON.parse(body).map(reply));
  };
  try {
    await findShop();
    return [await orderLogs(7), queries];
  } finally {
    window.fetch = real;
  }
})().then(done, (error) => done(`failed: ${error.stack}`));
"""


@nodes
def test_storefront_finds_an_old_order_with_few_log_queries(
    in_modules: Callable[..., Any], node: dict[str, int]
) -> None:
    found, queries = in_modules(FAKE_NODE + SHOP_PAGE, node, HEAD, SHOP, LOGS)
    assert found == LOGS
    assert queries <= node["most_queries"]


@nodes
def test_block_explorer_finds_events_of_an_old_order_with_bounded_log_queries(
    devchain: InProcessChain, visit: Visit, node: dict[str, int]
) -> None:
    # A view that refreshes itself would send its own requests to the fake node.
    page = visit(devchain.serve() + "/explorer/", "#block/0")
    page.until(lambda: page.text("#live") == "live", "the page has loaded")
    script = EXPLORER % FAKE_NODE
    found, queries = page.driver.execute_async_script(script, node, HEAD, SHOP, LOGS)
    assert found == LOGS
    assert queries <= node["most_queries"]


@nodes
def test_receipt_command_finds_events_of_an_old_order_with_bounded_log_queries(
    node: dict[str, int],
) -> None:
    queries = []

    class Rpc:
        def call(self, method: str, *params: Any) -> Any:
            if method == "eth_blockNumber":
                return hex(HEAD)
            queries.append(params)
            start, last = params[0]["fromBlock"], int(params[0]["toBlock"], 16)
            first = 0 if start == "earliest" else int(start, 16)
            if first < node["oldest"]:
                raise RpcRejectedError(
                    f"pruned history: the oldest block here is {node['oldest']}", None
                )
            if last - first >= node["widest"]:
                raise RpcRejectedError("block range is too wide", None)
            return [log for log in LOGS if first <= int(log["blockNumber"], 16) <= last]

    assert _fetch_order_event_logs(Rpc(), SHOP, 7) == LOGS
    assert len(queries) <= node["most_queries"]
