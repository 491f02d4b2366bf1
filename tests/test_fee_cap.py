"""Tests that no signer pays whatever a node asks for."""

import pytest
from eth_account import Account
from eth_account.typed_transactions import TypedTransaction
from hexbytes import HexBytes

from chandlery.bench.clients import wallets
from chandlery.bench.clients.funds import non_urgent_fees
from chandlery.bench.clients.transactions import read_fees
from chandlery.common.commands import CommandError
from chandlery.node.networks import voting
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.storage import keystore
from chandlery.shop_contract.deploy import (
    InitialShopState,
    TransactionSender,
    deploy_shop,
)
from chandlery.shop_contract.jsonrpc import JsonRpcClient, ShopError
from chandlery.shop_contract.rules import default_catalogue
from tests.shop_contract.rpc_node import RpcNode

ETHER, GWEI = 10**18, 10**9
KEY = b"\x07" * 32
TO = b"\x12" * 20
ABSURD = hex(10**16)
LIES = {
    "tip": ({"eth_maxPriorityFeePerGas": ABSURD}, False),
    "base fee": (
        {"eth_gasPrice": ABSURD, "eth_getBlockByNumber": {"baseFeePerGas": ABSURD}},
        False,
    ),
    "price before London": ({"eth_gasPrice": ABSURD}, True),
}


@pytest.fixture(params=LIES.values(), ids=LIES)
def greedy_node(request):
    with RpcNode(*request.param) as node:
        yield node
    assert not node.receipts


class BenchNodes:
    def __init__(self, node):
        self._rpc = JsonRpcClient(node.url)

    async def call_any_node(self, *call):
        return self._rpc.call(*call)


def send_as_shop(node):
    TransactionSender(JsonRpcClient(node.url), Account.from_key(KEY), 1).send(
        TO, b"", 21_000
    )


def test_shop_command_refuses_an_absurd_fee(greedy_node):
    with pytest.raises(ShopError, match="CHANDLERY_FEE_CAP") as refusal:
        send_as_shop(greedy_node)
    assert refusal.value.exit_code == 3


@pytest.mark.parametrize(
    "answers",
    [{"eth_maxPriorityFeePerGas": hex(150 * GWEI)}, {"eth_estimateGas": hex(10**9)}],
    ids=["each transaction is below the cap", "absurd gas"],
)
def test_deployment_is_refused_as_a_whole_before_its_first_transaction(answers):
    shop = InitialShopState(default_catalogue(), (), ())
    with RpcNode(answers) as node, pytest.raises(ShopError, match="above the cap"):
        deploy_shop(JsonRpcClient(node.url), Account.from_key(KEY), shop, print)
    assert not node.receipts


def test_validator_refuses_an_absurd_fee(greedy_node, tmp_path, monkeypatch):
    monkeypatch.setattr(keystore, "load_node_key", lambda _: PrivateKey(KEY))
    with pytest.raises(CommandError, match="above the cap"):
        voting.send_tx_with_node_key(greedy_node.url, tmp_path, TO, b"")
    assert voting.estimate_wei_needed_by_candidate(greedy_node.url) <= ETHER


async def test_benchmark_refuses_an_absurd_fee(greedy_node):
    fees = await read_fees(BenchNodes(greedy_node))
    transfer = wallets.UnsignedTransaction(TO, 1, b"", 21_000)
    for limits in (fees, non_urgent_fees(fees)):
        with pytest.raises(CommandError, match="above the cap"):
            wallets.Account(KEY).sign(limits, 0, transfer)


async def test_benchmark_signs_a_high_price_with_headroom_up_to_the_cap():
    with RpcNode({"eth_gasPrice": hex(100 * GWEI)}) as node:
        fees = await read_fees(BenchNodes(node))
    call = wallets.UnsignedTransaction(TO, 0, b"", 1_000_000)
    raw = HexBytes(wallets.Account(KEY).sign(fees, 0, call).raw_hex)
    assert TypedTransaction.from_bytes(raw).as_dict()["maxFeePerGas"] == 1_000 * GWEI


def test_user_can_raise_the_cap(monkeypatch):
    with RpcNode({"eth_maxPriorityFeePerGas": ABSURD}) as node:
        monkeypatch.setenv("CHANDLERY_FEE_CAP", "much")
        with pytest.raises(CommandError, match="amount of ether"):
            send_as_shop(node)
        monkeypatch.setenv("CHANDLERY_FEE_CAP", "210.5")
        send_as_shop(node)
    assert len(node.receipts) == 1
