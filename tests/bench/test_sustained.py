"""Tests of the sustained-load clients, which respect rejections, and of
their results.
"""

import asyncio
import mmap
import os
import sys
import threading
from collections import deque
from pathlib import Path
from typing import Any

import pytest

from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.nodes import RpcRefusal
from chandlery.bench.clients.wallets import Account, Fees
from chandlery.bench.commands.sustained import parse_shop_address, resources, steady
from chandlery.bench.commands.sustained.overload import (
    Customer,
    CustomerOrderSender,
    CustomerPool,
    LoadPhase,
    OrderParameters,
    overload_verdict,
    run_overload_test,
)
from chandlery.bench.commands.sustained.resources import (
    CounterSnapshot,
    ThreadUsage,
    resource_use_per_order,
    thread_usage,
)
from chandlery.bench.commands.sustained.sending import (
    MeasurementPlan,
    OrderProgress,
    build_order_batch,
    send_at_rate,
    sign_order,
)
from chandlery.bench.commands.sustained.steady import ResendQueue, measure_constant_rate
from chandlery.bench.errors import BenchError
from chandlery.bench.results.folder import read_json
from chandlery.bench.targets.remote import make_launcher
from chandlery.bench.targets.spec import parse_target
from chandlery.node.txpool.queues import RefusalReason

SHOP = "0x" + "11" * 20
FULL = RpcRefusal({"message": "txpool is full: 20000 transactions"})
KNOWN = RpcRefusal({"message": "already known"})


class Pool:
    """Fake nodes that answer each attempt from `script`, and then accept everything."""

    def __init__(self, script: list[Any]) -> None:
        self.urls = ["one", "two"]
        self.script = deque(script)
        self.offered: list[str] = []

    async def call_batch(self, node: int, calls: list[Any]) -> list[Any]:
        await asyncio.sleep(0)
        self.offered += [raw for _, (raw,) in calls]
        answers = [self.script.popleft() if self.script else "0x1" for _ in calls]
        for answer in answers:
            if isinstance(answer, RequestFailed):
                raise answer
        return answers


def attempt(
    pool: Pool, orders: int = 40, seconds: float = 0.2
) -> tuple[LoadPhase, CustomerPool]:
    customers = [Customer(Account(bytes([n]) * 32)) for n in range(1, 5)]
    crowd = CustomerPool(customers, 2)
    terms = OrderParameters(Fees(7, 10, 1), SHOP, 5)
    crowd.presign_orders(terms, orders)
    plan = MeasurementPlan(Path("unused"), SHOP, 100.0, seconds, 2)
    load = LoadPhase(plan.orders_per_s, OrderProgress())
    sender = CustomerOrderSender(pool, crowd, terms, load, plan.batch_size)  # type: ignore[arg-type]
    asyncio.run(
        send_at_rate(plan, load.offered_orders_per_s, pool, sender.send_order_batch)  # type: ignore[arg-type]
    )
    return load, crowd


def test_every_order_submission_is_counted_as_accepted_refused_or_unanswered():
    broken = RequestFailed(OSError("gone"), sent=True)
    pool = Pool([FULL, "0x1", broken, "with it", FULL, FULL])
    load, crowd = attempt(pool)
    assert load.refusal_counts_by_reason == {"txpool is full": 3}
    assert sum(load.unanswered_orders_by_error.values()) == 2
    assert load.attempt_count == len(load.due_time_s_by_accepted_order) + 3 + 2
    assert len(pool.offered) == load.attempt_count
    left = sum(len(customer.orders) for customer in crowd.customers)
    assert left == 40 - len(load.due_time_s_by_accepted_order)


def test_order_refused_by_a_full_txpool_is_resent_before_the_next_nonce():
    pool = Pool([FULL] * 4)
    load, crowd = attempt(pool)
    assert pool.offered[4:8] == pool.offered[:4]
    assert len(set(pool.offered)) == len(load.due_time_s_by_accepted_order)
    for customer in crowd.customers:
        nonces = [order.nonce for order in customer.orders]
        assert nonces == list(range(10 - len(nonces), 10))


def test_order_already_known_to_the_node_counts_as_accepted():
    load, _ = attempt(Pool([KNOWN, KNOWN]))
    assert not load.refusal_counts_by_reason
    assert len(load.due_time_s_by_accepted_order) == load.attempt_count


