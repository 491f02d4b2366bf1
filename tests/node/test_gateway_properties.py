"""A seeded property test of the gateway, whose nodes fail in any order.

Every answer is true within the stated staleness, or an error. A filter delivers each
event once, or fails. The chain's clock is virtual, and the test decides when the
gateway polls. Its other timers are real and short, so a busy machine causes more
errors, but no false answer.
"""

import asyncio
import random
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import replace
from types import SimpleNamespace

import pytest

from chandlery.node.config import RpcConfig
from chandlery.node.gateway import chain, follower, memory, nodes, publisher
from chandlery.node.gateway.gateway import Gateway
from chandlery.node.primitives.types import hex_data
from tests.node.chain.made_chain import BUYER, KEYS, SHOP
from tests.node.fake_upstream import FakeUpstream, StateChain, sum_call
from tests.node.test_gateway_paths import (
    PATIENCE_S,
    Network,
    forge,
    replaced,
    transaction_of,
)

STALENESS_S, BLOCK_DELAY_S = 10, 20
"""The bounds that the manual states."""
FAULTS = ("down", "behind", "damaged", "rate-limited", "lying")
STEPS = 16
SEEDS = range(8)


def lies(node, draw):
    """Return some lies. The node hides what it can, and falsifies some of the rest."""
    height = node.height
    hiding = {
        "eth_blockNumber": lambda _: hex(draw.choice([height, height, height + 99])),
        "chandlery_getTransactionStatus": lambda _: {
            "status": "unknown",
            "reason": None,
        },
        "eth_getBlockByHash": lambda _: None,
        "eth_getTransactionCount": lambda _: draw.choice(["0x0", "0x999"]),
        "certifiedBlocks": forge(node.chain, KEYS[4:]),
    }
    old_proof = node.eth_getProof(hex_data(SHOP), [f"0x{0:064x}"], "0x1")
    falsifying = {
        "eth_getProof": lambda _: old_proof,
        "eth_getBlockByNumber": replaced(logsBloom=hex_data(bytes(256))),
        "eth_getBlockReceipts": lambda rows: [row | {"logs": []} for row in rows],
    }
    return hiding | dict(draw.sample([*falsifying.items()], draw.randrange(3)))


