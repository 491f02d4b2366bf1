"""Preloads a target with earlier orders before its trial."""

import asyncio
import hashlib
import secrets
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit

from chandlery.bench.clients.interface import Adapter, Operation, ProgressCallback
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import Outcome
from chandlery.bench.running.session import LoadSession
from chandlery.bench.targets.launch import RunningTarget
from chandlery.bench.workload.scenario import Scenario
from chandlery.bench.workload.schedule import Session as Visit
from chandlery.bench.workload.schedule import Step
from chandlery.common.documents import UnreadableInputError, read_json

PRELOAD_BUYER_COUNT = 50
PRELOAD_ATTEMPTS = 5
PRELOAD_ATTEMPT_TIMEOUT_S = 20.0
MAINTENANCE_STATEMENTS = ("VACUUM (ANALYZE)", "CHECKPOINT")
DATABASE, SUPERUSER = "shop", "chandlery"


async def preload_orders(
    running: RunningTarget, scenario: Scenario, progress: ProgressCallback
) -> None:
    """Fill a fresh target with `scenario.past_orders` orders, because real shops are
    not empty. The orders go through the normal API; raises BenchError if they are
    refused.

    A PostgreSQL database is then vacuumed and checkpointed. The measurement therefore
    includes the full-page writes that follow every checkpoint in a long-running shop.
    """
    orders = scenario.past_orders
    progress(f"preloading {orders} orders")
    scenario = replace(scenario, sites=())  # preload without the delays between sites
    session = LoadSession(running, scenario, running.folder, progress)
    async with session.connected():
        adapter = session.adapter
        setup = await adapter.setup(PRELOAD_BUYER_COUNT, progress)
        sessions = _make_preload_sessions(
            scenario.workload.counted[0], orders, setup.item_count
        )
        await adapter.provision(
            sessions, min(PRELOAD_BUYER_COUNT, orders), lambda text: None
        )
        try:
            async with asyncio.TaskGroup() as group:
                for shopper in range(PRELOAD_BUYER_COUNT):
                    group.create_task(
                        _place_orders(adapter, sessions[shopper::PRELOAD_BUYER_COUNT])
                    )
        except BaseExceptionGroup as problems:
            raise problems.exceptions[0] from None
    await _vacuum(running.folder)


def _make_preload_sessions(operation: str, orders: int, designs: int) -> list[Visit]:
    # A random prefix makes the orders' idempotency keys unique.
    name = secrets.token_hex(8)
    return [
        Visit(
            number,
            0.0,
            number % PRELOAD_BUYER_COUNT,
            "past",
            (_make_preload_step(operation, name, number, designs),),
        )
        for number in range(orders)
    ]


def _make_preload_step(operation: str, name: str, number: int, designs: int) -> Step:
    reference = hashlib.sha256(f"{name}/{number}".encode()).hexdigest()
    return Step(operation, 0.0, number % designs, 1, reference)


async def _place_orders(adapter: Adapter, sessions: Sequence[Visit]) -> None:
    """Place one customer's orders in sequence, with retries."""
    for session in sessions:
        operation = Operation(session, 0, session.steps[0], None)
        error: str | None = None
        for attempt in range(1, PRELOAD_ATTEMPTS + 1):
            operation.attempt = attempt
            try:
                async with asyncio.timeout(PRELOAD_ATTEMPT_TIMEOUT_S):
                    answer = await adapter.perform(operation)
            except TimeoutError:
                error = f"no answer within {PRELOAD_ATTEMPT_TIMEOUT_S:g} s"
                continue
            if answer.outcome is Outcome.OK:
                break
            error = answer.error
        else:
            raise BenchError(f"it rejected the preloaded orders: {error}")


async def _vacuum(folder: Path) -> None:
    """Run VACUUM and CHECKPOINT, as PostgreSQL does periodically, if the target has a
    database of its own.
    """
    try:
        admin = read_json(folder / "admin.json")
        password = str(read_json(folder / "secrets.json")["superuser"])
        host_list = urlsplit(str(admin["dsn"])).netloc.rpartition("@")[2]
    except (UnreadableInputError, LookupError, TypeError):
        return  # the target is a chain or uses an external database
    import asyncpg

    url = f"postgresql://{host_list}/{DATABASE}"
    try:
        connection = await asyncpg.connect(
            url, user=SUPERUSER, password=password, target_session_attrs="primary"
        )
        try:
            for statement in MAINTENANCE_STATEMENTS:
                await connection.execute(statement)
        finally:
            await connection.close()
    except (OSError, asyncpg.PostgresError) as error:
        raise BenchError(f"VACUUM or CHECKPOINT failed: {error}") from None
