"""Tests of what the gateway sends and reports when nodes refuse, lag or fail."""

import asyncio
from types import SimpleNamespace

import pytest
from aiohttp import ClientSession, WSMsgType

from chandlery.node.gateway import adapter, follower, nodes, sender
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import hex_data
from chandlery.node.rpc.overload import FINISHING_METHODS, OverloadRule
from chandlery.node.txpool.queues import RefusalReason
from tests.node.chain.made_chain import BUYER, SECOND, SHOP
from tests.node.fake_upstream import sum_call
from tests.node.test_gateway_paths import (
    CERTIFIED,
    NO_WEBSOCKET,
    PATIENCE_S,
    set_slow_after,
    transaction_of,
    until,
)
from tests.node.test_gateway_paths import network as network

SEND = "eth_sendRawTransaction"
DENIED = {"code": -32007, "message": "sender not authorized", "data": "0x01"}
BUSY = {"code": -32005, "message": "too many requests from this address"}
FULL = {"code": -32000, "message": RefusalReason.POOL_FULL}
DAMAGED = {"code": -32000, "message": "block 1 is damaged"}


def payment(network):
    """Return a transaction that is in no block that a node has."""
    return hex_data(network.chain.grow().block.transactions[0])


async def error_of(network, *request):
    [response] = await network.send(request)
    assert "error" in response, response
    return response["error"]


# Transactions


async def test_transactions_go_to_one_node_and_are_not_resent_once_final(network):
    first, second = await network.start(CERTIFIED, CERTIFIED)
    raw = payment(network)
    await network.ask(SEND, raw)
    await first.announce(network.chain.blocks[-1])
    await until(lambda: network.head.number == 2)
    await network.gateway._chain_adapter.sender.flush()
    assert (first.transactions, second.transactions) == ([raw], [])


async def test_dropped_transaction_reaches_every_node_and_the_next_avoids_that_node(
    network, monkeypatch
):
    monkeypatch.setattr(sender, "RESEND_AFTER_S", 0.01)
    censor, *others = await network.start(CERTIFIED, CERTIFIED, CERTIFIED)
    raw = payment(network)
    await network.ask(SEND, raw)
    await until(lambda: network.upstream[0].is_unreliable)
    await until(lambda: all(node.transactions == [raw] for node in others))
    monkeypatch.setattr(sender, "RESEND_AFTER_S", PATIENCE_S)
    await network.ask(SEND, payment(network))
    assert censor.transactions == [raw]


async def test_closing_sends_an_unconfirmed_transaction_to_every_node(network):
    _, second = await network.start(CERTIFIED, CERTIFIED)
    raw = payment(network)
    await network.ask(SEND, raw)
    await network.gateway.close()
    await until(lambda: second.transactions == [raw])


async def test_wrong_hash_is_a_false_response_and_another_node_is_asked(network):
    liar, honest = await network.start(CERTIFIED, CERTIFIED)
    liar.lies[SEND] = lambda _: hex_data(bytes(32))
    raw = payment(network)
    assert await network.ask(SEND, raw) == hex_data(keccak256(bytes.fromhex(raw[2:])))
    assert honest.transactions == [raw]
    assert await network.false_responses() == [1, 0]


async def test_each_transaction_of_a_batch_gets_its_own_result(network):
    [node] = await network.start(CERTIFIED)
    denied, ordinary = payment(network), payment(network)
    node.refusals[denied] = DENIED
    first, second = await network.send((SEND, denied), (SEND, ordinary))
    assert (first["error"], "result" in second) == (DENIED, True)
    assert node.transactions == [denied, ordinary]


async def test_one_node_does_not_choose_the_reason_for_a_refusal(network):
    liar, *others = await network.start(CERTIFIED, CERTIFIED, CERTIFIED)
    liar.errors[SEND] = {"code": -32000, "message": "nonce too low"}
    for node in others:
        node.errors[SEND] = DENIED
    assert await error_of(network, SEND, payment(network)) == DENIED
    for node in others:
        node.status = 502
    error = await error_of(network, SEND, payment(network))
    assert "send the same signed transaction again" in error["message"]
    assert "nonce too low" not in error["message"]