def test_load_generator_signs_more_orders_when_presigned_ones_run_out():
    pool = Pool([])
    load, crowd = attempt(pool, orders=4)
    assert len(load.due_time_s_by_accepted_order) == load.attempt_count > 4
    assert len(set(pool.offered)) == load.attempt_count
    assert sum(customer.nonce for customer in crowd.customers) == load.attempt_count


@pytest.mark.parametrize(("count", "sizes"), [(50, [50]), (1_001, [1_000, 1])])
def test_order_batch_is_split_only_at_the_node_batch_limit(count, sizes):
    order = sign_order(Account(bytes([1]) * 32), Fees(7, 10, 1), 0, SHOP, 5)
    assert [
        len(body) for body in build_order_batch([order] * count).request_bodies
    ] == sizes


def load_of(
    rate: float, finals: int, accepted: int, progress: OrderProgress
) -> LoadPhase:
    """Return a 10 s load whose orders become final evenly over the last 8 s."""
    load = LoadPhase(rate, progress, began_at_s=100.0, ended_at_s=110.0)
    for number in range(accepted):
        digest = f"{rate}/{number}"
        load.due_time_s_by_accepted_order[digest] = 101.0
        if number < finals:
            progress.finality_time_s_by_order[digest] = 102.0 + 8 * number / finals
    return load


def test_overload_check_passes_at_80_percent_of_peak_rate_with_no_lost_orders():
    progress = OrderProgress()
    best = load_of(100, 800, 800, progress)
    over = load_of(300, 640, 640, progress)
    over.refusal_counts_by_reason["txpool is full"] = 2_000
    found = overload_verdict(best, over)
    assert (found["best"]["final_per_s"], found["kept"]) == (100.0, 0.8)
    assert found["overload"]["refused"] == {"txpool is full": 2_000}
    assert found["holds"] is True


@pytest.mark.parametrize(
    ("finals", "accepted", "reason"),
    [(630, 630, "full"), (800, 801, "full"), (800, 800, "")],
    ids=["less than four fifths", "one accepted is lost", "a refusal without a word"],
)
def test_overload_test_fails_on_low_throughput_or_lost_orders(
    finals: int, accepted: int, reason: str
):
    progress = OrderProgress()
    best = load_of(100, 800, 800, progress)
    over = load_of(300, finals, accepted, progress)
    over.refusal_counts_by_reason[reason] = 1
    found = overload_verdict(best, over)
    assert found["holds"] is False
    assert found["accepted_but_not_final"] == accepted - finals


# `chandlery bench sustained` accepts the shop's address in its usual spellings.

DIGITS = "5FbDB2315678afecb367f032d93F642f64180aa3"


@pytest.mark.parametrize("typed", [DIGITS, f"0x{DIGITS}", f" 0x{DIGITS.lower()}\n"])
def test_shop_address_is_parsed_with_or_without_the_0x_prefix(typed: str) -> None:
    assert parse_shop_address(typed).lower() == f"0x{DIGITS.lower()}"


@pytest.mark.parametrize("typed", ["ADDRESS", "0x12", "", "0x" + "11" * 32])
def test_invalid_shop_address_error_names_the_option_and_a_command(typed: str) -> None:
    with pytest.raises(BenchError, match=r"--shop: an address .* `chandlery shop"):
        parse_shop_address(typed)


# These tests cover reading per-thread CPU time from /proc and dividing it by orders.

STAT = "{tid} ({name}) S 1 1 1 0 -1 4194304 {faults} 0 0 0 70 {kernel} 0 0 20 0 5 0 99"


def put_thread(proc: Path, tid: int, name: str, cpu_ns: int, rest: str) -> None:
    folder = proc / "42" / "task" / str(tid)
    folder.mkdir(parents=True)
    (folder / "comm").write_text(f"{name}\n")
    (folder / "schedstat").write_text(f"{cpu_ns} 5 6\n")
    faults, kernel = rest.split()
    text = STAT.format(tid=tid, name=name, faults=faults, kernel=kernel)
    (folder / "stat").write_text(text)


