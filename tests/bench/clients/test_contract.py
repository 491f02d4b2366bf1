"""Tests of reading the chain from nodes that lag or limit their responses, and of
sending transactions.
"""

import asyncio
import time
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import pytest
from eth_account import Account as Reference

from chandlery.bench.clients import nodes as heights
from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.interface import AttemptResult, Operation
from chandlery.bench.clients.nodes import (
    NodeClient,
    RpcRefusal,
    newest_height,
    wait_for_height_on_all_nodes,
)
from chandlery.bench.clients.state import largest_agreeing_node_group, read_logs
from chandlery.bench.clients.wallets import Account, Fees, UnsignedTransaction, Wallets
from chandlery.bench.commands.sustained.sending import (
    OrderProgress,
    track_receipts,
    wait_until_orders_settled,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import RequestOutcome
from chandlery.bench.shop.chain import ChainAdapter
from chandlery.bench.shop.contract import (
    ORDER_PLACED_TOPIC,
    ShopContract,
    decode_order_placed,
    order_from_logs,
    read_node_states,
)
from chandlery.bench.shop.data import CandleDesign
from chandlery.bench.workload.chain_settings import NO_NODE_LIMITS
from chandlery.bench.workload.schedule import Session, SessionStep
from chandlery.common.ethereum import rlp
from chandlery.shop_contract.artifact import encode_call
from tests.closed_port import CLOSED_PORT
from tests.common.wording import mentions

if TYPE_CHECKING:
    from collections.abc import Sequence


SHOP = ShopContract("0x" + "11" * 20)


class Stingy:
    """A fake node with three logs per block, which returns at most `most`
    per request.
    """

    declared_limits = NO_NODE_LIMITS

    def __init__(self, most: int) -> None:
        self.most = most
        self.asked: list[tuple[int, int]] = []

    async def call_any_node(self, method: str, query: dict[str, Any]) -> list[str]:
        assert method == "eth_getLogs"
        first, last = int(query["fromBlock"], 16), int(query["toBlock"], 16)
        self.asked.append((first, last))
        logs = [f"{n}/{k}" for n in range(first, last + 1) for k in range(3)]
        if len(logs) > self.most:
            raise RpcRefusal({"message": "query returned too many results"})
        return logs


async def test_refused_get_logs_block_range_is_split_and_logs_stay_in_order() -> None:
    node = Stingy(most=30)
    found = await read_logs(cast("NodeClient", node), {}, 100, 149)
    assert found == [f"{n}/{k}" for n in range(100, 150) for k in range(3)]
    told = [(a, b) for a, b in node.asked if 3 * (b - a + 1) <= 30]
    assert len(told) == 8


async def test_refused_single_block_log_query_raises_an_error() -> None:
    with pytest.raises(RpcRefusal, match="too many results"):
        await read_logs(cast("NodeClient", Stingy(most=2)), {}, 7, 20)


class Catching(NodeClient):
    """Fake nodes that each advance one block per height query, up to their final
    height. Each block holds one order.
    """

    def __init__(self, now: "Sequence[int]", last: "Sequence[int]") -> None:
        super().__init__([f"http://node{number}" for number in range(len(now))])
        self.now, self.last = list(now), list(last)
        self.forked: set[int] = set()
        self.dead: set[int] = set()
        self.read: list[int] = []

    async def call(self, node: int, method: str, *params: Any) -> Any:
        if node in self.dead:
            raise RequestFailed(ConnectionRefusedError("nobody is there"), sent=False)
        if method == "eth_blockNumber":
            shown = self.now[node]
            self.now[node] = min(shown + 1, self.last[node])
            return hex(shown)
        self.read.append(node)
        at = int(params[-1 if method == "eth_call" else 0], 16)
        if at > self.now[node]:
            return None
        if method == "eth_call":
            return f"0x{at:064x}"
        if method == "eth_getBlockReceipts":
            return [{"transactionHash": hex(at), "status": "0x1"}]
        return {"hash": f"0x{'f' if node in self.forked else 'a'}{at}"}


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give up immediately on a node that makes no progress."""
    monkeypatch.setattr(heights, "SLOW_HEIGHT_POLL_INTERVAL_S", 0)
    monkeypatch.setattr(heights, "NODE_STALL_TIMEOUT_S", 0)


NAMES = ["node1", "node2", "node3"]


async def test_audit_waits_for_a_restarted_node_to_catch_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(heights, "SLOW_HEIGHT_POLL_INTERVAL_S", 0)
    nodes = Catching(now=[3, 9, 8], last=[9, 9, 9])
    height = await newest_height(nodes)
    assert height == 9
    told = await read_node_states(nodes, SHOP, NAMES, height)
    assert {(w.order_count, w.replication_position, w.digest) for w in told} == {
        (9, "block 9", "0xa9")
    }


@pytest.mark.parametrize(("start_s", "is_found"), [(60, True), (100, False)])
async def test_audit_waits_a_limited_time_for_a_restarted_node_to_listen(
    monkeypatch: pytest.MonkeyPatch, start_s: int, is_found: bool
) -> None:
    nodes, now_s = Catching(now=[9, 9, 9], last=[9, 9, 9]), 0

    def monotonic() -> int:
        nonlocal now_s
        now_s += 1
        nodes.dead = {0} if now_s < start_s else set()
        return now_s

    monkeypatch.setattr(heights, "SLOW_HEIGHT_POLL_INTERVAL_S", 0)
    monkeypatch.setattr(heights, "time", SimpleNamespace(monotonic=monotonic))
    assert (await heights.wait_for_height(nodes, 0, 9) is None) == is_found


async def test_chain_height_is_never_below_the_height_seen_on_a_now_dead_node() -> None:
    nodes = Catching(now=[5, 5, 7], last=[7, 7, 7])
    nodes.dead.add(2)
    assert await newest_height(nodes, seen=7) == 7
    nodes.dead |= {0, 1}
    with pytest.raises(BenchError, match=r"no node .*height.*Connection"):
        await newest_height(nodes, seen=7)


@pytest.mark.usefixtures("impatient")
async def test_orders_are_read_from_the_largest_group_of_agreeing_nodes() -> None:
    nodes = Catching(now=[4, 9, 9], last=[4, 9, 9])
    told = await read_node_states(nodes, SHOP, NAMES, 9)
    assert mentions(told[0].replication_position, "behind", "4 of 9")
    nodes.read.clear()
    await largest_agreeing_node_group(nodes, told).call_any_node(
        "eth_getBlockByNumber", "0x9"
    )
    assert nodes.read == [1]

    nodes = Catching(now=[9, 9, 9], last=[9, 9, 9])
    nodes.forked.add(0)
    told = await read_node_states(nodes, SHOP, NAMES, 9)
    await largest_agreeing_node_group(nodes, told).call_any_node(
        "eth_getBlockByNumber", "0x9"
    )
    assert nodes.read[-1] == 1

    nodes.dead |= {0, 1, 2}
    told = await read_node_states(nodes, SHOP, NAMES, 9)
    with pytest.raises(BenchError, match="node1 does not answer: ConnectionRefused"):
        largest_agreeing_node_group(nodes, told)


async def test_setup_waits_until_every_responding_node_has_caught_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(heights, "SLOW_HEIGHT_POLL_INTERVAL_S", 0)
    nodes = Catching(now=[9, 2, 0], last=[9, 9, 9])
    nodes.dead.add(2)
    await wait_for_height_on_all_nodes(nodes, 9)
    assert nodes.now == [9, 9, 0]


async def test_receipt_tracking_fails_over_without_counting_blocks_twice() -> None:
    """The next node may be behind, but no block may be counted twice."""
    nodes = Catching(now=[4, 2], last=[6, 8])

    progress = OrderProgress(
        due_time_s_by_order={hex(number): 0.0 for number in (5, 6, 7, 8)}
    )
    real = nodes.call

    async def call(node: int, method: str, *params: Any) -> Any:
        if "0x6" in progress.finality_time_s_by_order:
            nodes.dead.add(0)
        return await real(node, method, *params)

    nodes.call = call  # type: ignore[method-assign]
    async with track_receipts(nodes, progress):
        await wait_until_orders_settled(
            lambda: len(progress.finality_time_s_by_order) == 4, 30
        )
    assert progress.block_count == 4
    assert sorted(progress.finality_time_s_by_order) == ["0x5", "0x6", "0x7", "0x8"]


# Each transaction gets its own nonce, whatever happens to the previous one.

STEP = SessionStep("place_order", 0.0, 0, 1, "ab")


def call_of(session: Session, position: int) -> UnsignedTransaction:
    return UnsignedTransaction(bytes(20), session.number, b"", 21_000)


def visits(*numbers: int) -> list[Session]:
    """Return sessions that all belong to the same customer."""
    return [Session(number, 0.0, 0, "buyer", (STEP,)) for number in numbers]


def wallets(plan: list[Session]) -> Wallets:
    made = Wallets([Account.from_seed("seed", 0)], Fees(1, 100, 1))
    made.presign_planned_transactions(plan, ("place_order",), call_of)
    return made


def test_presigned_transactions_are_used_in_schedule_order() -> None:
    plan = visits(1, 2, 3)
    made = wallets(plan)
    nonces = []
    for session in plan:
        signed = made.transaction_for_step(session, 0, call_of)
        made.mark_transaction_sent(signed)
        nonces.append(signed.nonce)
    assert nonces == [0, 1, 2]
    assert made.re_signed_transaction_count == 0


def test_orders_are_signed_in_the_order_in_which_they_will_be_due() -> None:
    look = replace(STEP, operation="browse")
    slow, quick = plan = [
        Session(number, start_s, 0, "buyer", (look, replace(STEP, think_ms=think_ms)))
        for number, start_s, think_ms in ((1, 0.0, 2_000), (2, 1.0, 500))
    ]
    made = wallets(plan)
    for session in (quick, slow):
        made.mark_transaction_sent(made.transaction_for_step(session, 1, call_of))
    assert (made.signed_transaction_count, made.re_signed_transaction_count) == (2, 0)


def test_retry_reuses_the_same_signed_transaction() -> None:
    (session,) = plan = visits(1)
    made = wallets(plan)
    first = made.transaction_for_step(session, 0, call_of)
    made.mark_transaction_sent(first)
    assert made.transaction_for_step(session, 0, call_of) is first


def test_concurrent_sessions_never_share_a_nonce() -> None:
    first, second = plan = visits(1, 2)
    made = wallets(plan)
    one = made.transaction_for_step(first, 0, call_of)
    with made.reserve_nonce(one):
        # The first session's request is still unanswered.
        other = made.transaction_for_step(second, 0, call_of)
    assert (one.nonce, other.nonce) == (0, 1)


def test_nonce_is_reused_after_its_transaction_was_definitely_rejected() -> None:
    first, second = plan = visits(1, 2)
    made = wallets(plan)
    one = made.transaction_for_step(first, 0, call_of)
    with made.reserve_nonce(one):
        pass  # The transaction was definitely rejected.
    other = made.transaction_for_step(second, 0, call_of)
    assert other.nonce == one.nonce == 0
    assert other.tx_hash != one.tx_hash
    assert made.re_signed_transaction_count == 1
    made.mark_transaction_sent(other)
    again = made.transaction_for_step(first, 0, call_of)
    assert again.nonce == 1, "the first visit tries again, behind the second"


def test_possibly_accepted_transaction_is_resent_before_later_nonces() -> None:
    first, second = plan = visits(1, 2)
    made = wallets(plan)
    one = made.transaction_for_step(first, 0, call_of)
    made.mark_transaction_sent(one)
    other = made.transaction_for_step(second, 0, call_of)
    assert made.transactions_to_resend(0, other.nonce, node=0) == [one]
    made.mark_transaction_sent(one, node=2)
    assert made.transactions_to_resend(0, other.nonce, node=1) == [one]
    assert made.transactions_to_resend(0, other.nonce, node=2) == [], (
        "it has it already"
    )
    made.mark_transaction_resolved(0, one)
    assert made.transactions_to_resend(0, other.nonce, node=0) == []


async def test_unsent_order_outcome_is_unknown_if_another_session_may_resend_it() -> (
    None
):
    first, second = plan = visits(1, 2)
    made = wallets(plan)
    nobody = [f"http://{CLOSED_PORT}"]
    adapter = ChainAdapter(
        nobody, ["node1"], ShopContract("0x" + "11" * 20), [], "aiohttp"
    )
    adapter.client.wallets = made
    await adapter.client._nodes.open()
    try:
        operation = Operation(first, 0, STEP, None, attempt_number=1)
        assert (await adapter.perform(operation)).outcome == RequestOutcome.FAILED
        with made.reserve_nonce(made.transaction_for_step(first, 0, call_of)):
            made.transaction_for_step(second, 0, call_of)
        answer = await adapter.perform(operation)
        assert (answer.outcome, answer.retryable) == (RequestOutcome.UNKNOWN, True)
        last = Operation(second, 0, STEP, None, attempt_number=1)
        assert (await adapter.perform(last)).outcome == RequestOutcome.FAILED
    finally:
        await adapter.client._nodes.close()


class Pools(NodeClient):
    """Fake nodes that produce no blocks. `answers` holds their rejections by nonce."""

    def __init__(self) -> None:
        super().__init__(["http://one", "http://two"])
        self.nonces: list[list[int]] = []
        """The nonces in each request that sent transactions."""
        self.answers: dict[int, str] = {}
        self.broken: BaseException | None = None

    async def _post_rpc_request(self, node: int, body: Any) -> Any:
        calls = body if isinstance(body, list) else [body]
        if calls[0]["method"] != "eth_sendRawTransaction":
            raise RequestFailed(ConnectionRefusedError("gone meanwhile"), sent=False)
        fields = [rlp.decode(bytes.fromhex(call["params"][0][4:])) for call in calls]
        self.nonces.append([int.from_bytes(one[1]) for one in fields])
        if self.broken is not None:
            raise self.broken
        answers = [
            {"id": call["id"], "error": words and {"message": words}}
            for call, nonce in zip(calls, self.nonces[-1], strict=True)
            for words in [self.answers.get(nonce)]
        ]
        return answers if calls is body else answers[0], None


class Impatient:
    """A customer who gives up as soon as a request would have to wait."""

    def __init__(self) -> None:
        self.nodes, self.plan = Pools(), visits(*range(60))
        self.adapter = ChainAdapter(self.nodes.urls, ["1", "2"], SHOP, [], "aiohttp")
        self.adapter.client._nodes = self.adapter.client.watcher._nodes = self.nodes
        self.adapter.client.wallets = self.wallets = wallets(self.plan)

    async def orders(self, visit: int, node: int = 0) -> AttemptResult | None:
        """Place an order. Return None if it was accepted, or else the result."""
        operation = Operation(self.plan[visit], 0, STEP, None, attempt_number=1 + node)
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                return await self.adapter.perform(operation)
        assert operation.accepted_at_ns is not None
        return None


async def test_transactions_missing_at_a_node_are_resent_once_in_one_batch() -> None:
    customer = Impatient()
    customer.nodes.answers = {1: "Already known"}
    for visit, node in enumerate((0, 0, 0, 1, 1)):
        assert await customer.orders(visit, node) is None
    assert customer.nodes.nonces == [[0], [1], [2], [0, 1, 2, 3], [4]]


async def test_transaction_that_stays_pending_is_resent_to_the_node_that_took_it(
    monkeypatch,
) -> None:
    """The node may have lost it in a restart, which would block the account forever."""
    clock = SimpleNamespace(**vars(time))
    monkeypatch.setattr("chandlery.bench.clients.wallets.time", clock)
    customer = Impatient()
    for visit, now_s in enumerate((0, 5, 12, 13)):
        clock.monotonic = lambda now_s=now_s: now_s
        assert await customer.orders(visit) is None
    assert customer.nodes.nonces == [[0], [1], [0, 2], [3]]


async def test_oldest_transactions_are_resent_first_when_batch_is_full() -> None:
    customer = Impatient()
    for visit in range(52):
        await customer.orders(visit, node=visit // 50)
    assert customer.nodes.nonces[50:] == [[*range(39), 50], [*range(39, 50), 51]]


async def test_transaction_finalized_after_its_session_ended_is_not_resent() -> None:
    customer = Impatient()
    await customer.orders(0)
    signed = customer.wallets.transaction_for_step(customer.plan[0], 0, call_of)
    receipt = {"blockNumber": "0x1", "status": "0x1", "logs": []}
    customer.adapter.client.watcher._resolve_receipt(
        {**receipt, "transactionHash": signed.tx_hash}, 0
    )
    await customer.orders(1, node=1)
    assert customer.nodes.nonces == [[0], [1]]
    assert customer.wallets.transactions_to_resend(0, 1, node=1) == []


@pytest.mark.parametrize(
    ("refusal", "then"), [("nonce too low", [2]), ("txpool is full", [0, 2])]
)
async def test_lower_nonce_transaction_is_resent_only_while_the_node_lacks_it(
    refusal: str, then: list[int]
) -> None:
    customer = Impatient()
    await customer.orders(0)
    customer.nodes.answers = {0: refusal}
    for visit in (1, 2):
        assert await customer.orders(visit, node=1) is None
    assert customer.nodes.nonces == [[0], [0, 1], then]


@pytest.mark.parametrize(
    ("refusal", "outcome", "again"),
    [
        ("txpool is full", RequestOutcome.FAILED, True),
        ("insufficient funds", RequestOutcome.FAILED, False),
        ("nonce too low", RequestOutcome.UNKNOWN, True),  # no receipt is available
    ],
)
@pytest.mark.parametrize("node", [0, 1])
async def test_earlier_pending_order_does_not_change_the_outcome_of_a_refused_order(
    refusal: str, outcome: RequestOutcome, again: bool, node: int
) -> None:
    customer = Impatient()
    await customer.orders(0)
    customer.nodes.answers = {1: refusal}
    assert await customer.orders(1, node) == AttemptResult(
        outcome, again, error=refusal
    )


@pytest.mark.parametrize("is_sent", [True, False])
async def test_nonce_is_not_reused_if_a_failed_request_may_have_reached_the_node(
    is_sent: bool,
) -> None:
    customer = Impatient()
    customer.nodes.broken = RequestFailed(ConnectionError("broken"), sent=is_sent)
    await customer.orders(0)
    later = customer.wallets.transaction_for_step(customer.plan[1], 0, call_of)
    assert later.nonce == (1 if is_sent else 0)


async def test_nonce_is_not_reused_if_the_request_was_cancelled_in_flight() -> None:
    customer = Impatient()
    customer.nodes.broken = asyncio.CancelledError()
    with pytest.raises(asyncio.CancelledError):
        await customer.orders(0)
    assert (
        customer.wallets.transaction_for_step(customer.plan[1], 0, call_of).nonce == 1
    )


def test_order_call_data_matches_the_abi_encoding() -> None:
    shop, reference = ShopContract(SHOP.address), bytes(range(32))
    shop.candle_designs = [CandleDesign(1, 2, 3, 2**70)]
    step = SessionStep("place_order", 0.0, 0, 4, reference.hex())
    call = shop.build_call_for_step(Session(0, 0.0, 0, "buyer", (step,)), 0)
    assert call.data == encode_call("place", 1, 2, 3, 4, 2**70, reference, b"")


def test_specialized_call_encoder_and_log_decoder_match_the_generic_abi_ones() -> None:
    buyer = "0x00" + "ab" * 19
    assert SHOP.build_one_argument_view_call("order", 2**70) == SHOP.build_view_call(
        "order", 2**70
    )
    assert SHOP.build_one_argument_view_call(
        "profile", int(buyer, 16)
    ) == SHOP.build_view_call("profile", buyer)
    topics = [ORDER_PLACED_TOPIC, *(f"0x{word:064x}" for word in (77, 78, 79))]
    data = "".join(f"{2**255 + word:064x}" for word in range(7))
    log = {"topics": topics, "data": f"0x{data}"}
    others = [{**log, "topics": []}, {**log, "topics": topics[1:]}]
    fields = decode_order_placed(log)
    assert fields is not None
    assert order_from_logs([*others, log]) == (fields["order_id"], fields["total"])
    assert order_from_logs(others) is None


# The benchmark's transactions match those of the standard signing library.

FEES = Fees(chain_id=7101, max_fee=50 * 10**9, priority_fee=10**9)


@pytest.mark.parametrize("nonce", [0, 1, 127, 128, 70_000])
def test_signed_transaction_matches_the_reference_library(nonce: int) -> None:
    secret = bytes(range(1, 33))
    call = UnsignedTransaction(b"\x11" * 20, 10**15 + nonce, b"\x00\x01data", 210_000)
    mine = Account(secret).sign(FEES, nonce, call)
    theirs = Reference.from_key(secret).sign_transaction(
        {
            "chainId": FEES.chain_id,
            "nonce": nonce,
            "gas": call.gas,
            "maxFeePerGas": FEES.max_fee,
            "maxPriorityFeePerGas": FEES.priority_fee,
            "to": "0x" + call.to.hex(),
            "value": call.value,
            "data": call.data,
            "type": 2,
        }
    )
    assert mine.raw_hex == "0x" + theirs.raw_transaction.hex()
    assert mine.tx_hash == "0x" + theirs.hash.hex()


def test_pre_london_chain_gets_a_legacy_transaction() -> None:
    secret = bytes(range(1, 33))
    call = UnsignedTransaction(b"\x11" * 20, 10**15, b"\x00\x01data", 210_000)
    mine = Account(secret).sign(Fees(7101, 10**9, None), 3, call)
    theirs = Reference.from_key(secret).sign_transaction(
        {
            "chainId": 7101,
            "nonce": 3,
            "gas": call.gas,
            "gasPrice": 10**9,
            "to": "0x" + call.to.hex(),
            "value": call.value,
            "data": call.data,
        }
    )
    assert mine.raw_hex == "0x" + theirs.raw_transaction.hex()
    assert mine.tx_hash == "0x" + theirs.hash.hex()


def test_accounts_are_derived_deterministically_from_the_seed() -> None:
    one, same, other = (Account.from_seed(s, 3) for s in ("a", "a", "b"))
    assert one.address == same.address != other.address
    assert (
        Account(b"\x01" * 32).address
        == Reference.from_key(b"\x01" * 32).address.lower()
    )