@pytest.mark.parametrize(
    "refusals", [(BUSY, FULL), (DENIED, FULL), (BUSY, DENIED), (DENIED, DENIED)]
)
async def test_lack_of_room_is_no_refusal_while_a_silent_node_may_accept(
    network, monkeypatch, refusals
):
    monkeypatch.setattr(nodes, "MAX_RETRY_WAIT_S", 0)
    silent, *others = await network.start(CERTIFIED, CERTIFIED, CERTIFIED)
    set_slow_after(monkeypatch, 0.01)
    silent.speaks.clear()
    for node, refusal in zip(others, refusals, strict=True):
        node.errors[SEND] = refusal
    raw = payment(network)
    error = await error_of(network, SEND, raw)
    silent.speaks.set()
    await until(lambda: raw in silent.transactions)
    assert ("not a new one" in error["message"]) is (refusals != (DENIED, DENIED))


async def test_resending_to_nodes_without_room_is_logged(network, caplog):
    _, other = await network.start(CERTIFIED, CERTIFIED)
    await network.ask(SEND, payment(network))
    other.errors[SEND] = FULL
    await network.gateway._chain_adapter.sender.flush()
    assert FULL["message"] in caplog.text


async def test_fork_does_not_hide_that_a_transaction_was_accepted(network, monkeypatch):
    [node] = await network.start(CERTIFIED)
    fork_error = property(lambda _: "a fork" if node.transactions else None)
    chain_class = type(network.gateway.chain)
    monkeypatch.setattr(chain_class, "fork_error", fork_error, raising=False)
    assert await network.ask(SEND, payment(network))
    assert (await error_of(network, "eth_blockNumber"))["message"] == "a fork"


async def test_accepted_transaction_is_not_reported_as_refused_if_a_lookup_fails(
    network,
):
    [node] = await network.start(CERTIFIED)
    node.errors["chandlery_getTransactionStatus"] = DAMAGED
    node.errors["eth_getTransactionCount"] = DAMAGED
    error = await error_of(network, f"{SEND}Sync", payment(network))
    assert (error["code"], error["data"]) == (
        4,
        transaction_of(network.chain.blocks[2]),
    )


async def test_poll_for_the_receipt_of_a_sent_transaction_needs_no_request(
    network, monkeypatch
):
    monkeypatch.setattr(nodes, "CATCH_UP_TIMEOUT_S", PATIENCE_S)
    [node] = await network.start(CERTIFIED)
    await network.grow()
    digest = await network.ask(SEND, payment(network))
    poll = asyncio.create_task(network.ask("eth_getTransactionReceipt", digest))
    await asyncio.sleep(0)
    await node.announce(network.chain.blocks[-1])
    assert (await poll)["blockNumber"] == "0x3"
    assert set(node.asked) == {SEND}


async def test_pending_nonce_counts_a_transaction_that_one_node_has(network):
    await network.start(CERTIFIED, CERTIFIED, CERTIFIED)
    await network.ask(SEND, payment(network))
    assert (
        await network.ask("eth_getTransactionCount", hex_data(BUYER), "pending")
        == "0x2"
    )


@pytest.mark.parametrize("answer", ["0x1", "0x2", "oops"])
async def test_node_that_is_behind_does_not_decide_the_pending_nonce(network, answer):
    current, behind = await network.start(CERTIFIED, CERTIFIED)
    behind.lies["eth_getTransactionCount"] = lambda _: answer
    await current.announce(network.chain.grow())
    await network.poll(current)
    await network.ask(SEND, payment(network))
    assert (
        await network.ask("eth_getTransactionCount", hex_data(BUYER), "pending")
        == "0x3"
    )


# Limits


async def test_request_is_repeated_after_the_time_that_the_node_names(
    network, monkeypatch
):
    waits_s = []

    async def sleep(seconds):
        waits_s.append(seconds)
        node.status = 200

    [node] = await network.start(NO_WEBSOCKET)
    node.status, node.retry_after = 429, "03"
    with monkeypatch.context() as patch:
        patch.setattr(nodes, "asyncio", SimpleNamespace(sleep=sleep))
        assert await network.upstream[0].require([("eth_blockNumber", [])]) == ["0x1"]
    assert waits_s == [3]


