"""Tests of the methods and behaviour that anvil users rely on."""

import asyncio
import json

import pytest
from aiohttp import web
from eth_account import Account

from chandlery.contract_testing.devchain.fork_settings import ForkSettings
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.rpc.websocket import Subscriptions
from tests.contract_testing.devchain.asking import Asked, dev_chain

AT, OTHER = "0x" + "77" * 20, "0x" + "78" * 20
CALLS_OTHER = f"0x5f5f5f5f5f73{OTHER[2:]}5af1"


async def test_trace_filter_selects_by_block_and_address():
    async with dev_chain() as ask:
        me, friend = ask.accounts[:2]
        await ask("anvil_setCode", AT, CALLS_OTHER)
        await ask.send(to=AT)
        await ask.send(to=OTHER, **{"from": friend})

        async def calls(**request):
            rows = await ask("trace_filter", request)
            return [(row["action"]["from"], row["action"]["to"]) for row in rows]

        every = [(me, AT), (AT, OTHER), (friend, OTHER)]
        assert await calls() == every
        assert await calls(fromBlock="0x2") == every[2:]
        assert await calls(toAddress=[OTHER]) == every[1:]
        both = {"fromAddress": [me, AT], "toAddress": [OTHER]}
        assert await calls(**both) == await calls(toBlock="0x99") == every
        assert await calls(**both, mode="intersection") == every[1:2]
        assert await calls(after=1, count=1) == every[1:2]
        for wrong in ({"fromBlock": "0x2", "toBlock": "0x1"}, {"toAddress": AT}):
            with pytest.raises(Asked, match="invalid"):
                await calls(**wrong)
        [_, inner, _] = await ask("trace_filter", {})
        assert await ask("trace_get", inner["transactionHash"], ["0x0"]) == inner


async def test_get_account_returns_the_code_hash_and_get_account_info_the_code(
    origin, door
):
    await origin("anvil_setCode", AT, "0x60015f55")
    await origin.send(to=AT, value="0x5")
    proof = await origin("eth_getProof", AT, [], "latest")
    fields = {"balance": "0x5", "nonce": "0x0"}
    account = {**fields, "codeHash": "0x" + keccak256(bytes.fromhex("60015f55")).hex()}
    found = await origin("eth_getAccount", AT, "latest")
    assert found == {**account, "storageRoot": proof["storageHash"]}
    assert await origin("eth_getAccountInfo", AT) == {**fields, "code": "0x60015f55"}
    async with dev_chain(fork=ForkSettings(door.url)) as ask:
        assert (await ask("eth_getAccount", AT)).items() > account.items()


async def test_a_synchronous_send_returns_the_receipt_once_it_is_mined():
    async with dev_chain() as ask:
        assert (await ask("eth_sendTransactionSync", {"to": AT}))["status"] == "0x1"
        await ask("evm_setAutomine", False)
        admitted = asyncio.Event()
        ask.node.chain.admitted_txs_topic.subscribe(lambda _: admitted.set())
        sending = asyncio.create_task(ask("eth_sendTransactionSync", {"to": AT}))
        await admitted.wait()
        await ask("evm_mine")
        assert (await sending)["blockNumber"] == "0x2"
        with pytest.raises(Asked) as caught:
            await ask("eth_sendTransactionSync", {"to": AT}, 1)
        assert caught.value.code == 4


async def test_dev_chain_reports_its_rpc_modules_block_range_and_genesis_time():
    async with dev_chain(number=5) as ask:
        assert {"eth", "anvil", "trace", "rpc"} <= (await ask("rpc_modules")).keys()
        assert await ask("debug_getBadBlocks") == []
        head, found = await ask.block(), await ask("eth_capabilities")
        assert found["head"] == {"number": "0x5", "hash": head["hash"]}
        assert found["blocks"] == {"disabled": False, "oldestBlock": "0x5"}
        assert await ask("anvil_getGenesisTime") == int(head["timestamp"], 16)


async def test_impersonated_account_can_submit_another_accounts_eip_7702_delegation():
    user = Account.from_key(b"\1" * 32)
    signed = user.sign_authorization({"chainId": 31337, "address": AT, "nonce": 0})
    numbers = {"chainId": 31337, "nonce": 0, "yParity": signed.y_parity}
    numbers |= {"r": signed.r, "s": signed.s}
    entry = {"address": AT, **{name: hex(n) for name, n in numbers.items()}}
    async with dev_chain(auto_impersonate=True) as ask:
        await ask("anvil_setBalance", OTHER, hex(10**18))
        receipt = await ask.send(to=OTHER, authorizationList=[entry], **{"from": OTHER})
        assert (receipt["from"], receipt["type"]) == (OTHER, "0x4")
        assert await ask("eth_getCode", user.address) == f"0xef0100{AT[2:]}"


LIMIT = {"code": -32007, "message": "100/second request limit reached"}


@pytest.mark.parametrize("status", [200, 403])
@pytest.mark.parametrize(
    "body", [LIMIT, {"error": LIMIT}, {"message": "Too Many Requests"}], ids=str
)
async def test_fork_starts_even_if_its_first_upstream_request_is_rate_limited(
    door, body, status
):
    limited = [web.json_response(body, status=status)]
    door.instead = lambda _: limited.pop() if limited else None
    settings = ForkSettings(door.url, retry_backoff_ms=1, compute_units_per_second=0)
    async with dev_chain(fork=settings) as ask:
        assert await ask.height() == 0
    assert not limited


async def test_subscribers_get_the_receipts_of_each_block():
    async with dev_chain(automine=False) as ask:
        told = []
        subscriptions = Subscriptions(ask.node.chain, told.append, 10)
        sent = [await ask("eth_sendTransaction", {"to": AT}) for _ in range(2)]
        for hashes in (None, sent[1:], ["0x" + "00" * 32]):
            wanted = {"transactionHashes": hashes}
            await subscriptions.subscribe(["transactionReceipts", wanted])
        await ask("anvil_mine", 2)
        receipts = [await ask("eth_getTransactionReceipt", each) for each in sent]
        results = [json.loads(message)["params"]["result"] for message in told]
        assert results == [receipts, receipts[1:]]