class World:
    """A chain whose block `n` sets slot 0 and the buyer's nonce to `n`, and has an
    event with that number.
    """

    def __init__(self, stack, seed):
        self.draw = random.Random(seed)
        self.node_count = 1 + seed % 4
        self.period_s = 3_600 if seed % 3 == 0 else 5
        self.network = Network(stack, empty_block_period_ms=1_000 * self.period_s)
        self.blocks = self.network.chain.blocks
        self.now_s = self.blocks[-1].header.timestamp
        self.faults = {}
        self.misleading_at_s = {}
        """When each node was last behind or lying, and so could confirm an old head."""
        self.seen_height = 0
        self.events = []
        self.outcomes = Counter()

    async def run(self):
        draw, network = self.draw, self.network
        await network.start(*(draw.random() < 0.7 for _ in range(self.node_count)))
        self.filter = await self.ask_until_answered("eth_newFilter", {})
        questions = [self.read_latest, self.poll_filter, self.search_logs]
        questions += [self.look_up] * 2
        for _ in range(STEPS):
            # One node often differs from all the others, which are healthy or alike.
            one, *others = draw.sample(network.nodes, self.node_count)
            for changed in ([one], others):
                if draw.random() < 0.6:
                    fault = draw.choice([*FAULTS, "behind", "lying", None])
                    for node in changed:
                        self.set_fault(node, fault)
            for _ in range(2):
                await self.pass_time(draw.choice([0, 0, 0, 0, 1, 4, 12, 27]))
                await self.let_gateway_poll(draw.choice([0, 0.5, 1, 1]))
                for question in draw.sample(questions, 2):
                    await question()
        # Once the nodes have recovered, nothing is missing.
        for node in network.nodes:
            self.set_fault(node, None)
        async with asyncio.timeout(PATIENCE_S):
            while len(self.events) < len(self.blocks) - 2:
                await self.let_gateway_poll(1)
                await self.poll_filter()

    async def let_gateway_poll(self, share):
        for node in self.network.upstream:
            if self.draw.random() < share:
                await self.network.gateway.follower.poll(node)

    def set_fault(self, node, fault):
        self.faults[node] = fault
        if fault == "behind":  # It stands still, and may have lost some blocks.
            node.height = max(1, node.height - self.draw.choice([0, 0, 8]))
        else:
            node.height = len(self.blocks) - 1
        node.status = {"down": 502, "rate-limited": 429}.get(fault, 200)
        node.lies = lies(node, random.Random(self.now_s)) if fault == "lying" else {}
        node.errors = {}
        if fault == "damaged":
            damage = {"code": -32000, "message": "a block is damaged"}
            node.errors = {"*": damage, "eth_blockNumber": None}
        self.note_misleading_nodes()

    def note_misleading_nodes(self):
        for node, fault in self.faults.items():
            if fault in ("behind", "lying"):
                self.misleading_at_s[node] = self.now_s

    async def pass_time(self, seconds):
        for _ in range(seconds):
            self.now_s += 1
            self.note_misleading_nodes()
            is_due = self.now_s - self.blocks[-1].header.timestamp >= self.period_s
            if is_due or self.draw.random() < 0.1:
                slots = {0: len(self.blocks)}
                block = self.network.chain.grow(slots, timestamp=self.now_s)
                for node in self.network.nodes:
                    if self.faults.get(node) != "behind":
                        node.height = block.header.number
                for node in self.network.nodes:
                    if self.faults.get(node) in (None, "lying", "damaged"):
                        await node.announce(block)

    def is_half(self, count):
        return 2 * count >= self.node_count

    def check_height(self, height):
        """Check that the block was the latest one within the stated staleness."""
        assert self.seen_height <= height < len(self.blocks), "the chain went back"
        self.seen_height = height
        if height == len(self.blocks) - 1:
            return
        self.outcomes["stale"] += 1
        age_s = self.now_s - self.blocks[height].header.timestamp
        assert age_s <= self.period_s + BLOCK_DELAY_S, "the block is too old"
        since_s = self.now_s - STALENESS_S
        if not self.is_half(sum(at >= since_s for at in self.misleading_at_s.values())):
            assert self.blocks[height + 1].header.timestamp >= since_s, "it is stale"

    async def ask(self, *request):
        """Return the result in a list, which is empty after an error."""
        [response] = await self.network.send(request)
        self.outcomes["error" if "error" in response else "answer"] += 1
        self.outcomes.update(filter(None, self.faults.values()))
        assert response.get("error", {}).get("code", -32000) in (-32000, -32005)
        return [response["result"]] if "result" in response else []

    async def ask_until_answered(self, *request):
        async with asyncio.timeout(PATIENCE_S):
            while not (results := await self.ask(*request)):
                pass
        return results[0]

    async def read_latest(self):
        requests = [
            ("eth_blockNumber",),
            ("eth_call", sum_call(0, 1), "latest"),
            ("eth_getStorageAt", hex_data(SHOP), "0x0", "latest"),
            ("eth_getTransactionCount", hex_data(BUYER), "latest"),
        ]
        if "lying" not in self.faults.values():
            requests.append(("eth_getTransactionCount", hex_data(BUYER), "pending"))
        request = self.draw.choice(requests)
        for result in await self.ask(*request):
            seen_height = self.seen_height
            self.check_height(int(result, 16))
            if "pending" in request:  # The nodes may be ahead of the verified head.
                self.seen_height = seen_height

    async def look_up(self):
        """Look up blocks around the highest one that the gateway has shown."""
        numbers = [self.seen_height + offset for offset in (-5, -2, 1, 3)]
        for number in self.draw.sample(numbers, 3):
            if 0 < number < len(self.blocks):
                await self.look_up_block(number)

    async def look_up_block(self, number):
        block = self.blocks[number]
        digest = hex_data(block.header.digest)
        request = self.draw.choice(
            [
                ("eth_getTransactionReceipt", transaction_of(block)),
                ("eth_getTransactionByHash", transaction_of(block)),
                ("eth_getBlockByHash", digest, False),
                ("eth_getBlockByNumber", hex(number), False),
            ]
        )
        for result in await self.ask(*request):
            if result is not None:
                assert result.get("blockHash", result.get("hash")) == digest
                self.seen_height = max(self.seen_height, number)
            elif not self.is_half([*self.faults.values()].count("lying")):
                # The answer was true as long as the block before was the latest.
                seen_height = self.seen_height
                self.check_height(number - 1)
                self.seen_height = seen_height

    async def poll_filter(self):
        for logs in await self.ask("eth_getFilterChanges", self.filter):
            self.events += (int(log["data"], 16) for log in logs)
            assert self.events == [*range(2, 2 + len(self.events))], "an event is lost"
            self.check_height(1 + len(self.events))

    async def search_logs(self):
        first = self.draw.randint(1, max(1, self.seen_height))
        for logs in await self.ask("eth_getLogs", {"fromBlock": hex(first)}):
            events = [int(log["data"], 16) for log in logs]
            assert events == [*range(first, first + len(events))], "an event is lost"
            self.check_height(first + len(events) - 1)


async def run_world(seed, monkeypatch):
    for module, name, value in (
        (follower, "POLL_INTERVAL_S", 10 * PATIENCE_S),
        (follower, "RESUBSCRIBE_AFTER_S", 0.1),
        (publisher, "RETRY_AFTER_S", 0.01),
        (nodes, "RETRY_AFTER_S", 0.002),
        (nodes, "MAX_RETRY_WAIT_S", 0.005),
        (nodes, "CATCH_UP_TIMEOUT_S", 0.01),
        (nodes, "REQUEST_TIMEOUT_MS", 1_000 * PATIENCE_S),
        (nodes, "FALSE_RESPONSE_DEMOTION_S", 0.02),
        (chain, "MAX_CACHED_BLOCKS", 4),
        (chain, "MAX_INDEXED_TRANSACTIONS", 1),
    ):
        monkeypatch.setattr(module, name, value)
    async with AsyncExitStack() as stack:
        world = World(stack, seed)
        for module in (follower, chain):
            monkeypatch.setattr(
                module, "time", SimpleNamespace(time=lambda: world.now_s)
            )
        await world.run()
    return world.outcomes


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
async def test_every_answer_is_true_or_an_error_whatever_the_nodes_do(
    seed, monkeypatch
):
    outcomes = await run_world(seed, monkeypatch)
    assert outcomes["answer"]
    assert outcomes["error"]
    assert outcomes.keys() & FAULTS


