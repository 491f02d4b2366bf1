"""Tests that kill, pause or partition a random node during a browser purchase.

    pytest -m long tests/bench/test_random_node_failure.py

`DRILL_FAULTS` sets the number of faults (default 50), and `DRILL_SEED` repeats a run.
"""

import asyncio
import os
import random
import secrets
from collections.abc import Callable
from pathlib import Path
from statistics import median

import pytest

from chandlery.bench.analysis.failures.spof import count_duplicated_and_lost_orders
from chandlery.bench.commands.spof import DEFAULT_FAULTS
from chandlery.bench.running.browser import (
    BrowserUser,
    prepare_storefront_sign_in,
)
from chandlery.bench.running.session import (
    SteadyLoadPlan,
    SteadyLoadSession,
    open_steady_load_session,
    run_event_loop,
)

COUNT = int(os.environ.get("DRILL_FAULTS", "50"))
SEED = int(os.environ.get("DRILL_SEED", "0")) or secrets.randbelow(10**6)
LOAD_S = 3_000.0
Say = Callable[[str], None]

pytestmark = [pytest.mark.long, pytest.mark.timeout(3_600)]


@pytest.fixture
def say(capsys: pytest.CaptureFixture[str]) -> Say:
    """Return a function that prints progress, bypassing pytest's capture."""

    def shown(line: str) -> None:
        with capsys.disabled():
            print(line, flush=True)

    return shown


class Drill:
    """One customer who keeps buying while faults are injected."""

    def __init__(
        self, session: SteadyLoadSession, shopper: BrowserUser, say: Say
    ) -> None:
        self._session = session
        self._shopper = shopper
        self._say = say
        self._dice = random.Random(SEED)
        self.again_s: list[float] = []

    async def want(self, kind: str) -> float:
        """Browse or buy, and return the duration in seconds."""
        act = await asyncio.to_thread(self._shopper.perform_action, kind)
        assert act.ended_at_s is not None
        return act.ended_at_s - act.began_at_s

    async def suffer(self, number: int) -> None:
        """Inject one fault during an order, then order again and reload."""
        nodes = [part.name for part in self._session.descriptor.components]
        node, fault = self._dice.choice(nodes), self._dice.choice(DEFAULT_FAULTS)
        buying = asyncio.create_task(self.want("buy"))
        await self._session.wait(self._dice.uniform(0, 1))
        await self._session.begin_fault(fault, node)
        took = [await buying, await self.want("buy"), await self.want("look")]
        self.again_s.append(took[1])
        await self._session.end_fault()
        shown = ", ".join(f"{seconds:.1f} s" for seconds in took)
        self._say(f"{number} {fault} {node}: in flight, again, reload: {shown}")
        await self.check_orders()

    async def check_orders(self) -> None:
        """Check the orders. This waits for all nodes to catch up, so faults never
        overlap.
        """
        there = {o.order_id for o in (await self._session.audit()).orders}
        named = {str(number) for number in self._shopper.order_numbers}
        assert count_duplicated_and_lost_orders(named, there, is_open=False) == (
            0,
            0,
        ), (
            named,
            there,
        )


def test_every_order_is_stored_once_whichever_node_fails(
    tmp_path: Path, say: Say
) -> None:
    async def drill() -> None:
        # No simulated clients are admitted, so every order comes from the browser.
        plan = SteadyLoadPlan(
            "validators-4",
            tmp_path,
            LOAD_S,
            0.02,
            DEFAULT_FAULTS,
            filter_planned_sessions=lambda _: [],
        )
        async with open_steady_load_session(plan, lambda _: None) as session:
            shopper = await asyncio.to_thread(
                lambda: BrowserUser(*prepare_storefront_sign_in(session))
            )
            try:
                drill = Drill(session, shopper, say)
                await drill.want("buy")
                for number in range(1, COUNT + 1):
                    await drill.suffer(number)
                again = sorted(drill.again_s)
                say(
                    f"seed {SEED}: {len(again)} faults, {len(shopper.order_numbers)} "
                    "orders"
                )
                say(f"bought again in {median(again):.1f} s, at most {again[-1]:.1f} s")
            finally:
                shopper.stop_requested.set()
                await asyncio.to_thread(shopper.close)

    run_event_loop(drill())
