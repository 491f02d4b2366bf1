"""Tests that one bad node cannot stop or stall the gateway, with fake nodes."""

import asyncio
from dataclasses import replace
from itertools import count

import pytest

from chandlery.node.gateway import nodes
from chandlery.node.primitives.types import hex_data
from chandlery.node.rpc.formats import header_json
from chandlery.node.rpc.methods import certified
from tests.node.chain.made_chain import FIRST, KEYS, SECOND, SHOP
from tests.node.test_gateway_paths import (
    CERTIFIED,
    NO_WEBSOCKET,
    PATIENCE_S,
    replaced,
    transaction_of,
    until,
)
from tests.node.test_gateway_paths import network as network

UNKNOWN_HASH = hex_data(bytes(32))
FAR_HEIGHT = 2**40


async def test_negative_number_in_a_header_does_not_stop_the_follower(network):
    liar, honest = await network.start(NO_WEBSOCKET, CERTIFIED)
    liar.lies["eth_getBlockByNumber"] = replaced(timestamp="-0x1")
    block = network.chain.grow()
    await liar.announce(block)
    await network.poll(liar)
    assert await network.false_responses() == [1, 0]
    await honest.announce(block)
    await until(lambda: network.head == block.header)


async def test_negative_number_in_a_receipt_is_a_false_response(network, monkeypatch):
    monkeypatch.setattr(certified, "MAX_ANNOUNCED_BODY_BYTES", 0)
    liar, _ = await network.start(CERTIFIED, CERTIFIED)
    liar.lies["eth_getBlockReceipts"] = lambda rows: [
        row | {"cumulativeGasUsed": "-0x1"} for row in rows
    ]
    [receipt] = await network.ask("eth_getBlockReceipts", "0x1")
    assert receipt["transactionHash"] == transaction_of(network.chain.blocks[1])
    assert await network.false_responses() == [1, 0]


async def test_impossible_height_does_not_break_the_status(network):
    liar, _ = await network.start(NO_WEBSOCKET, CERTIFIED)
    liar.lies["eth_blockNumber"] = lambda _: hex(2**64)
    await network.gateway.follower.poll(network.upstream[0])
    assert (await network.ask("qbft_status"))["head"] == {"height": 1}


async def test_endless_invented_changes_of_validators_are_cut_short(network):
    liar, _ = await network.start(CERTIFIED, CERTIFIED)
    chain = network.chain
    numbers = count(1)

    def header(tag):
        return replace(chain.blocks[1].header, number=int(tag, 16))

    liar.eth_getBlockByNumber = lambda tag, _: header_json(header(tag))
    liar.qbft_getCommitCertificate = lambda tag: {
        "raw": hex_data(chain.certify(header(tag), KEYS[4:]).encode())
    }
    liar.qbft_getValidatorsByBlockNumber = lambda _: [f"0x{next(numbers):040x}"]
    location = {"status": "included", "blockNumber": hex(FAR_HEIGHT)}
    liar.lies["chandlery_getTransactionStatus"] = lambda _: location
    lookup = asyncio.create_task(network.ask("eth_getTransactionReceipt", UNKNOWN_HASH))
    await until(
        lambda: lookup.done() or liar.asked["qbft_getValidatorsByBlockNumber"] > 200
    )
    assert lookup.done()
    assert lookup.result() is None
    assert await network.false_responses() == [1, 0]


@pytest.mark.parametrize(
    ("method", "params"),
    [("eth_getTransactionReceipt", ()), ("eth_getBlockByHash", (False,))],
)
async def test_invented_future_block_costs_the_other_nodes_nothing(
    network, method, params
):
    liar, honest = await network.start(CERTIFIED, CERTIFIED)
    claim = dict.fromkeys(("number", "blockNumber"), hex(FAR_HEIGHT))
    for lied_about in ("eth_getBlockByHash", "chandlery_getTransactionStatus"):
        liar.lies[lied_about] = lambda _: claim | {"status": "included"}
    assert await network.ask(method, UNKNOWN_HASH, *params) is None
    assert [n.asked["eth_getBlockByNumber"] for n in (liar, honest)] == [1, 0]


async def test_read_waits_for_a_node_that_is_about_to_get_the_block(
    network, monkeypatch
):
    monkeypatch.setattr(nodes, "CATCH_UP_TIMEOUT_S", PATIENCE_S)
    first, behind = await network.start(CERTIFIED, CERTIFIED)
    first.lies["eth_getProof"] = lambda _: None
    block = network.chain.grow({5: 50})
    await first.announce(block)
    await until(lambda: network.head == block.header)
    read = asyncio.create_task(
        network.ask("eth_getStorageAt", hex_data(SHOP), "0x5", "latest")
    )
    await until(lambda: behind.asked["eth_getProof"])
    await behind.announce(block)
    assert int(await read, 16) == 50


async def test_cancelled_read_does_not_cancel_a_shared_fetch(network):
    [node] = await network.start(CERTIFIED)
    assert await network.total(0, 1) == 1
    await network.grow({0: 50})
    network.forget_requests()
    node.speaks.clear()
    cancelled = asyncio.create_task(network.total(0, 1))
    await until(lambda: node.asked)
    other = asyncio.create_task(network.total(0, 1))
    await asyncio.sleep(0)
    cancelled.cancel()
    node.speaks.set()
    assert await other == 50


async def test_request_refused_without_an_id_is_repeated_over_http(network):
    [node] = await network.start(CERTIFIED)

    async def refuse(socket, _):
        error = {"code": -32600, "message": "batch too large"}
        await socket.send_json({"id": None, "error": error})

    node._answer_message = refuse
    raw = hex_data(network.chain.grow().block.transactions[0])
    async with asyncio.timeout(PATIENCE_S / 6):
        await network.ask("eth_sendRawTransaction", raw)
    assert node.transactions == [raw]


async def test_validators_that_return_unseen_replace_their_successors(network):
    await network.start(CERTIFIED)
    await network.grow(next_keys=SECOND)
    await network.grow()
    network.chain.grow(next_keys=FIRST)
    network.chain.grow()
    block = await network.grow()
    verified = network.gateway.chain
    assert verified.validator_set_for_block(block.header.number) == block.validators