def test_thread_cpu_usage_is_grouped_by_thread_name(tmp_path: Path):
    put_thread(tmp_path, 42, "python) S 9", 3_000_000_000, "11 100")
    put_thread(tmp_path, 43, "reader", 500_000_000, "2 10")
    put_thread(tmp_path, 44, "reader", 250_000_000, "3 5")
    (tmp_path / "42" / "task" / "45").mkdir()  # This thread exited between two reads.
    found = thread_usage(42, tmp_path)
    assert found == {
        "loop": ThreadUsage(3.0, 1.0, 11),
        "reader": ThreadUsage(0.75, pytest.approx(0.15), 5),
    }


@pytest.mark.skipif(sys.platform != "linux", reason="threads are read from /proc")
def test_thread_cpu_time_and_page_faults_increase_after_writing_to_memory():
    before = thread_usage(os.getpid())
    with mmap.mmap(-1, 4 << 20) as fresh:
        for _ in range(20):
            fresh[:] = b"x" * len(fresh)
    after = thread_usage(os.getpid())
    main = threading.current_thread() is threading.main_thread()
    name = "loop" if main else Path(f"/proc/self/task/{_own()}/comm").read_text()
    spent = after[name.strip()] - before[name.strip()]
    assert spent.cpu_s > 0
    assert spent.minor_page_faults > 0


def _own() -> int:
    return threading.get_native_id()


def test_per_order_cpu_profile_omits_restarted_components():
    before = CounterSnapshot(
        {},
        {
            "node1": {"loop": ThreadUsage(1.0, 0.5, 100)},
            "node2": {"loop": ThreadUsage(9.0)},
        },
        {"node1": {"execute": 2.0}, "node2": {"execute": 7.0}},
    )
    after = CounterSnapshot(
        {},
        {
            "node1": {
                "loop": ThreadUsage(1.5, 0.75, 300),
                "disk": ThreadUsage(1.0, 0.0, 0),
            },
            "node2": {"loop": ThreadUsage(0.1)},
        },
        {"node1": {"execute": 2.3, "roots": 0.1}, "node2": {"execute": 0.1}},
    )
    assert resource_use_per_order(before, after, 1_000) == {
        "threads_per_order": {
            "node1": {
                "disk": {"us": 1000.0, "kernel_us": 0.0, "faults": 0.0},
                "loop": {"us": 500.0, "kernel_us": 250.0, "faults": 0.2},
            }
        },
        "phases_us_per_order": {"node1": {"execute": 300.0, "roots": 100.0}},
    }


# The CPU calibration times `ecrecover` and returns a positive number.


def test_ecrecover_benchmark_recovers_the_same_key_each_time(monkeypatch) -> None:
    found = []
    recover = resources.recover_public_key
    monkeypatch.setattr(
        resources, "recover_public_key", lambda *signed: found.append(recover(*signed))
    )
    assert resources.measure_ecrecover_us() > 0
    assert len(found) == resources.ECRECOVER_SAMPLES
    assert len(set(found)) == 1


def test_orders_blocked_by_a_nonce_gap_are_counted_separately() -> None:
    progress = OrderProgress()
    one, other = (Account.from_seed("seed", number) for number in range(2))
    answers = {3: "0x1", 2: FULL, 0: "0x1", 4: FULL, 5: "0x1", 1: "0x1"}
    for account, told in ((one, answers), (other, {7: "0x1"})):
        for nonce, answer in told.items():
            order = sign_order(account, Fees(1, 100, 1), nonce, SHOP, 1)
            progress.due_time_s_by_order[order.tx_hash] = 0.0
            progress.record_response(order, answer)
    assert (progress.pending_order_count, progress.stuck_order_count) == (5, 2)


async def through_a_line(pool: Pool, at_once: int) -> tuple[list[int], OrderProgress]:
    """Send four batches of two orders, `at_once` of them before the first response.
    Return the submitted nonces and the progress.
    """
    account, progress = Account.from_seed("seed", 0), OrderProgress()
    orders = [sign_order(account, Fees(1, 100, 1), n, SHOP, 1) for n in range(8)]
    line = ResendQueue(pool, 0, 2, progress)  # type: ignore[arg-type]
    async with asyncio.TaskGroup() as group:
        for number in range(4):
            if number == at_once:
                await asyncio.sleep(0)
                await asyncio.sleep(0)
            group.create_task(line.submit_orders(orders[2 * number : 2 * number + 2]))
    nonces = {order.raw_hex: order.nonce for order in orders}
    return [nonces[raw] for raw in pool.offered], progress


