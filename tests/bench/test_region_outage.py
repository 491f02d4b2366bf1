"""Tests that a two-region shop resumes selling and loses no order when either region is
partitioned.
"""

from pathlib import Path

import pytest

from chandlery.bench.faults.devices import why_no_preload_library
from chandlery.bench.results.samples import RequestOutcome
from chandlery.bench.running.session import (
    SteadyLoadPlan,
    open_steady_load_session,
    run_event_loop,
)

SITES = "frankfurt,london,madrid"
DEADLINE_S = 150.0

pytestmark = [pytest.mark.long, pytest.mark.system, pytest.mark.timeout(600)]


@pytest.mark.parametrize("balancer", ["balancer", "balancer2"])
def test_shop_recovers_from_a_region_outage_without_manual_action(
    balancer: str, tmp_path: Path
) -> None:
    if reason := why_no_preload_library():
        pytest.skip(reason)

    async def drill() -> None:
        plan = SteadyLoadPlan("multi-region", tmp_path, 500.0, sites=SITES)
        async with open_steady_load_session(plan, lambda _: None) as session:
            distances = session.running_target.site_network
            region = distances.sites[distances.site_by_component[balancer]].name
            assert await session.wait_until_healthy(DEADLINE_S) is not None
            cut_s, _ = await session.begin_fault("partition", region)

            def buyers_since(moment_s: float) -> set[int]:
                """Return the sites whose customers have bought since this moment."""
                return {
                    record.customer % len(distances.sites)
                    for record in session.records
                    if record.operation == "place_order"
                    if record.outcome == RequestOutcome.OK
                    and record.sent_ns > moment_s * 1e9
                }

            while len(buyers_since(cut_s + 1)) < len(distances.sites):
                assert session.now_s < cut_s + DEADLINE_S
                await session.wait(0.5)
            print(f"all sites buy {session.now_s - cut_s:.1f} s after cutting {region}")
            await session.end_fault()
            assert await session.wait_until_healthy(DEADLINE_S) is not None
            await session.stop_arrivals()
            stored = [order.reference for order in (await session.audit()).orders]
            acknowledged = {
                record.reference
                for record in session.records
                if record.operation == "place_order"
                and record.outcome == RequestOutcome.OK
            }
            assert acknowledged <= set(stored)
            assert len(set(stored)) == len(stored)

    run_event_loop(drill())
