"""Measures order latency on four distant validators, against the network's lower bound.

    python -m tools.distance_figures [--ways 0 5 20 75 150] [--seconds 20]

Each validator runs at its own site, and clients use the validator at their site. The
one-way delay between any two sites is the same. An order needs four such delays: one to
reach the next proposer, and one each for the PROPOSAL, the PREPAREs and the COMMITs.
Any latency beyond that comes from processing, disks and timers. Orders are sent one at
a time, so that none waits for an earlier block.

Two faults are measured next. First, the validator without clients is killed, so it
misses its turns as proposer. The cost of a missed turn is the extra latency of the
orders that needed more than one consensus round, ignoring the first such order. Then
that validator is restarted, and the link between two other validators drops 10 % of its
packets in both directions. All results are medians. Each delay takes about 90 seconds
to measure. A figure is "n/a" if no order of its kind occurred; raise `--seconds` then.
"""

import argparse
import asyncio
import math
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from chandlery.bench.running.session import (
    SteadyLoadPlan,
    SteadyLoadSession,
    open_steady_load_session,
    run_event_loop,
)
from chandlery.common.jsonrpc import call
from chandlery.common.relay import LinkConditions

REGION_NAMES = ("north", "east", "south", "west")
"""The names of the four emulated regions, each with one validator. The last region has
no clients.
"""
NETWORK_HOPS_PER_ORDER = 4
BENCHMARK_TARGET_NAME = "validators-4"
LOSSY_LINK_CONDITIONS = LinkConditions(packet_loss_rate=0.1)
SESSIONS_PER_S = 4.0
WARMUP_DURATION_S = 8.0
POLL_INTERVAL_S = 0.05
SCENARIO_TOML_TEMPLATE = """
name = "distance"
size = "quick"
summary = "Orders alone, on validators that are equally far from each other."
seed = 20268
client = "httptools"
targets = ["{target}"]
time_budget_s = 600
customers = 100
past_orders = 100
patience_ms = 20000
primary = ["place_order_latency_ms"]

[phases]
warmup_s = 0
baseline_s = {seconds}
guard_s = 0
after_fault_s = 0

[arrivals]
sessions_per_s = 1  # `SteadyLoadPlan` has the rate and the time

[designs]
zipf_exponent = 1.1
quantity_max = 3

[think]
mean_ms = 0
max_ms = 0

[retry]
attempts_max = 3
attempt_timeout_ms = 10000
backoff_ms = 250
jitter = 0.5

[[session]]
name = "buyer"
weight = 1
steps = ["place_order"]

[objective]
success_share = 0.999
order_latency_ms = 3000
order_quantile = 0.95

[validity]
lag_p99_ms = 10000
lag_share_of_p99 = 1.0
generator_cpu_share = 1.0
dropped_share = 0.5
reruns_max = 0
"""


def scenario_toml_for_link_delay(delay_ms: float, seconds: int) -> str:
    """Return a benchmark scenario, as TOML, with a one-way network delay of `delay_ms`
    between any two regions.
    """
    return SCENARIO_TOML_TEMPLATE.format(
        target=BENCHMARK_TARGET_NAME, seconds=seconds
    ) + "".join(_site_toml_lines(delay_ms))


def _site_toml_lines(delay_ms: float) -> Iterator[str]:
    if not delay_ms:
        return
    for index, name in enumerate(REGION_NAMES):
        rtts = ", ".join(f"{other} = {2 * delay_ms}" for other in REGION_NAMES[:index])
        yield f'\n[[site]]\nname = "{name}"\nround_trips_ms = {{ {rtts} }}\n'
    yield "share = 0\n"


@dataclass(frozen=True)
class OrderMeasurement:
    """An order's latency, and the consensus round in which its block was committed."""

    latency_ms: float
    consensus_round: int


class OrderConcurrencyLimiter:
    """Limits the load to one order at a time, and blocks all orders while
    `is_accepting_orders` is false.
    """

    load_session: SteadyLoadSession
    is_accepting_orders = False

    def may_order(self) -> bool:
        """Return True if a client that arrives now may place an order."""
        return self.is_accepting_orders and not self.load_session.pending_operations

    async def orders(self, seconds: float) -> list[OrderMeasurement]:
        """Let clients place orders for `seconds`, and return those orders."""
        session = self.load_session
        url = session.descriptor.endpoints[0].url
        first_index = len(session.records)
        height = await _fetch_block_height(url)
        self.is_accepting_orders = True
        await session.wait(seconds)
        self.is_accepting_orders = False
        while session.pending_operations:  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)
        await session.wait(1.0)  # Give the queried node time to import the last block.
        heights = range(height + 1, await _fetch_block_height(url) + 1)
        rounds = await asyncio.to_thread(
            lambda: [*_fetch_consensus_round_per_tx(url, heights)]
        )
        return [
            OrderMeasurement(record.latency_ns / 1e6, round_)
            for record, round_ in zip(
                session.records[first_index:], rounds, strict=True
            )
        ]


