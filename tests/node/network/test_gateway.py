"""Tests of the gateway when its preferred node returns false responses."""

import asyncio
import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from eth_typing import HexStr
from web3 import Web3
from web3.types import RPCEndpoint

from chandlery.common.ports import find_free_ports
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.config import RpcConfig
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.gateway import adapter as adapter_module
from chandlery.node.gateway import chain as chain_module
from chandlery.node.gateway.gateway import Gateway
from tests.node.network.liar import Liar
from tools.cluster import Cluster

# This code stores the first calldata word in slot 0 and logs it. Without calldata, it
# returns slot 0.
CODE = "36600f5760005460005260206000f35b6000358060005560005260206000a000"
SIZE = f"60{len(CODE) // 2:02x}"
CREATE = f"0x{SIZE}600c600039{SIZE}6000f3"


class Running:
    """A lying proxy and a gateway, running on their own event loop."""

    def __init__(self, cluster: Cluster) -> None:
        self._loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self.thread.start()
        self.liar = Liar(cluster.rpc_urls[0])
        self.do(self.liar.start())
        genesis = load_genesis(cluster.directory)
        # The second URL has a reserved port on which nothing listens.
        gone = f"http://127.0.0.1:{find_free_ports(1)[0]}"
        urls = [self.liar.url, gone, cluster.rpc_urls[1]]
        self.gateway: Gateway = self.do(Gateway.open(genesis, urls, RpcConfig(port=0)))
        self.w3 = Web3(
            Web3.HTTPProvider(f"http://127.0.0.1:{self.gateway.rpc_service.port}")
        )

    def do(self, work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(60)

    def stop(self) -> None:
        self.do(self.gateway.close())
        self.do(self.liar.stop())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self.thread.join()
        self._loop.close()


@pytest.fixture
def running(cluster: Cluster) -> Iterator[Running]:
    found = Running(cluster)
    yield found
    found.stop()


def changed(name: str, value: Any) -> Any:
    """Return a falsifier that replaces one field."""
    return lambda _, true: {**true, name: value}


def test_gateway_returns_correct_results_despite_byzantine_node(
    cluster: Cluster, running: Running
) -> None:
    w3, liar, honest = running.w3, running.liar, cluster.web3_clients[1]
    buyer = cluster.accounts[5]
    true_balance = honest.eth.get_balance(buyer.address)
    rich = {"balance": "0xffffffffffffffff", "accountProof": []}
    liar.lies = {
        "eth_getProof": lambda _, true: {**true, **rich},
        "eth_getCode": lambda *_: "0x00",
        "eth_blockNumber": lambda *_: "0xffffff",
        "eth_getBlockByNumber": changed("timestamp", "0x1"),
        "eth_getBlockReceipts": lambda _, true: [{**r, "status": "0x0"} for r in true],
        "chandlery_getTransactionStatus": lambda *_: {"status": "unknown"},
        "eth_getRawTransactionByBlockNumberAndIndex": lambda *_: "0x01",
    }
    liar.swallows = {"eth_sendRawTransaction"}
    assert w3.eth.chain_id == cluster.chain_id
    assert w3.eth.get_balance(buyer.address) == true_balance

    made = w3.eth.send_raw_transaction(
        buyer.sign_transaction(
            {
                "data": HexStr(CREATE + CODE),
                "gas": 200_000,
                "value": 0,
                "nonce": w3.eth.get_transaction_count(buyer.address, "pending"),
                "chainId": cluster.chain_id,
                "maxFeePerGas": 10**12,
                "maxPriorityFeePerGas": 10**9,
            }
        ).raw_transaction
    )
    at = w3.eth.wait_for_transaction_receipt(made, 60)["contractAddress"]
    assert at is not None
    assert w3.eth.get_code(at).hex() == CODE
    data = HexStr(f"0x{42:064x}")
    gas = w3.eth.estimate_gas({"to": at, "from": buyer.address, "data": data})
    assert 40_000 < gas < 60_000
    nonce = w3.eth.get_transaction_count(buyer.address)
    raw = cluster.sign_transaction(
        buyer, {"to": at, "data": data, "gas": 2 * gas}, nonce
    )
    receipt = w3.eth.wait_for_transaction_receipt(w3.eth.send_raw_transaction(raw), 60)
    assert receipt["status"] == 1
    # After a client has seen a receipt, its reads reflect that transaction.
    assert w3.eth.get_transaction_count(buyer.address) == nonce + 1
    assert int(w3.eth.call({"to": at}).hex(), 16) == 42
    number = receipt["blockNumber"]
    assert int(w3.eth.call({"to": at}, number).hex(), 16) == 42
    assert int(w3.eth.get_storage_at(at, 0, number).hex(), 16) == 42
    (log,) = w3.eth.get_logs({"fromBlock": number, "toBlock": number, "address": at})
    assert int(log["data"].hex(), 16) == 42
    assert w3.eth.get_logs({"fromBlock": 0, "address": at}) == [log]
    assert w3.eth.get_block(number, True) == honest.eth.get_block(number, True)
    proofs = liar.told.get("eth_getProof", 0)
    assert proofs <= 1, "it loses its place with the first lie"
    assert liar.told


def test_gateway_send_raw_transaction_sync_waits_for_the_receipt(
    cluster: Cluster, running: Running
) -> None:
    """Some clients use `eth_sendRawTransactionSync` for this."""
    sender = cluster.accounts[4]
    nonce = cluster.web3_clients[1].eth.get_transaction_count(sender.address)
    raw = "0x" + cluster.sign_transfer(sender, nonce).hex()
    method = RPCEndpoint("eth_sendRawTransactionSync")
    # The gateway must not ask whether the transaction is still pending. It could not
    # verify the answer, and so must not give up because of it.
    running.liar.lies = {"eth_getRawTransactionByHash": lambda *_: None}
    answer = running.w3.provider.make_request(method, [raw])
    assert answer["result"]["status"] == "0x1"
    assert running.liar.told == {}
    late = cluster.sign_transfer(sender, nonce + 2)  # This leaves a nonce gap.
    refused = running.w3.provider.make_request(method, [f"0x{late.hex()}", "0x1"])
    assert (refused["error"]["code"], refused["error"]["data"]) == (6, hex(nonce + 1))


@pytest.mark.long
def test_no_gateway_method_blocks_the_event_loop(
    cluster: Cluster, running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every method is called with each common kind of parameters. The fixture
    `gateway_never_blocks_its_loop` reports a blocking call.
    """
    # A cache hit would hide an upstream request.
    monkeypatch.setattr(adapter_module, "MAX_CACHED_STATES", 1)
    sender, node = cluster.accounts[4], cluster.web3_clients[1].eth
    nonce = node.get_transaction_count(sender.address)
    sent = node.send_raw_transaction(cluster.sign_transfer(sender, nonce))
    receipt = running.w3.eth.wait_for_transaction_receipt(sent, 60)
    at, number = sender.address, hex(receipt["blockNumber"])
    blocks = [number, receipt["blockHash"].to_0x_hex(), "pending"]
    call = {"from": at, "to": at}
    kinds: list[list[Any]] = [
        [],
        [at],
        [running.w3.eth.filter({}).filter_id],
        [sent.to_0x_hex()],
        [sent.to_0x_hex(), ["0x0"]],
        *([which, ["trace"]] for which in (sent.to_0x_hex(), number)),
        ["0x" + cluster.sign_transfer(sender, nonce + 1).hex()],
        ["0x2", number, [50]],
        [call],
        [{"fromBlock": number, "toBlock": number}],
        *([block, *more] for block in blocks for more in ([], [True], ["0x0"])),
        *([*first, number] for first in ([at], [at, "0x0"], [at, []], [call])),
        [{at: ["0x0"]}, number],
        [{"blockStateCalls": [{"calls": [call]}]}, number],
    ]
    answered = set()
    methods = set(running.gateway.rpc_service.dispatcher.method_names) - {
        "eth_sendRawTransaction"
    }
    for method in sorted(methods):
        for params in kinds:
            answer = running.w3.provider.make_request(RPCEndpoint(method), params)
            if "result" in answer:
                answered.add(method)
    assert methods - answered == set()


async def test_gateway_still_serves_genesis_and_head_after_its_cache_overflows(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(chain_module, "MAX_CACHED_BLOCKS", 1)
    sender, node = cluster.accounts[4], cluster.web3_clients[1].eth
    while node.block_number < 3:
        raw = cluster.sign_transfer(sender, node.get_transaction_count(sender.address))
        node.wait_for_transaction_receipt(node.send_raw_transaction(raw))
    genesis = load_genesis(cluster.directory)
    gateway = await Gateway.open(genesis, cluster.rpc_urls[1:2], RpcConfig(port=0))
    dispatcher = gateway.rpc_service.dispatcher
    ask = dispatcher.handlers(dispatcher.method_names)
    try:
        await gateway.chain.prefetch_blocks([1, 2])
        balance = await ask["eth_getBalance"]([sender.address, "latest"])
        assert int(balance, 16) == node.get_balance(sender.address)
        first = await ask["eth_getBlockByNumber"](["0x0", False])
        assert first["hash"] == "0x" + genesis.digest.hex()
        with pytest.raises(RemoteChainError):
            await gateway.chain.header(10**6)
        assert "false response" not in caplog.text, "the node only lacks that block"
    finally:
        await gateway.close()


def test_gateway_rejects_nodes_of_another_chain(
    cluster: Cluster, tmp_path: Path
) -> None:
    genesis = load_genesis(cluster.directory)
    data = json.loads(json.dumps(genesis.to_json()))
    data["timestamp"] = "0x1"
    for name in ("mixHash", "extraData"):
        data.pop(name)
    (tmp_path / "genesis.json").write_text(json.dumps(data))
    other = load_genesis(tmp_path)
    with pytest.raises(Exception, match="genesis file"):
        asyncio.run(Gateway.open(other, cluster.rpc_urls[:1], RpcConfig(port=0)))
