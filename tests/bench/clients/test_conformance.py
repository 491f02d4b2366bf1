"""Tests that every adapter behaves alike against its real target.

One target of each backend is started by its own command. Purchases, idempotent retries
and audits must give the same results on all of them.
"""

import asyncio
import dataclasses
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from chandlery.bench.analysis.audit.orders import run_correctness_checks
from chandlery.bench.clients.interface import Operation, TargetAdapter
from chandlery.bench.errors import BenchError
from chandlery.bench.load.factory import make_adapter
from chandlery.bench.results.samples import (
    OperationRecord,
    RequestAttempt,
    RequestOutcome,
)
from chandlery.bench.targets.launch import Launcher, RunningTarget
from chandlery.bench.targets.processes import (
    ChildProcess,
    TargetError,
    find_chandlery_executable,
)
from chandlery.bench.targets.remote import make_launcher
from chandlery.bench.targets.spec import parse_target
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.scenario import HTTP_CLIENT_LIBRARIES
from chandlery.bench.workload.schedule import Session, generate_session_list
from chandlery.shop_contract.rules import default_catalogue
from tests.bench.clients_here import INSTALLED
from tests.closed_port import CLOSED_PORT

CUSTOMERS = 3
QUICK = dataclasses.replace(load_scenario(find_scenario("quick")), customers=CUSTOMERS)


@asynccontextmanager
async def shopping(
    running: RunningTarget, client: str
) -> AsyncIterator[tuple[TargetAdapter, list[Session]]]:
    """Yield an open adapter for a running target, provisioned for a few sessions."""
    adapter = make_adapter(running.descriptor, running.folder, client)
    await adapter.open()
    try:
        designs = await adapter.catalogue()
        shelf = sorted(default_catalogue().skus.values(), key=lambda s: s.design)
        assert [(d.shape, d.size, d.scent, d.price) for d in designs] == [
            (s.design.shape, s.design.size, s.design.scent, s.price) for s in shelf
        ]
        plan = list(generate_session_list(QUICK, 7, len(designs))[:60])
        await adapter.provision(plan, CUSTOMERS, lambda text: None)
        yield adapter, plan
    finally:
        await adapter.close()


async def act(
    adapter: TargetAdapter,
    session: Session,
    position: int,
    order: str | None,
    attempt: int = 1,
) -> OperationRecord:
    """Perform one attempt and record it as the load generator would."""
    step = session.steps[position]
    operation = Operation(session, position, step, order, attempt_number=attempt)
    answer = await adapter.perform(operation)
    return OperationRecord(
        session.number,
        position,
        session.customer,
        step.operation,
        step.idempotency_key,
        step.quantity,
        0,
        0,
        operation.accepted_at_ns,
        1,
        answer.outcome.value,
        answer.order_id,
        answer.order_amount,
        (RequestAttempt(0, 1, answer.outcome.value, answer.error),),
    )


async def shop(name: str, logs: Path, client: str = HTTP_CLIENT_LIBRARIES[0]) -> None:
    """Start the named target and run the checks against it."""
    launcher = make_launcher(parse_target(name), logs)
    try:
        await shop_at(await launcher.start(), client)
    finally:
        await launcher.stop()


async def shop_at(running: RunningTarget, client: str) -> None:
    """Check purchases, a retry and an audit against the running target."""
    name = running.name
    async with shopping(running, client) as (adapter, plan):
        designs = await adapter.catalogue()
        buyers = [s for s in plan if s.kind == "buyer"][:3]
        others = [s for s in plan if s.kind != "buyer"]
        records = []
        for session in (
            *buyers,
            others[0],
            next(s for s in others if len(s.steps) > 2),
        ):
            order = None
            for position in range(len(session.steps)):
                record = await act(adapter, session, position, order)
                assert record.outcome == RequestOutcome.OK, (name, record)
                order = record.order or order
                records.append(record)
        placed = [r for r in records if r.operation == "place_order"]
        assert len({record.order for record in placed}) == len(placed) == 3
        for session, record in zip(buyers, placed, strict=True):
            step = session.steps[1]
            assert record.amount == designs[step.catalogue_index].price * step.quantity

        # Retrying with the same key, as after a lost response, returns the same order.
        again = await act(adapter, buyers[0], 1, None, attempt=2)
        assert (again.outcome, again.order) == (RequestOutcome.OK, placed[0].order)

        audit = await adapter.audit()
        verdict, checks = run_correctness_checks(records, audit)
        assert verdict.passes, (name, verdict)
        assert (verdict.acknowledged_count, verdict.stored_count) == (3, 3)
        assert [c for c in checks if c.passed is False] == []
        assert {c.name for c in checks if c.passed} >= {
            "no acknowledged address change lost",
            "money conserved",
            "stock matches orders",
        }
        assert {fact.status for fact in audit.orders} == {"paid"}