async def test_only_the_refused_calls_of_a_batch_are_repeated(network, monkeypatch):
    monkeypatch.setattr(nodes, "RETRY_AFTER_S", 0.01)
    monkeypatch.setattr(nodes, "MAX_RETRY_WAIT_S", PATIENCE_S)
    [node] = await network.start(CERTIFIED)
    refused, accepted = payment(network), payment(network)
    node.refusals[refused] = BUSY
    batch = asyncio.create_task(network.send((SEND, refused), (SEND, accepted)))
    await until(lambda: node.transactions.count(refused) > 1)
    node.refusals.clear()
    assert all("result" in response for response in await batch)
    assert node.transactions.count(accepted) == 1


async def test_overload_of_the_nodes_reaches_the_client_with_a_retry_after(
    network, monkeypatch
):
    monkeypatch.setattr(nodes, "MAX_RETRY_WAIT_S", 0)
    [node] = await network.start(CERTIFIED)
    node.errors[SEND] = BUSY | {"message": RefusalReason.OVERLOADED}
    url = f"http://127.0.0.1:{network.gateway.rpc_service.port}"
    request = {"jsonrpc": "2.0", "id": 1, "method": SEND, "params": [payment(network)]}
    async with ClientSession() as session, session.post(url, json=request) as reply:
        assert (reply.status, "Retry-After" in reply.headers) == (429, True)


@pytest.mark.parametrize(
    ("method", "busy_count", "status"),
    [("eth_getProof", 1, 200), ("eth_getProof", 2, 429), (SEND, 3, 200)],
)
async def test_reads_are_refused_while_half_of_the_nodes_refuse_reads(
    network, monkeypatch, method, busy_count, status
):
    monkeypatch.setattr(nodes, "MAX_RETRY_WAIT_S", 0)
    monkeypatch.setattr(nodes, "RETRY_AFTER_S", PATIENCE_S)
    monkeypatch.setattr(OverloadRule, "_is_allowance_used_up", lambda *_: True)
    await network.start(CERTIFIED, CERTIFIED, CERTIFIED)
    for index in range(busy_count):
        network.nodes[index].errors[method] = BUSY
        await network.upstream[index].request([(method, [payment(network)])])
    url = f"http://127.0.0.1:{network.gateway.rpc_service.port}"
    params = [hex_data(BUYER)]
    request = {"jsonrpc": "2.0", "id": 1, "method": "eth_getBalance", "params": params}
    async with ClientSession() as session, session.post(url, json=request) as reply:
        assert reply.status == status


async def test_large_block_needs_only_calls_that_overloaded_nodes_serve(network):
    network.chain.grow()
    [node] = await network.start(CERTIFIED)
    assert (await network.gateway.chain.block(2)).block.transactions
    assert set() < set(node.asked) <= FINISHING_METHODS


async def test_refused_read_does_not_hide_a_transaction_that_was_accepted(
    network, monkeypatch
):
    monkeypatch.setattr(nodes, "MAX_RETRY_WAIT_S", 0)
    [node] = await network.start(CERTIFIED)
    node.errors["eth_getProof"] = BUSY | {"message": RefusalReason.OVERLOADED}
    url = f"http://127.0.0.1:{network.gateway.rpc_service.port}"
    batch = [
        {"jsonrpc": "2.0", "id": 1, "method": method, "params": [param]}
        for method, param in [
            (SEND, payment(network)),
            ("eth_getBalance", "0x" + "7" * 40),
        ]
    ]
    async with ClientSession() as session, session.post(url, json=batch) as reply:
        sent, read = await reply.json()
    assert (reply.status, "result" in sent) == (200, True)
    assert read["error"]["code"] == BUSY["code"]


async def test_fetch_that_fails_after_its_client_has_left_is_not_logged(
    network, caplog
):
    await network.start(CERTIFIED)
    began, fails = asyncio.Event(), asyncio.Event()

    async def fetch(_):
        began.set()
        await fails.wait()
        raise nodes.NodeBusy("busy")

    fetches = nodes.SharedFetches(network.gateway.chain.upstream_nodes, fetch)
    leaving, staying = (asyncio.create_task(fetches.fetch([1])) for _ in range(2))
    await began.wait()
    leaving.cancel()
    await asyncio.wait([leaving])
    fails.set()
    with pytest.raises(nodes.NodeBusy):
        await staying
    assert "NodeBusy" not in caplog.text


