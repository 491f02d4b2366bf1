"""Tests of the gateway's subscriptions, caches and choice of nodes, with fake nodes."""

import asyncio
import gc
import math
import threading
import tracemalloc
from contextlib import AsyncExitStack
from dataclasses import replace

import aiohttp
import orjson
import pytest

from chandlery.node.config import RpcConfig
from chandlery.node.execution.reference.opcodes import analyse_jump_targets
from chandlery.node.gateway import adapter, follower, nodes, sender, state, trie_store
from chandlery.node.gateway import chain as chain_module
from chandlery.node.gateway.gateway import Gateway
from chandlery.node.primitives.types import hex_data
from chandlery.node.rpc.errors import LIMIT_EXCEEDED
from chandlery.node.rpc.formats import header_json
from chandlery.node.rpc.methods import blocks, certified
from chandlery.node.rpc.methods.state import parse_simple_call
from chandlery.node.rpc.overload import OverloadRule
from chandlery.node.upstream.state import LazyExecutor
from tests.node.chain.made_chain import BUYER, FIRST, KEYS, SECOND, SHOP, receipt_of
from tests.node.fake_upstream import SLOT_COUNT, FakeUpstream, StateChain, sum_call

PATIENCE_S = 60
CERTIFIED, NO_WEBSOCKET = True, False
RETURNS_SEVEN = bytes.fromhex("60075f5260205ff3")


async def until(condition):
    async with asyncio.timeout(PATIENCE_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.002)