@asynccontextmanager
async def dev_chain(logs: Path, *words: str) -> AsyncIterator[str]:
    """Run a dev chain in a subprocess, without a launcher, and yield its URL."""
    log = logs / "dev.log"
    child = ChildProcess(
        [*find_chandlery_executable(), "dev", "--port", "0", "--quiet", *words], log
    )
    await child.start()
    try:
        async with asyncio.timeout(30):
            while "Listening on" not in log.read_text():
                assert child.exit_code is None, child.log_tail()
                await asyncio.sleep(0.05)
        yield log.read_text().split("Listening on ")[1].split()[0]
    finally:
        await child.stop()


async def test_any_json_rpc_endpoint_can_be_benchmarked_by_url(tmp_path: Path) -> None:
    async with dev_chain(tmp_path) as url:
        await shop(f"chain={url}", tmp_path)
        # Run again on the same chain, like a second trial, with a new shop and two
        # URLs.
        both = f"chain={url},{url.replace('127.0.0.1', 'localhost')}"
        await shop(both, tmp_path)
        launcher = make_launcher(parse_target(f"chain={url}"), tmp_path)
        running = await launcher.start()
        await launcher.stop()
        assert running.descriptor.software["client"].startswith("chandlery/")
        assert running.descriptor.control is None
        await refuses_what_is_of_no_one_chain(url, both, tmp_path)


async def refuses_what_is_of_no_one_chain(url: str, both: str, logs: Path) -> None:
    (other := logs / "other").mkdir()
    async with dev_chain(other, "--chain-id", "7") as apart:
        with pytest.raises(TargetError, match=f"{apart} .*another chain"):
            await make_launcher(parse_target(f"{both},{apart}"), logs).start()
    nobody = f"chain={url},http://{CLOSED_PORT}"
    with pytest.raises(TargetError, match=f"{CLOSED_PORT} .*Ethereum node"):
        await make_launcher(parse_target(nobody), logs).start()
    with pytest.raises(BenchError, match="use a URL like http"):
        parse_target(f"chain={url},somewhere")


@asynccontextmanager
async def plain_front(url: str) -> AsyncIterator[tuple[str, Counter[str]]]:
    """Run a proxy that, like old nodes, offers only HTTP and no per-block receipts.
    Yield its URL and a count of calls by method.
    """
    asked: Counter[str] = Counter()

    def answer_of(call: dict[str, Any]) -> dict[str, Any] | None:
        asked[call["method"]] += 1
        if call["method"] != "eth_getBlockReceipts":
            return None
        error = {"code": -32601, "message": "the method does not exist"}
        return {"jsonrpc": "2.0", "id": call["id"], "error": error}

    async def forward(request: web.Request) -> web.Response:
        body = await request.json()
        for call in body if isinstance(body, list) else [body]:
            refusal = answer_of(call)
            if refusal is not None:
                return web.json_response(refusal)
        async with session.post(url, json=body) as reply:
            return web.json_response(await reply.json(), status=reply.status)

    async with aiohttp.ClientSession() as session, serving(forward) as front:
        yield front, asked


@asynccontextmanager
async def serving(
    answer: Callable[[web.Request], Awaitable[web.StreamResponse]],
) -> AsyncIterator[str]:
    """Serve POST requests with the handler and yield the URL."""
    app = web.Application()
    app.router.add_post("/", answer)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


async def test_chain_without_websocket_support_is_polled(tmp_path: Path) -> None:
    async with dev_chain(tmp_path) as url, plain_front(url) as (front, asked):
        await shop(f"chain={front}", tmp_path)
    assert asked["eth_subscribe"] == 0
    assert asked["eth_blockNumber"] > 10
    assert asked["eth_getBlockReceipts"] == 1, "asked once, and then no more"
    assert asked["eth_getTransactionReceipt"] > 10


OTHER_MNEMONIC = "legal winner thank year wave sausage worth useful " * 2


@pytest.mark.long
async def test_node_managed_account_funds_the_run_on_a_development_chain(
    tmp_path: Path,
) -> None:
    async with dev_chain(tmp_path, "--mnemonic", OTHER_MNEMONIC) as url:
        await shop(f"chain={url}", tmp_path)


async def test_unfunded_run_on_a_non_development_chain_suggests_the_accounts_option(
    tmp_path: Path,
) -> None:
    words = ("--mnemonic", OTHER_MNEMONIC, "--chain-id", "77")
    async with dev_chain(tmp_path, *words) as url:
        launcher = make_launcher(parse_target(f"chain={url}"), tmp_path)
        try:
            with pytest.raises(TargetError, match=r"have no money there .* --accounts"):
                await launcher.start()
        finally:
            await launcher.stop()


@pytest.mark.parametrize(
    ("name", "world"),
    [
        ("single", "central"),
        pytest.param("validators-1", "chain", marks=pytest.mark.long),
    ],
)
async def test_client_can_shop_on_an_already_running_target_described_in_a_json_file(
    name: str, world: str, tmp_path: Path
) -> None:
    first, second = (INSTALLED * 2)[:2]
    launcher = Launcher(name, tmp_path)
    try:
        running = await launcher.start()
        await shop_at(running, first)
        # The first trial's orders remain, and the second trial must ignore them.
        where = f"{world}={running.folder / 'descriptor.json'}"
        await shop(where, tmp_path, second)
        assert (running.folder / "descriptor.json").is_file(), "it is left running"
    finally:
        await launcher.stop()