@pytest.mark.parametrize(
    "reason",
    [
        RefusalReason.POOL_FULL,
        RefusalReason.OVERLOADED,
        RefusalReason.SENDER_LIMIT,
        RefusalReason.TOO_MANY_NONCE_GAPPED,
    ],
)
async def test_orders_refused_by_a_full_pool_are_resent_before_later_ones(
    reason,
) -> None:
    refusal = RpcRefusal({"message": f"{reason}: numbers"})
    pool = Pool(["0x1", refusal, refusal, refusal, refusal, "0x1"])
    offered, progress = await through_a_line(pool, at_once=2)
    assert offered == [0, 1, 2, 3, 1, 2, 1, 3, 4, 5, 6, 7]
    assert sorted(order.nonce for order in progress.accepted_orders) == list(range(8))
    assert (len(progress.deferral_reason_by_hash), progress.refusal_messages) == (3, [])


async def test_permanently_refused_order_is_not_resent() -> None:
    poor = RpcRefusal({"message": str(RefusalReason.INSUFFICIENT_FUNDS)})
    offered, progress = await through_a_line(Pool([poor] * 3), at_once=1)
    assert offered == list(range(8))
    assert (progress.deferral_reason_by_hash, len(progress.refusal_messages)) == ({}, 3)


async def test_resending_orders_times_out_if_the_txpool_stays_full(monkeypatch) -> None:
    monkeypatch.setattr(steady, "FINALITY_TIMEOUT_S", 0)
    offered, progress = await through_a_line(Pool([FULL] * 100), at_once=1)
    assert offered == [0, 1, *range(8)]
    assert (progress.accepted_orders, len(progress.refusal_messages)) == ([], 8)


# On a real single-validator network, the requested load becomes final.

Figures = tuple[dict[str, Any], dict[str, Any]]


async def figures(logs: Path) -> Figures:
    """Measure a short load and a short overload."""
    launcher = make_launcher(parse_target("validators-1"), logs)
    try:
        running = await launcher.start()
        nobody = MeasurementPlan(running.folder, "0x" + "11" * 20, 20.0, 2.0, 5)
        with pytest.raises(BenchError, match="no shop answers"):
            await measure_constant_rate(nobody)
        shop = str(read_json(running.folder / "shop.json")["address"])
        plan = MeasurementPlan(running.folder, shop, 20.0, 2.0, 5, is_profiled=True)
        found = await measure_constant_rate(plan)
        return found, await run_overload_test(
            MeasurementPlan(running.folder, shop, 20.0, 2.0, 5), 2.0
        )
    finally:
        await launcher.stop()


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Figures:
    return asyncio.run(figures(tmp_path_factory.mktemp("logs")))


def test_load_test_finalizes_all_orders_and_reports_cpu_time_per_order(
    network: Figures,
):
    found, _ = network
    assert (found["orders"], found["refused"], found["not_final"]) == (40, 0, 0)
    assert found["sent_again"] == {}
    assert found["cpu_us_per_order_all"] > 0
    before, after = found["base_fee_wei_before_and_after"]
    assert before > after > 0
    threads = found["threads_per_order"]["node1"]
    assert threads["loop"]["us"] > 0
    assert threads["executor"]["us"] > 0
    phases = found["phases_us_per_order"]["node1"]
    assert not phases or phases["execute"] > 0


def test_every_order_accepted_during_an_overload_run_is_finalized(network: Figures):
    _, found = network
    assert found["accepted_but_not_final"] == found["reverted"] == 0
    assert 0 < found["best"]["accepted"] <= 40
    assert found["overload"]["offered_per_s"] == 40.0
    assert found["overload"]["accepted"] > 0


def test_load_test_without_a_chain_network_suggests_starting_one(tmp_path: Path):
    with pytest.raises(BenchError, match="chandlery network up"):
        asyncio.run(
            measure_constant_rate(MeasurementPlan(tmp_path, "0x00", 1.0, 1.0, 1))
        )
