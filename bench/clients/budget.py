"""Estimates the money that a trial needs on a chain, before anything is deployed."""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from chandlery.bench.clients.funds import non_urgent_fees
from chandlery.bench.clients.transactions import GAS_LIMIT_MARGIN_FACTOR
from chandlery.bench.clients.wallets import TRANSFER_GAS, Fees
from chandlery.bench.workload.scenario import Scenario
from chandlery.bench.workload.schedule import expected_session_count

ARRIVAL_COUNT_MARGIN_SIGMAS = 4
"""Arrivals are random, so their number is taken this many standard deviations above its
mean.
"""
ASSUMED_DEPLOY_GAS = 5_000_000
ASSUMED_WRITE_GAS = 200_000


@dataclass(frozen=True, slots=True)
class WriteCost:
    """What one write needs: its gas limit, the wei that it sends, and the gas limit for
    taking that money back.
    """

    gas: int
    value_wei: int = 0
    escrow_release_gas: int = 0

    def max_cost_wei(self, fees: Fees) -> int:
        """Return the most that the write and the release can cost."""
        release_wei = self.escrow_release_gas * non_urgent_fees(fees).max_fee
        return self.value_wei + self.gas * fees.max_fee + release_wei


@dataclass(frozen=True, slots=True)
class OnChainWorkloadCosts:
    """What a workload needs for its deployment, per user, and per write by name."""

    deploy_gas: int
    cost_per_user: WriteCost
    cost_by_write: Mapping[str, WriteCost]
    includes_payments: bool = False
    """Whether the costs cover the ether that the writes send, as well as their gas."""


def assumed_workload_costs(scenario: Scenario | None) -> OnChainWorkloadCosts:
    """Return typical costs for a user's workload, whose gas is only known once its
    contract is deployed. The real amounts are checked again before users are funded.
    """
    writes = scenario.workload.write_operation_names if scenario else ()
    if not writes:
        return OnChainWorkloadCosts(0, WriteCost(0), {})
    cost = WriteCost(ASSUMED_WRITE_GAS)
    return OnChainWorkloadCosts(ASSUMED_DEPLOY_GAS, cost, dict.fromkeys(writes, cost))


def required_user_funds_wei(
    scenario: Scenario, costs: OnChainWorkloadCosts, fees: Fees
) -> int:
    """Return the wei that a trial's users need at most, including their funding."""
    if not costs.cost_by_write:
        return 0
    funding_wei = int(GAS_LIMIT_MARGIN_FACTOR * TRANSFER_GAS) * fees.max_fee
    wei = scenario.customers * (funding_wei + costs.cost_per_user.max_cost_wei(fees))
    total_weight = sum(kind.weight for kind in scenario.sessions)
    for kind in scenario.sessions:
        mean = expected_session_count(scenario) * kind.weight / total_weight
        sessions = math.ceil(mean + ARRIVAL_COUNT_MARGIN_SIGMAS * math.sqrt(mean))
        writes = (
            costs.cost_by_write[step]
            for step in kind.steps
            if step in costs.cost_by_write
        )
        wei += sessions * sum(cost.max_cost_wei(fees) for cost in writes)
    return wei
