"""Preloads a target with earlier orders before its trial."""

import asyncio
import hashlib
import secrets
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from chandlery.bench.clients.interface import Operation, ProgressCallback, TargetAdapter
from chandlery.bench.clients.retries import jittered_retry_after_s
from chandlery.bench.clients.superuser import (
    DatabaseFailed,
    database_addresses,
    superuser_session,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import RequestOutcome
from chandlery.bench.running.session import LoadSession
from chandlery.bench.targets.launch import RunningTarget
from chandlery.bench.workload.scenario import Scenario
from chandlery.bench.workload.schedule import Session as Visit
from chandlery.bench.workload.schedule import SessionStep
from chandlery.common.documents import UnreadableInputError, read_json

PRELOAD_BUYER_COUNT = 50
PRELOAD_ATTEMPTS = 5
PRELOAD_ATTEMPT_TIMEOUT_S = 20.0
VACUUM_AND_CHECKPOINT_STATEMENTS = ("VACUUM (ANALYZE)", "CHECKPOINT")


async def preload_orders(
    running: RunningTarget, scenario: Scenario, progress: ProgressCallback
) -> None:
    """Fill a fresh target with `scenario.past_orders` orders, because real shops are
    not empty. The orders go through the normal API; raises BenchError if they are
    refused or lost.

    A PostgreSQL database is then vacuumed and checkpointed. The measurement therefore
    includes the full-page writes that follow every checkpoint in a long-running shop.
    """
    order_count = scenario.past_orders
    progress(f"preloading {order_count} orders")
    scenario = replace(scenario, sites=())  # preload without the delays between sites
    session = LoadSession(running, scenario, running.folder, progress)
    async with session.connect_to_target():
        adapter = session.adapter
        setup = await adapter.setup(PRELOAD_BUYER_COUNT, progress)
        sessions = _make_preload_sessions(
            scenario.workload.counted[0], order_count, setup.catalogue_size
        )
        await adapter.provision(
            sessions, min(PRELOAD_BUYER_COUNT, order_count), lambda text: None
        )
        try:
            async with asyncio.TaskGroup() as group:
                for buyer in range(PRELOAD_BUYER_COUNT):
                    group.create_task(
                        _place_orders(adapter, sessions[buyer::PRELOAD_BUYER_COUNT])
                    )
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None
        stored = {order.reference for order in (await session.audit()).orders}
    if lost := sum(s.steps[0].idempotency_key not in stored for s in sessions):
        raise BenchError(f"it lost {lost} of the {order_count} preloaded orders")
    await _vacuum(running.folder)


def _make_preload_sessions(
    operation: str, order_count: int, design_count: int
) -> list[Visit]:
    # A random prefix makes the orders' idempotency keys unique.
    key_prefix = secrets.token_hex(8)
    return [
        Visit(
            number,
            0.0,
            number % PRELOAD_BUYER_COUNT,
            "past",
            (_make_preload_step(operation, key_prefix, number, design_count),),
        )
        for number in range(order_count)
    ]


def _make_preload_step(
    operation: str, key_prefix: str, number: int, design_count: int
) -> SessionStep:
    reference = hashlib.sha256(f"{key_prefix}/{number}".encode()).hexdigest()
    return SessionStep(operation, 0.0, number % design_count, 1, reference)


async def _place_orders(adapter: TargetAdapter, sessions: Sequence[Visit]) -> None:
    """Place one customer's orders in sequence, with retries."""
    for session in sessions:
        operation = Operation(session, 0, session.steps[0], None)
        error: str | None = None
        for attempt in range(1, PRELOAD_ATTEMPTS + 1):
            operation.attempt_number = attempt
            try:
                async with asyncio.timeout(PRELOAD_ATTEMPT_TIMEOUT_S):
                    result = await adapter.perform(operation)
            except TimeoutError:
                error = f"no answer within {PRELOAD_ATTEMPT_TIMEOUT_S:g} s"
                continue
            if result.outcome is RequestOutcome.OK:
                break
            error = result.error
            if result.retry_after_s:
                await asyncio.sleep(jittered_retry_after_s(result.retry_after_s))
        else:
            raise BenchError(f"it rejected the preloaded orders: {error}")


async def _vacuum(folder: Path) -> None:
    """Run VACUUM and CHECKPOINT, as PostgreSQL does periodically, if the target has a
    database of its own.
    """
    try:
        addresses = database_addresses(folder)
        if "superuser" not in read_json(folder / "secrets.json"):
            return
    except UnreadableInputError, LookupError, TypeError:
        return  # the target is a chain or uses an external database
    try:
        async with superuser_session(folder, addresses, to_primary=True) as primary:
            for statement in VACUUM_AND_CHECKPOINT_STATEMENTS:
                await primary.execute(statement)
    except DatabaseFailed as error:
        raise BenchError(f"VACUUM or CHECKPOINT failed: {error}") from None
