"""Tests of typical web3.py usage on the dev chain and on validators.

They run with the installed version. Versions 7 and 8 are both supported.
"""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from eth_account import Account
from web3 import AsyncHTTPProvider, AsyncWeb3, Web3, WebSocketProvider
from web3.exceptions import ContractLogicError
from web3.middleware import SignAndSendRawMiddlewareBuilder

from chandlery.node.networks.mnemonic import derive_accounts
from chandlery.shop_contract.artifact import load_artifact
from tests.clients.chains import dev_process, validators, websocket_of

KEYS = [Account.from_key(key.secret) for key in derive_accounts(count=3)]
OWNER, STRANGER, SENDER = KEYS
TO = Web3.to_checksum_address("0x" + "12" * 20)
MANY = 50


@pytest.fixture(scope="module", params=["dev", "network"])
def url(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[str]:
    """Yield a shared chain of each kind, so tests must not assume a fresh state. One
    validator suffices, because `tests/node/network` uses web3.py with four.
    """
    folder = tmp_path_factory.mktemp("net")
    with dev_process() if request.param == "dev" else validators(folder, 1) as url:
        yield url


def signing(url: str) -> Web3:
    """Return a client that signs locally with the test keys."""
    w3 = Web3(Web3.HTTPProvider(url))
    signer = SignAndSendRawMiddlewareBuilder.build(KEYS)  # type: ignore[arg-type]
    w3.middleware_onion.inject(signer, layer=0)
    w3.eth.default_account = OWNER.address
    return w3


def transfer(nonce: int, chain_id: int) -> Any:
    """Return a raw transfer from SENDER."""
    fields = {
        "to": TO,
        "value": 1,
        "gas": 21_000,
        "maxFeePerGas": 10**11,
        "maxPriorityFeePerGas": 10**9,
        "nonce": nonce,
        "chainId": chain_id,
    }
    return SENDER.sign_transaction(fields).raw_transaction


def test_web3_can_deploy_call_filter_events_batch_and_read_revert_reasons(
    url: str,
) -> None:
    w3 = signing(url)
    artifact = load_artifact()

    def done(sent: Any) -> Any:
        return w3.eth.wait_for_transaction_receipt(sent, poll_latency=0.05)

    factory: Any = w3.eth.contract(abi=artifact.abi, bytecode=artifact.bytecode)
    at = done(factory.constructor().transact())["contractAddress"]
    shop: Any = w3.eth.contract(address=at, abi=artifact.abi)
    assert shop.functions.owner().call() == OWNER.address
    logs = shop.events.OptionAdded.create_filter(from_block="latest")
    blocks = w3.eth.filter("latest")
    receipt = done(shop.functions.add_option(0, "pillar").transact())
    [event] = shop.events.OptionAdded().process_receipt(receipt)
    assert event["args"]["name"] == "pillar"
    found = shop.events.OptionAdded().get_logs(from_block=receipt["blockNumber"])
    assert [e["transactionHash"] for e in found] == [receipt["transactionHash"]]
    assert [e["args"]["name"] for e in logs.get_new_entries()] == ["pillar"]
    assert receipt["blockHash"] in blocks.get_new_entries()
    for work in (shop.functions.set_paused(True).call, *_sends(shop)):
        with pytest.raises(ContractLogicError, match="not_authorized"):
            work({"from": STRANGER.address})
    with w3.batch_requests() as batch:
        batch.add(w3.eth.get_block("latest"))
        batch.add(w3.eth.get_balance(OWNER.address))
        assert len(batch.execute()) == 2
    overrides: Any = {TO: {"code": "0x602a5f5260205ff3"}}
    answer = w3.eth.call({"to": TO}, "latest", overrides)
    assert int.from_bytes(answer, "big") == 42
    assert w3.eth.get_proof(OWNER.address, [0], "latest")["nonce"] >= 2
    [history] = w3.eth.fee_history(1, "latest", [50])["reward"]
    assert len(history) == 1


def _sends(shop: Any) -> list[Any]:
    paused = shop.functions.set_paused(True)
    return [paused.transact, paused.estimate_gas]


@pytest.fixture
def dev_url() -> Iterator[str]:
    """Yield a dev chain for a single test, which may turn off automine."""
    with dev_process() as url:
        yield url


def test_web3_can_modify_replace_and_trace_a_pending_transaction(dev_url: str) -> None:
    w3 = Web3(Web3.HTTPProvider(dev_url))
    w3.eth.default_account = OWNER.address
    w3.provider.make_request("evm_setAutomine", [False])  # type: ignore[arg-type]
    fees: Any = {"maxFeePerGas": 10**10, "maxPriorityFeePerGas": 10**9}
    first = w3.eth.send_transaction({"to": TO, "value": 1, "gas": 21_000, **fees})  # type: ignore[typeddict-item]
    dearer: Any = {name: 2 * fee for name, fee in fees.items()}
    second = w3.eth.modify_transaction(first, **dearer)
    dearest: Any = {name: 4 * fee for name, fee in fees.items()}
    new: Any = {"from": OWNER.address, "to": TO, "value": 3, "gas": 21_000, **dearest}
    third = w3.eth.replace_transaction(second, new)
    assert w3.eth.get_block("pending")["transactions"] == [third]
    w3.provider.make_request("evm_mine", [])  # type: ignore[arg-type]
    assert w3.eth.get_block("latest")["transactions"] == [third]
    assert w3.eth.get_balance(TO) == 3
    [row] = w3.tracing.trace_transaction(third)
    assert row["action"]["value"] == 3


def test_simulated_transfer_matches_the_mined_transaction(url: str) -> None:
    w3 = signing(url)
    call = {"from": OWNER.address, "to": TO, "value": hex(5)}
    request: Any = {"blockStateCalls": [{"calls": [call]}], "traceTransfers": True}
    raw: Any = w3.provider.make_request("eth_simulateV1", [request, "latest"])  # type: ignore[arg-type]
    [simulated] = raw["result"][0]["calls"]
    sent = w3.eth.send_transaction({"to": TO, "value": Web3.to_wei(5, "wei")})
    receipt = w3.eth.wait_for_transaction_receipt(sent, poll_latency=0.05)
    assert int(simulated["gasUsed"], 16) == receipt["gasUsed"]
    assert int(simulated["logs"][0]["data"], 16) == 5


async def test_async_web3_completes_many_concurrent_requests(url: str) -> None:
    w3 = AsyncWeb3(AsyncHTTPProvider(url))
    asked = (w3.eth.get_balance(OWNER.address) for _ in range(MANY))
    assert len(set(await asyncio.gather(*asked))) == 1
    await w3.provider.disconnect()


async def test_subscriptions_and_requests_share_one_websocket(url: str) -> None:
    async with AsyncWeb3(WebSocketProvider(websocket_of(url))) as w3:
        heads = await w3.eth.subscribe("newHeads")
        pending = await w3.eth.subscribe("newPendingTransactions")
        chain_id = await w3.eth.chain_id
        nonce = await w3.eth.get_transaction_count(SENDER.address)
        sent = await w3.eth.send_raw_transaction(transfer(nonce, chain_id))
        heard: dict[Any, Any] = {}
        async for message in w3.socket.process_subscriptions():
            heard[message["subscription"]] = message["result"]
            if {heads, pending} <= heard.keys():
                break
        assert heard[pending] == sent
        asked = (w3.eth.get_block("latest") for _ in range(MANY))
        assert len(await asyncio.gather(*asked)) == MANY
        assert await w3.eth.unsubscribe(heads)