class ForkedWorld:
    """Two nodes that switch between the branches of a fork, and a gateway that
    restarts. A third branch lacks a quorum's signatures.
    """

    def __init__(self, stack, seed, directory):
        self.draw = draw = random.Random(seed)
        self.network, self.directory = Network(stack), directory
        self.common = draw.randint(1, 6)
        self.old, self.new, self.false = (self.branch(age) for age in (0, 1, 2))
        self.false.blocks[1:] = [
            replace(b, certificate=self.false.certify(b.header, KEYS[2:6]).encode())
            for b in self.false.blocks[1:]
        ]
        self.network.nodes = [FakeUpstream(self.old, False) for _ in range(2)]
        self.confirmed = set()
        """The branches of which the gateway has confirmed a disputed payment."""

    def branch(self, age):
        """Return a branch that is made alongside the old one, or after a rollback."""
        made = StateChain()
        while len(made.blocks) <= self.common:
            made.grow()
        delay_s = age * self.draw.choice([1, 100])
        made.grow({0: 10 + age}, timestamp=made.blocks[-1].header.timestamp + delay_s)
        for _ in range(self.draw.randrange(12)):
            made.grow()
        return made

    async def open_gateway(self):
        urls = [node.url for node in self.network.nodes]
        self.network.gateway = await Gateway.open(
            self.old.genesis, urls, RpcConfig(port=0), self.directory
        )

    def switch(self, node, branch):
        node.chain, node.height = branch, len(branch.blocks) - 1

    async def poll_and_look_up(self):
        gateway = self.network.gateway
        for node in gateway.chain.upstream_nodes.all:
            await gateway.follower.poll(node)
        numbers = range(self.common + 1, self.common + 13)
        requests = [
            ("eth_getBlockReceipts", hex(number))
            for number in (numbers[0], *self.draw.sample(numbers, 3))
        ]
        hashes = {
            receipt["blockHash"]
            for response in await self.network.send(*requests)
            for receipt in response.get("result") or ()
        }
        answering = {
            name
            for name in ("old", "new", "false")
            for block in getattr(self, name).blocks
            if hex_data(block.header.digest) in hashes
        }
        self.confirmed |= answering
        return answering

    async def fork(self):
        return (await self.network.ask("qbft_status"))["fork"]

    async def run(self):
        draw, (one, other) = self.draw, self.network.nodes
        self.switch(one, self.false)
        assert await self.poll_and_look_up() == {"old"}
        assert await self.fork() is None, "false evidence has stopped the gateway"
        for node in draw.choice([[one], [one, other]]):
            self.switch(node, self.new)
        for _ in range(4):
            if draw.random() < 0.4:
                await self.network.gateway.close()
                await self.open_gateway()
            await self.poll_and_look_up()
            assert self.confirmed == {"old"}
            if await self.fork():
                assert not await self.poll_and_look_up()
                self.switch(one, draw.choice([self.old, self.new, self.false]))
            else:
                for _ in range(4):
                    self.new.grow()
                self.switch(one, self.new)
        fork = await self.fork()
        assert fork["height"] > self.common
        await self.network.gateway.close()
        memory.choose_branch(self.directory, fork["other"])
        self.new.grow()
        self.switch(one, self.old)
        self.switch(other, self.new)
        await self.open_gateway()
        assert await self.poll_and_look_up() == {"new"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(16))
async def test_no_payment_of_a_fork_is_confirmed_until_the_user_has_decided(
    seed, monkeypatch, tmp_path
):
    for module, name, value in (
        (follower, "POLL_INTERVAL_S", 10 * PATIENCE_S),
        (follower, "MAX_STALENESS_S", 10**10),
        (follower, "MAX_BLOCK_DELAY_S", 10**10),
        (nodes, "CATCH_UP_TIMEOUT_S", 0.01),
        (nodes, "REQUEST_TIMEOUT_MS", 1_000 * PATIENCE_S),
        (chain, "MAX_CACHED_BLOCKS", 4),
        (chain, "MAX_REQUESTS_PER_BATCH", 3 if seed % 2 else 100),
    ):
        monkeypatch.setattr(module, name, value)
    async with AsyncExitStack() as stack:
        world = ForkedWorld(stack, seed, tmp_path)
        for node in world.network.nodes:
            await node.start()
            stack.push_async_callback(node.stop)
        await world.open_gateway()
        stack.push_async_callback(lambda: world.network.gateway.close())
        await world.run()