class Network:
    """A gateway and its fake nodes."""

    def __init__(self, stack, **consensus):
        self._stack = stack
        self.chain = StateChain(**consensus)

    async def start(self, *subscriptions):
        self.nodes = [FakeUpstream(self.chain, kinds) for kinds in subscriptions]
        for node in self.nodes:
            await node.start()
            self._stack.push_async_callback(node.stop)
        urls = [node.url for node in self.nodes]
        self.gateway = await Gateway.open(self.chain.genesis, urls, RpcConfig(port=0))
        self._stack.push_async_callback(self.gateway.close)
        self.upstream = self.gateway.chain.upstream_nodes.all
        await until(
            lambda: [node.is_subscribed for node in self.upstream] == [*subscriptions]
        )
        self.forget_requests()
        return self.nodes

    def forget_requests(self):
        for node in self.nodes:
            node.asked.clear()
            node.proven_slots.clear()

    def asked(self, method):
        return sum(node.asked[method] for node in self.nodes)

    @property
    def head(self):
        return self.gateway.chain.head_header

    async def grow(self, slots=None, **options):
        block = self.chain.grow(slots, **options)
        for node in self.nodes:
            await node.announce(block)
            await self.poll(node)
        assert self.head == block.header
        return block

    async def poll(self, node):
        """Let the gateway learn the height that a node has just announced."""
        upstream = self.upstream[self.nodes.index(node)]
        if node.has_websocket:
            await until(lambda: upstream.height == node.height or not node.sockets)
        if upstream.height != node.height:
            await self.gateway.follower.poll(upstream)

    async def send(self, *requests):
        body = [
            {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
            for method, *params in requests
        ]
        dispatcher = self.gateway.rpc_service.dispatcher
        return orjson.loads(await dispatcher.handle_message(orjson.dumps(body)))

    async def ask(self, *request):
        [response] = await self.send(request)
        assert "result" in response, response
        return response["result"]

    async def total(self, first=0, count=SLOT_COUNT):
        return int(await self.ask("eth_call", sum_call(first, count), "latest"), 16)

    async def assert_true_total(self):
        assert await self.total() == sum(map(self.chain.slots.get, range(SLOT_COUNT)))

    async def false_responses(self):
        upstream = (await self.ask("qbft_status"))["upstream"]
        return [node["falseResponses"] for node in upstream]


@pytest.fixture
async def network(monkeypatch):
    """Nothing times out or grows stale, and the gateway polls only when told to."""
    monkeypatch.setattr(nodes, "REQUEST_TIMEOUT_MS", 10 * PATIENCE_S * 1_000)
    monkeypatch.setattr(nodes, "CATCH_UP_TIMEOUT_S", 0.05)
    monkeypatch.setattr(sender, "RESEND_AFTER_S", 10 * PATIENCE_S)
    monkeypatch.setattr(follower, "POLL_INTERVAL_S", 10 * PATIENCE_S)
    monkeypatch.setattr(follower, "MAX_STALENESS_S", math.inf)
    monkeypatch.setattr(follower, "MAX_BLOCK_DELAY_S", math.inf)
    async with AsyncExitStack() as stack:
        yield Network(stack)


def transaction_of(block):
    return hex_data(block.block.transaction_hashes()[0])


# New blocks


async def test_announced_block_and_its_receipt_need_no_request(network):
    await network.start(CERTIFIED, CERTIFIED)
    block = await network.grow()
    receipt = await network.ask("eth_getTransactionReceipt", transaction_of(block))
    assert receipt["blockHash"] == hex_data(block.header.digest)
    assert await network.ask("eth_getBlockReceipts", "0x2") == [receipt]
    assert [node.asked for node in network.nodes] == [{}, {}]


async def test_receipts_do_not_wait_for_calls_that_occupy_all_workers(
    network, monkeypatch
):
    monkeypatch.setattr(blocks, "MAX_INLINE_SENDER_RECOVERIES", 0)
    await network.start(CERTIFIED)
    await network.grow()
    run, proof = network.gateway._chain_adapter.run_blocking, threading.Event()
    calls = asyncio.gather(
        *(run(proof.wait) for _ in range(adapter.WORKER_THREAD_COUNT))
    )
    await asyncio.sleep(0)
    try:
        async with asyncio.timeout(PATIENCE_S):
            assert await network.ask("eth_getBlockReceipts", "0x2")
    finally:
        proof.set()
        await calls


@pytest.mark.parametrize("kinds", [CERTIFIED, NO_WEBSOCKET])
async def test_block_is_found_although_the_first_node_hides_it(
    network, kinds, monkeypatch
):
    if kinds == NO_WEBSOCKET:
        monkeypatch.setattr(follower, "POLL_INTERVAL_S", 0.02)
    _, honest = await network.start(CERTIFIED, kinds)
    await honest.announce(network.chain.grow({0: 50}))
    await until(lambda: network.head.number == 2)
    await network.assert_true_total()
    assert await network.false_responses() == [0, 0]
    assert bool(honest.asked["eth_blockNumber"]) == (kinds == NO_WEBSOCKET)


@pytest.mark.parametrize("kinds", [CERTIFIED, NO_WEBSOCKET])
async def test_large_body_is_fetched_once_and_only_for_a_client(
    network, kinds, monkeypatch
):
    monkeypatch.setattr(certified, "MAX_ANNOUNCED_BODY_BYTES", 0)
    await network.start(kinds, kinds)
    await network.grow()
    await network.grow({0: 50})
    await network.assert_true_total()
    assert network.asked("eth_getBlockReceipts") == 0
    await asyncio.gather(
        *(network.ask("debug_getRawReceipts", "0x3") for _ in range(8))
    )
    assert network.asked("eth_getBlockReceipts") == 1
    assert network.asked("eth_getRawTransactionByBlockNumberAndIndex") == 1


async def test_filter_gets_every_block_even_after_a_gap_in_the_announcements(network):
    await network.start(CERTIFIED)
    installed = await network.ask("eth_newBlockFilter")
    expected = [
        network.chain.grow().header.digest,
        (await network.grow()).header.digest,
    ]
    changes = []
    async with asyncio.timeout(PATIENCE_S):
        while len(changes) < 2:
            [response] = await network.send(("eth_getFilterChanges", installed))
            changes += response.get("result", [])
            await asyncio.sleep(0.002)
    assert changes == [*map(hex_data, expected)]


def forge(chain, signers, **fields):
    """Return a falsifier of announcements: another header, which `signers` certify."""
    header = replace(chain.blocks[-1].header, timestamp=1, **fields)
    certificate = chain.certify(header, signers).encode()
    forged = {"header": hex_data(header.encoded), "certificate": hex_data(certificate)}
    return lambda true: true | forged


def replaced(**fields):
    return lambda true: true | fields


ANNOUNCEMENT_LIES = {
    "outsiders sign": lambda chain: forge(chain, KEYS[4:]),
    "no quorum signs": lambda chain: forge(chain, FIRST[:3]),
    "certificate of another block": lambda chain: replaced(
        header=forge(chain, FIRST)({})["header"]
    ),
    "malformed header": lambda _: replaced(header="0xc0"),
    "no object": lambda _: lambda _: None,
    "other transaction": lambda chain: replaced(
        transactions=[hex_data(chain.blocks[1].block.transactions[0])]
    ),
    "failed receipt": lambda _: replaced(
        receipts=[hex_data(receipt_of(succeeded=False))]
    ),
    "empty extra transaction": lambda _: (
        lambda true: true | {"transactions": [*true["transactions"], "0x"]}
    ),
    "empty extra receipt": lambda _: (
        lambda true: true | {"receipts": [*true["receipts"], "0x"]}
    ),
}


@pytest.mark.parametrize("lie", ANNOUNCEMENT_LIES)
async def test_false_announcement_is_reported_and_never_served(network, lie, caplog):
    liar, honest = await network.start(CERTIFIED, CERTIFIED)
    block = network.chain.grow()
    liar.lies["certifiedBlocks"] = ANNOUNCEMENT_LIES[lie](network.chain)
    await liar.announce(block)
    await until(lambda: f"{liar.url} sent a false response" in caplog.text)
    await honest.announce(block)
    await until(lambda: network.head.number == 2)
    assert await network.ask("debug_getRawBlock", "0x2") == hex_data(
        block.block.encode()
    )
    receipts = await network.ask("debug_getRawReceipts", "0x2")
    assert receipts == [*map(hex_data, block.receipts)]
    assert await network.false_responses() == [1, 0]


async def test_second_certified_block_at_one_height_stops_the_gateway(network):
    liar, _ = await network.start(CERTIFIED, CERTIFIED)
    block = await network.grow()
    liar.lies["certifiedBlocks"] = forge(network.chain, FIRST)
    await liar.announce(block)
    await until(lambda: not liar.sockets)
    fork = (await network.ask("qbft_status"))["fork"]
    assert (fork["height"], fork["own"]) == (2, hex_data(block.header.digest))
    [receipt] = await network.send(("eth_getTransactionReceipt", transaction_of(block)))
    assert "the chain forked" in receipt["error"]["message"]


async def test_false_header_between_two_certified_ones_is_not_kept(network):
    [liar] = await network.start(NO_WEBSOCKET)
    skipped, newest = (network.chain.grow().header for _ in range(2))
    forged = header_json(replace(skipped, receipts_root=bytes(32)))
    liar.height = newest.number
    liar.lies["eth_getBlockByNumber"] = lambda true: (
        forged if true["number"] == forged["number"] else true
    )
    await network.poll(liar)
    assert network.gateway.chain.cached_header(skipped.number) is None
    assert network.head.number < skipped.number


@pytest.mark.parametrize("honest_height", [2, 8])
@pytest.mark.parametrize(("batch", "oldest"), [(3, 0), (3, 8), (100, 8)])
async def test_one_node_cannot_hide_a_fork_by_distance_or_by_pruning(
    network, monkeypatch, batch, oldest, honest_height
):
    monkeypatch.setattr(chain_module, "MAX_REQUESTS_PER_BATCH", batch)
    liar, *honest = await network.start(*[NO_WEBSOCKET] * 3)
    own = await network.grow({0: 50})
    liar.chain = StateChain()
    for _ in range(7):
        liar.chain.grow()
        network.chain.grow()
    liar.chain.blocks[2], liar.height, liar.oldest = own, 8, oldest
    for node in honest:
        node.height = honest_height
    await network.poll(liar)
    assert network.head == own.header
    # Only hashes, or a second block at its height, prove that it is another branch.
    is_proven = not oldest or honest_height == 8
    assert bool((await network.ask("qbft_status"))["fork"]) == is_proven


async def test_one_unpruned_node_of_three_proves_an_old_block(network, monkeypatch):
    monkeypatch.setattr(chain_module, "MAX_REQUESTS_PER_BATCH", 3)
    old, *_ = (network.chain.grow() for _ in range(9))
    _, *pruned = await network.start(*[NO_WEBSOCKET] * 3)
    for node in pruned:
        node.oldest = node.height
    assert await network.ask("eth_getTransactionReceipt", transaction_of(old))


# Changes of validators


@pytest.mark.parametrize("kinds", [CERTIFIED, NO_WEBSOCKET])
@pytest.mark.parametrize("new_keys", [SECOND, KEYS[:5]])
async def test_change_of_validators_is_followed_on_a_pruned_node(
    network, kinds, new_keys
):
    [node] = await network.start(kinds)
    await network.grow()
    node.oldest = (await network.grow(next_keys=new_keys)).header.number
    block = await network.grow({0: 50})
    assert network.gateway.chain.validator_set_for_block(4) == block.validators
    await network.assert_true_total()
    [refusal] = await network.send(("eth_getBalance", hex_data(BUYER), "0x1"))
    assert refusal["error"]["code"] == 4444


async def test_change_of_validators_is_proven_if_its_block_was_missed(network):
    await network.start(CERTIFIED)
    network.chain.grow(next_keys=SECOND)
    network.chain.grow()
    block = await network.grow()
    assert network.gateway.chain.validator_set_for_block(4) == block.validators


@pytest.mark.parametrize("denies_change", [False, True])
async def test_former_validators_cannot_sign_the_block_after_the_change(
    network, denies_change
):
    liar, honest = await network.start(CERTIFIED, CERTIFIED)
    await network.grow(next_keys=SECOND)
    block = network.chain.grow()
    liar.lies["certifiedBlocks"] = forge(network.chain, FIRST)
    if denies_change:
        former = [*map(hex_data, network.chain.genesis.validators.addresses)]
        liar.lies["qbft_getValidatorsByBlockNumber"] = lambda _: former
    await liar.announce(block)
    await until(lambda: not liar.sockets or network.head.number == 3)
    await honest.announce(block)
    await until(lambda: network.head.number == 3)
    assert network.head == block.header
    assert await network.false_responses() == [1, 0]


# State


@pytest.mark.parametrize(
    "executor", ["auto", pytest.param("pyevm", marks=pytest.mark.slow)]
)
async def test_new_block_needs_proofs_only_of_the_paths_that_changed(
    network, executor, monkeypatch
):
    monkeypatch.setattr(
        adapter.GatewayChainAdapter.__init__, "__defaults__", (executor,)
    )
    [node] = await network.start(CERTIFIED)
    for value in range(1_000, 1_003):
        await network.assert_true_total()
        network.forget_requests()
        await network.grow({7: value})
    await network.assert_true_total()
    assert set(node.asked) == {"eth_getProof"}
    assert 0 < len(node.proven_slots) <= 2 * trie_store.MAX_KEYS_PER_MISSING_NODE
    network.forget_requests()
    await network.grow()
    await network.assert_true_total()
    assert len(node.proven_slots) <= trie_store.MAX_KEYS_PER_MISSING_NODE


async def test_cached_code_and_results_do_not_outlive_their_block(network):
    await network.start(CERTIFIED)
    assert await network.total(0, 2) == 3
    await network.grow({0: 10})
    assert await network.total(0, 2) == 12
    await network.grow(code=RETURNS_SEVEN)
    assert await network.total(0, 2) == 7
    assert int(await network.ask("eth_call", sum_call(0, 2), "0x1"), 16) == 3


async def test_remembered_access_list_does_not_hide_other_slots(network):
    await network.start(CERTIFIED)
    for value in (10, 11, 12):
        await network.grow({0: value})
        assert await network.total(0, 1) == value
    # The same call now reads slot 150.
    await network.grow(code=bytes.fromhex("6096545f5260205ff3"))
    assert await network.total(0, 1) == 151


async def test_short_calls_need_no_worker_thread(network, monkeypatch):
    pytest.importorskip("chandlery_native")
    await network.start(CERTIFIED)
    for value in (10, 11):
        await network.grow({0: value})
        await network.total(0, 2)
    monkeypatch.setattr(network.gateway._chain_adapter, "run_blocking", None)
    await network.grow({0: 12})
    assert (await network.total(0, 2), await network.total(5, 1)) == (14, 6)


async def test_concurrent_calls_share_their_proofs_and_their_executions(
    network, monkeypatch
):
    pytest.importorskip("chandlery_native")
    await network.start(CERTIFIED)
    await network.total(0, 1)
    await network.grow({slot: 1 for slot in range(SLOT_COUNT)})
    network.forget_requests()
    executions = []
    execute = LazyExecutor.try_without_fetch
    monkeypatch.setattr(
        LazyExecutor,
        "try_without_fetch",
        lambda *args: executions.append(1) or execute(*args),
    )
    slots = [*range(1, 5)] * 5
    assert await asyncio.gather(*(network.total(slot, 1) for slot in slots)) == [1] * 20
    assert len(executions) == network.asked("eth_createAccessList") == 4
    assert network.asked("eth_getProof") == 2, "one for the sender, one for the shop"


async def test_concurrent_reads_share_their_fetches(network):
    await network.start(CERTIFIED)
    read = "eth_getStorageAt", hex_data(SHOP), "0x5", "latest"
    values = await asyncio.gather(*(network.ask(*read) for _ in range(8)))
    assert {int(value, 16) for value in values} == {6}
    assert len(network.nodes[0].proven_slots) == network.asked("eth_getCode") == 1


async def test_calls_of_a_batch_are_fetched_together(network):
    await network.start(CERTIFIED)
    await network.total(0, 1)
    await network.grow({slot: 1 for slot in range(SLOT_COUNT)})
    network.forget_requests()
    calls = [("eth_call", sum_call(slot, 1), "latest") for slot in range(10)]
    assert {int(row["result"], 16) for row in await network.send(*calls)} == {1}
    assert network.asked("eth_getProof") == 2, "one for the sender, one for the shop"


def with_proofs(change):
    def lie(true):
        rows = [row | {"proof": change(row["proof"])} for row in true["storageProof"]]
        return true | {"storageProof": rows}

    return lie


STATE_LIES = {
    "altered leaf": with_proofs(lambda nodes: [*nodes[:-1], nodes[-1][:-2] + "7f"]),
    "missing leaf": with_proofs(lambda nodes: nodes[:-1]),
    "no slots": replaced(storageProof=[]),
    "no account": replaced(accountProof=[]),
    "malformed": replaced(accountProof=[{}]),
}


@pytest.mark.parametrize("lie", [*STATE_LIES, "old state", "code"])
async def test_false_state_is_reported_once_and_poisons_no_cache(network, lie):
    liar, honest = await network.start(CERTIFIED, CERTIFIED)
    await network.total(0, 1)
    old_proof = liar.eth_getProof(hex_data(SHOP), [f"0x{0:064x}"], "0x1")
    if lie == "code":
        liar.lies["eth_getCode"] = lambda _: hex_data(RETURNS_SEVEN)
    else:
        liar.lies["eth_getProof"] = STATE_LIES.get(lie, lambda _: old_proof)
    for value in range(50, 53):
        await network.grow({0: value}, code=network.chain.codes[-1] + b"\0")
        assert await network.total(0, 1) == value
    assert await network.false_responses() == [1, 0]
    assert honest.asked["eth_getProof"]


async def test_read_fails_if_the_only_node_lies_and_works_when_it_stops(network):
    [liar] = await network.start(CERTIFIED)
    liar.lies["eth_getProof"] = STATE_LIES["altered leaf"]
    [response] = await network.send(("eth_call", sum_call(0, 1), "latest"))
    assert "can be verified" in response["error"]["message"]
    liar.lies.clear()
    assert await network.total(0, 1) == 1


@pytest.mark.parametrize(
    "hint",
    [
        [],
        "nonsense",
        [{"address": "0x01", "storageKeys": []}],
        [{"address": hex_data(SHOP), "storageKeys": ["-0x1", hex(2**300), "0x99"]}],
    ],
)
async def test_false_access_list_changes_no_result(network, hint):
    [liar] = await network.start(CERTIFIED)
    liar.lies["eth_createAccessList"] = replaced(accessList=hint)
    assert await network.total(0, 3) == 6
    assert liar.asked["eth_createAccessList"]


# Transactions


@pytest.mark.parametrize("kinds", [CERTIFIED, NO_WEBSOCKET])
async def test_reads_after_a_verified_receipt_include_its_transaction(network, kinds):
    _, ahead = await network.start(kinds, kinds)
    assert await network.total(0, 1) == 1
    # One node has the block, and has not announced it yet.
    block = network.chain.grow({0: 50})
    ahead.height = 2
    assert await network.ask("eth_getTransactionReceipt", transaction_of(block))
    assert await network.total(0, 1) == 50
    nonce = await network.ask("eth_getTransactionCount", hex_data(BUYER), "latest")
    assert nonce == "0x2"
    assert await network.false_responses() == [0, 0]


async def test_invented_receipt_is_reported_and_not_served(network):
    liar, _ = await network.start(CERTIFIED, CERTIFIED)
    location = {"status": "included", "blockNumber": "0x1"}
    liar.lies["chandlery_getTransactionStatus"] = lambda _: location
    assert await network.ask("eth_getTransactionReceipt", hex_data(bytes(32))) is None
    assert await network.false_responses() == [1, 0]


async def test_request_is_repeated_over_http_if_the_websocket_closes(network):
    [node] = await network.start(CERTIFIED)
    node.drops_websocket_at_request = True
    node.websocket_request_count = 0
    raw = hex_data(network.chain.grow().block.transactions[0])
    await network.ask("eth_sendRawTransaction", raw)
    assert node.websocket_request_count
    assert node.transactions == [raw]


# Slow nodes


def set_slow_after(monkeypatch, seconds):
    monkeypatch.setattr(nodes.UpstreamNodes, "slow_after_s", seconds)


async def test_silent_node_delays_only_the_first_read(network, monkeypatch):
    silent, _ = await network.start(CERTIFIED, CERTIFIED)
    silent.speaks.clear()
    set_slow_after(monkeypatch, 0.01)
    async with asyncio.timeout(PATIENCE_S):
        await network.ask("eth_getBalance", hex_data(BUYER), "latest")
        await until(lambda: silent.asked["eth_getProof"])
        # From now on, a request would hang if it waited for the silent node.
        set_slow_after(monkeypatch, 10 * PATIENCE_S)
        for value in (50, 51):
            await network.grow({0: value})
            await network.assert_true_total()


@pytest.mark.parametrize("others", [1, 3])
async def test_silent_node_delays_only_the_first_transaction(
    network, others, monkeypatch
):
    silent, *_ = await network.start(*[CERTIFIED] * (1 + others))
    silent.speaks.clear()
    raw = hex_data(network.chain.grow().block.transactions[0])
    for slow_after_s in (0.01, 10 * PATIENCE_S, 10 * PATIENCE_S):
        set_slow_after(monkeypatch, slow_after_s)
        async with asyncio.timeout(PATIENCE_S):
            await network.ask("eth_sendRawTransaction", raw)
    await until(lambda: silent.asked["eth_sendRawTransaction"] == 1)
    silent.speaks.set()


async def test_fast_minority_does_not_decide_the_pending_nonce(network, monkeypatch):
    liar, honest = await network.start(CERTIFIED, CERTIFIED)
    await network.ask("eth_getBalance", hex_data(BUYER), "latest")
    liar.lies["eth_getTransactionCount"] = lambda _: "0x63"
    honest.speaks.clear()
    set_slow_after(monkeypatch, 0.0)
    asyncio.get_running_loop().call_later(0.2, honest.speaks.set)
    nonce = await network.ask("eth_getTransactionCount", hex_data(BUYER), "pending")
    assert nonce == "0x1"


async def test_blocking_call_on_the_event_loop_is_refused(network):
    await network.start(CERTIFIED)
    with pytest.raises(nodes.BlockingCallOnEventLoop):
        network.gateway._chain_adapter.commit_certificate_at(1)


# Memory


@pytest.mark.slow
async def test_memory_stops_growing_once_the_caches_are_full(network, monkeypatch):
    monkeypatch.setattr(chain_module, "MAX_CACHED_BLOCKS", 8)
    monkeypatch.setattr(state, "MAX_CACHED_ACCESS_LIST_KEYS", 8)
    monkeypatch.setattr(chain_module, "MAX_INDEXED_TRANSACTIONS", 8)
    monkeypatch.setattr(trie_store, "MAX_CACHED_TRIE_NODES", 32)
    monkeypatch.setattr(trie_store, "MAX_CACHED_CONTRACTS", 4)
    monkeypatch.setattr(trie_store, "MAX_CACHED_SLOTS", 4)
    [node] = await network.start(CERTIFIED)
    code = network.chain.codes[-1]
    # The chain is built first, so that its own memory is not traced.
    blocks = [
        network.chain.grow({n: 1_000 + n}, code=code + bytes(500 + n))
        for n in range(120)
    ]

    async def held_bytes_after(first, last):
        for slot in range(first, last):
            await node.announce(blocks[slot])
            await until(lambda: network.head == blocks[slot].header)  # noqa: B023
            assert await network.total(slot, 1) == 1_000 + slot
        network.forget_requests()
        # The limits of these caches are fixed at import, and not reached here.
        trie_store.hash_slot.cache_clear()
        parse_simple_call.cache_clear()
        analyse_jump_targets.cache_clear()
        gc.collect()
        own = tracemalloc.Filter(True, "*/node/*")
        traces = tracemalloc.take_snapshot().filter_traces([own]).traces
        return sum(trace.size for trace in traces)

    tracemalloc.start()
    try:
        early = await held_bytes_after(0, 12)
        late = await held_bytes_after(12, 120)
    finally:
        tracemalloc.stop()
    assert 0 < late < 1.5 * early


async def test_one_block_keeps_a_limited_number_of_values(network, monkeypatch):
    monkeypatch.setattr(state, "MAX_BYTES_PER_STATE", 10_000)
    await network.start(CERTIFIED)
    chain = network.gateway._chain_adapter
    first_state = chain.state_after(network.head)
    await network.assert_true_total()
    assert chain.state_after(network.head) is not first_state
    assert await network.total(1, 1) == 2


async def test_large_blocks_are_evicted_by_their_size(network, monkeypatch):
    monkeypatch.setattr(chain_module, "MAX_CACHED_BLOCK_BYTES", 2_000)
    await network.start(CERTIFIED)
    blocks = [await network.grow() for _ in range(10)]
    verified = network.gateway.chain
    assert 0 < verified.block_cache.currsize <= 2_000
    assert 2 not in verified.block_cache
    assert await network.ask("eth_getTransactionReceipt", transaction_of(blocks[0]))


async def test_unknown_needs_nodes_that_have_pruned_nothing(network):
    [node] = await network.start(CERTIFIED)
    await network.grow()
    requests = [
        ("eth_getTransactionReceipt", "0x" + "12" * 32),
        ("eth_getTransactionByHash", "0x" + "12" * 32),
        ("eth_getBlockByHash", "0x" + "12" * 32, False),
    ]
    assert [row["result"] for row in await network.send(*requests)] == [None] * 3
    node.oldest = 2
    responses = await network.send(*requests)
    assert [row["error"]["code"] for row in responses] == [4444] * 3
    node.lies["chandlery_getTransactionStatus"] = lambda _: {"status": "pending"}
    assert await network.ask(*requests[0]) is None


async def test_short_calls_stay_off_the_workers_when_the_schedule_has_expired(network):
    """A queue of calls that outlasted the cached schedule used to sustain itself."""
    pytest.importorskip("chandlery_native")
    await network.start(CERTIFIED)
    await network.grow()
    chain = network.gateway._chain_adapter
    chain._settings_schedule_cache = (network.head.number, ())
    network.gateway._run_calls_on_worker = None
    assert await network.total(0, 1) == network.chain.slots[0]
    assert chain._settings_schedule_cache[0] > network.head.number


async def test_late_gateway_refuses_reads_but_passes_transactions_on(
    network, monkeypatch
):
    """It cannot know whether a node has a transaction, so it may refuse none."""
    [node] = await network.start(CERTIFIED)
    monkeypatch.setattr(OverloadRule, "_loop_delay_s", lambda *_: math.inf)
    monkeypatch.setattr(OverloadRule, "_is_allowance_used_up", lambda *_: True)
    raw = hex_data(network.chain.grow().block.transactions[0])
    requests = [
        {"jsonrpc": "2.0", "id": 1, "method": method, "params": [param]}
        for method, param in [
            ("eth_getBalance", hex_data(BUYER)),
            ("eth_sendRawTransaction", raw),
        ]
    ]
    url = f"http://127.0.0.1:{network.gateway.rpc_service.port}"
    async with aiohttp.request("POST", url, json=requests) as response:
        read, sent = await response.json()
    assert read["error"]["code"] == LIMIT_EXCEEDED
    assert "result" in sent
    assert node.transactions == [raw]
