"""The tour's chapter about a liar, which measures a `compromise` on a real shop.

await begin_lie(session, injector, "node1")
lie = await finish_lie(session, injector, "node1")
outcome, headline, counts = judge_lie(lie, records, verdict)
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.audit.answers import false_answers
from chandlery.bench.analysis.audit.orders import OrderVerdict
from chandlery.bench.faults.injector import FaultInjector
from chandlery.bench.results.descriptor import TargetDescriptor
from chandlery.bench.results.document import format_count
from chandlery.bench.results.samples import OperationRecord
from chandlery.bench.running.session import SteadyLoadSession
from chandlery.bench.workload.fault_kinds import COMPROMISE_FAULT
from chandlery.shop_contract.jsonrpc import JsonRpcClient

LIE_ACTION = "lie"
LIE_DURATION_S = 12.0


@dataclass(frozen=True, slots=True)
class Lie:
    """What a dishonest operator did, and whether another server has proof of it."""

    counts: Mapping[str, int]
    """The fields of `faults.compromise.Deeds`."""
    is_proven: bool


async def begin_lie(
    session: SteadyLoadSession, injector: FaultInjector, component: str
) -> None:
    """Compromise a component. Raises BenchError if that cannot be tried."""
    seed = session.scenario.seed
    _, account = session.prepare_compromise([component], LIE_DURATION_S, seed)
    await injector.begin(COMPROMISE_FAULT, component, censored_account=account)


async def finish_lie(
    session: SteadyLoadSession, injector: FaultInjector, component: str
) -> Lie:
    """End a compromise after LIE_DURATION_S. Raises BenchError or ShopError."""
    try:
        await session.wait(LIE_DURATION_S)
    finally:
        await injector.undo()
    is_proven = await asyncio.to_thread(_has_proof, session.descriptor, component)
    return Lie({k: int(n) for k, n in injector.report.counts.items()}, is_proven)


def _has_proof(descriptor: TargetDescriptor, liar: str) -> bool:
    """Return whether another node of a chain has stored conflicting signatures."""
    return descriptor.world == "chain" and any(
        JsonRpcClient(endpoint.url).call("qbft_status")["evidence"]
        for endpoint in descriptor.endpoints
        if endpoint.component != liar
    )


def judge_lie(
    lie: Lie, records: Sequence[OperationRecord], verdict: OrderVerdict
) -> tuple[str, str, str]:
    """Return the outcome (see `event`), the headline and a sentence with the counts."""
    believed = len(false_answers(records))
    sent = lie.counts["false_answers_sent"]
    orders = f"Orders changed: {len(verdict.altered)}, missing: {len(verdict.lost)}."
    if believed or verdict.altered or verdict.lost:
        answers = f"Shoppers believed {format_count(believed, 'false answer')}."
        return "fooled", "The shop was fooled.", f"{orders} {answers}"
    answers = (
        f"It gave {format_count(sent, 'false answer')}, and nobody believed one."
        if sent
        else "It had no chance to give a false answer."
    )
    if lie.is_proven:
        return "caught", "The others have proof.", f"{orders} {answers}"
    return "other", "Nothing came of it.", f"{orders} {answers}"