async def _fetch_block_height(url: str) -> int:
    return int(await asyncio.to_thread(call, url, "eth_blockNumber"), 16)


def _fetch_consensus_round_per_tx(url: str, heights: range) -> Iterator[int]:
    """For each transaction in these blocks, yield the consensus round in which its
    block was committed.
    """
    for block in map(hex, heights):
        count = int(call(url, "eth_getBlockTransactionCountByNumber", block), 16)
        yield from [
            int(call(url, "qbft_getCommitCertificate", block)["round"], 16)
        ] * count


async def measure_latency_at_link_delay(
    delay_ms: float, seconds: int, folder: Path
) -> str:
    """Run all measurements for one delay, and return them as a table row."""
    limiter = OrderConcurrencyLimiter()
    plan = SteadyLoadPlan(
        BENCHMARK_TARGET_NAME,
        folder,
        10 * (WARMUP_DURATION_S + seconds),
        SESSIONS_PER_S,
        should_start_session=limiter.may_order,
        scenario_text=scenario_toml_for_link_delay(delay_ms, seconds),
    )
    async with open_steady_load_session(plan, lambda _: None) as session:
        limiter.load_session = session
        await limiter.orders(WARMUP_DURATION_S)
        baseline = await limiter.orders(seconds)
        row = baseline_cells(delay_ms, baseline)
        if (network := session.running_target.site_network) is None:
            return row
        await session.begin_fault("kill", REGION_NAMES[-1])
        after_kill = await limiter.orders(seconds)
        await session.end_fault()
        await limiter.orders(WARMUP_DURATION_S)
        for relay in network.relays.relays_between(*REGION_NAMES[:2]):
            relay.link_to_server.conditions = relay.link_to_client.conditions = (
                LOSSY_LINK_CONDITIONS
            )
        lossy = await limiter.orders(seconds)
        row += fault_cells(delay_ms, baseline, after_kill, lossy)
        return f"{row}  {network.delay_method}"


def baseline_cells(delay_ms: float, orders: Sequence[OrderMeasurement]) -> str:
    """Return the table cells for the orders that were placed without a fault."""
    latency_ms = _median_latency_ms(orders)
    overhead_ms = latency_ms - NETWORK_HOPS_PER_ORDER * delay_ms
    round_changes = sum(order.consensus_round > 0 for order in orders)
    return (
        _cell(delay_ms, 7)
        + _cell(latency_ms, 12)
        + _cell(overhead_ms, 14)
        + f"{round_changes} of {len(orders)}".rjust(16)
    )


def fault_cells(
    delay_ms: float,
    baseline: Sequence[OrderMeasurement],
    after_kill: Sequence[OrderMeasurement],
    lossy: Sequence[OrderMeasurement],
) -> str:
    """Return the table cells for the lossy link and for the killed validator."""
    late_orders = [order for order in after_kill if order.consensus_round]
    missed_turn_ms = _median_latency_ms(late_orders[1:]) - _median_latency_ms(baseline)
    return (
        _cell(_median_latency_ms(lossy), 14)
        + _cell(missed_turn_ms, 14)
        + _cell(missed_turn_ms / (2 * delay_ms), 13, "{:.1f}")
    )


def _median_latency_ms(orders: Sequence[OrderMeasurement]) -> float:
    """Return the median latency, or NaN if there are no orders."""
    return median(order.latency_ms for order in orders) if orders else math.nan


def _cell(value: float, width: int, template: str = "{:.0f} ms") -> str:
    return ("n/a" if math.isnan(value) else template.format(value)).rjust(width)


def main() -> None:
    """Print a table row for each one-way delay."""
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument(
        "--ways",
        nargs="+",
        type=float,
        default=[0, 5, 20, 75, 150],
        metavar="MS",
        help="one-way delays to measure (default: 0 5 20 75 150)",
    )
    parser.add_argument(
        "--seconds",
        type=int,
        default=20,
        help="duration of each measurement (default: 20)",
    )
    options = parser.parse_args()
    if options.seconds < 1 or min(options.ways) < 0:
        parser.error("--seconds must be at least 1, and --ways at least 0")
    print(
        "one way    an order    beyond four    round changed   with losses"
        "   a dead turn  round trips  links",
        flush=True,
    )
    for delay_ms in options.ways:
        with tempfile.TemporaryDirectory(prefix="distance-") as folder:
            print(
                run_event_loop(
                    measure_latency_at_link_delay(
                        delay_ms, options.seconds, Path(folder)
                    )
                ),
                flush=True,
            )


if __name__ == "__main__":
    main()