async def test_long_wait_is_passed_on_as_the_error_of_a_limit(network):
    [node] = await network.start(NO_WEBSOCKET)
    node.status, node.retry_after = 429, "30"
    read = "eth_getBalance", hex_data(BUYER), "latest"
    for request in (read, (SEND, payment(network))):
        assert (await error_of(network, *request))["code"] == BUSY["code"]
    assert node.asked["refused"] == 2


# Staleness


async def test_stale_gateway_says_so_and_still_serves_the_past(
    network, monkeypatch, caplog
):
    monkeypatch.setattr(follower, "MAX_BLOCK_DELAY_S", 20)  # The chain is years old.
    await network.start(CERTIFIED)
    for request in (
        ("eth_blockNumber",),
        ("eth_getBalance", hex_data(BUYER)),
        ("eth_getBlockByNumber", "0x2", False),
        ("eth_getLogs", {"fromBlock": "0x1"}),
        ("eth_getTransactionReceipt", hex_data(bytes(32))),
    ):
        error = await error_of(network, *request)
        assert "the latest block is unknown" in error["message"]
    assert "the latest block is unknown" in caplog.text
    assert await network.ask("eth_syncing")
    assert await network.ask("eth_getBalance", hex_data(BUYER), "0x1") == "0x1"
    assert await network.ask("eth_getLogs", {"fromBlock": "0x1", "toBlock": "0x1"})
    assert await network.ask(
        "eth_getTransactionReceipt", transaction_of(network.chain.blocks[1])
    )


async def test_head_of_an_idle_chain_is_served_for_the_period_that_was_voted(
    network, monkeypatch
):
    async def voted_period_s(*_):
        return 10**10

    monkeypatch.setattr(
        adapter.GatewayChainAdapter, "empty_block_period_s", voted_period_s
    )
    monkeypatch.setattr(follower, "MAX_STALENESS_S", 10 * PATIENCE_S)
    monkeypatch.setattr(follower, "MAX_BLOCK_DELAY_S", 20)
    await network.start(CERTIFIED)
    assert await network.ask("eth_blockNumber") == "0x1"


# Reads


async def test_node_cannot_make_a_failed_proof_look_like_a_revert(network):
    [node] = await network.start(CERTIFIED)
    node.errors["*"] = {"code": 3, "message": "execution reverted", "data": "0x01"}
    error = await error_of(network, "eth_call", sum_call(0, 1), "latest")
    assert (error["code"], "data" in error) == (-32000, False)


async def test_account_has_no_invented_storage_root_if_its_proof_fails(network):
    [node] = await network.start(CERTIFIED)
    await network.total(0, 1)
    node.errors["*"] = DAMAGED
    error = await error_of(network, "eth_getAccount", hex_data(SHOP), "latest")
    assert DAMAGED["message"] in error["message"]


async def test_validators_after_the_head_are_those_that_it_names(network):
    await network.start(CERTIFIED)
    block = await network.grow(next_keys=SECOND)
    members = await network.ask("qbft_getValidatorsByBlockNumber", "latest")
    assert members == [*map(hex_data, block.validators.addresses)]


async def test_log_search_needs_one_call_for_a_block_without_a_match(network):
    for _ in range(20):
        network.chain.grow()
    [node] = await network.start(CERTIFIED)
    search = {"fromBlock": "0x0", "address": hex_data(BUYER)}
    assert await network.ask("eth_getLogs", search) == []
    assert node.asked == {"eth_getBlockByNumber": 20}


async def test_filters_and_subscriptions_end_if_their_blocks_are_pruned(network):
    [node] = await network.start(CERTIFIED)
    installed = await network.ask("eth_newBlockFilter")
    url = f"http://127.0.0.1:{network.gateway.rpc_service.port}"
    async with ClientSession() as session, session.ws_connect(url) as socket:
        request = {"jsonrpc": "2.0", "id": 1, "method": "eth_subscribe"}
        await socket.send_json(request | {"params": ["newHeads"]})
        assert "result" in await socket.receive_json()
        for _ in range(3):
            network.chain.grow()
        node.oldest = 4
        await network.grow()
        assert (await socket.receive(PATIENCE_S)).type is not WSMsgType.TEXT
    error = await error_of(network, "eth_getFilterChanges", installed)
    assert error["message"] == "filter not found"
    assert await network.ask("eth_newBlockFilter")
