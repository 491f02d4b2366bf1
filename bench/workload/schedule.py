"""Generates the schedule of client sessions from a scenario and a seed.

The workload is partly open, as in real shops. Sessions arrive as a Poisson process
whatever the target does, and each step starts a think time after the last response. The
same scenario, seed and catalogue size give the same schedule for every target.

Source: Schroeder, Wierman, Harchol-Balter, "Open Versus Closed: A Cautionary Tale",
NSDI 2006 (partly open systems); thinning after Lewis and Shedler, 1979.
"""

import hashlib
import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, islice, pairwise
from random import Random
from typing import overload

from chandlery.bench.workload.profile import users_by_role
from chandlery.bench.workload.scenario import (
    ArrivalRatePoint,
    Fault,
    Scenario,
    SessionKind,
)

# Maximum number of sessions to keep in memory, at 800 bytes each. Longer schedules are
# generated on demand.
IN_MEMORY_SESSIONS_MAX = 100_000
GOLDEN_RATIO = (1 + math.sqrt(5)) / 2


@dataclass(frozen=True, slots=True)
class SessionStep:
    """One operation of a session.

    `catalogue_index` is an index into the catalogue, most popular first.
    `idempotency_key` is the buyer's 32-byte idempotency key in hex, which is the same
    for both backends.
    """

    operation: str
    think_ms: float
    catalogue_index: int
    quantity: int
    idempotency_key: str


@dataclass(frozen=True, slots=True)
class Session:
    """One session, in which `customer` arrives at `start_s` and takes the steps."""

    number: int
    start_s: float
    customer: int
    kind: str
    steps: tuple[SessionStep, ...]


class LazySchedule(Sequence[Session]):
    """A lazy sequence that regenerates its sessions on every iteration, for runs that
    would not fit into memory.
    """

    def __init__(self, generate_sessions: Callable[[], Iterator[Session]]) -> None:
        self._generate_sessions = generate_sessions

    def __iter__(self) -> Iterator[Session]:
        return self._generate_sessions()

    def __len__(self) -> int:
        return sum(1 for _ in self._generate_sessions())

    @overload
    def __getitem__(self, at: int) -> Session: ...

    @overload
    def __getitem__(self, at: slice) -> Sequence[Session]: ...

    def __getitem__(self, at: int | slice) -> Session | Sequence[Session]:
        """Return the session or slice at `at`, by generating all sessions up to it.
        Negative indices are not supported.
        """
        if isinstance(at, slice):
            return tuple(islice(self._generate_sessions(), at.start, at.stop, at.step))
        for session in islice(self._generate_sessions(), at, None):
            return session
        raise IndexError(at)


def make_schedule(
    scenario: Scenario, seed: int, designs: int, kept_max: int | None = None
) -> Sequence[Session]:
    """Return all client sessions of a trial, in order of arrival.

    If more than `kept_max` sessions are expected, they are generated on demand instead
    of being kept in memory. Pass 0 to get the first session without any delay.
    """
    limit = IN_MEMORY_SESSIONS_MAX if kept_max is None else kept_max
    if expected_session_count(scenario) <= limit:
        return generate_session_list(scenario, seed, designs)
    return LazySchedule(lambda: _generate_sessions(scenario, seed, designs))


def expected_session_count(scenario: Scenario) -> float:
    """Return the expected number of sessions: the integral of the arrival rate."""
    points = scenario.arrivals
    end_s = scenario.phases.load_duration_s
    times_s = [0.0, *(p.at_s for p in points if 0 < p.at_s < end_s), end_s]
    return sum(
        (later - earlier)
        * (arrival_rate_at_time(points, earlier) + arrival_rate_at_time(points, later))
        / 2
        for earlier, later in pairwise(times_s)
    )


def generate_session_list(
    scenario: Scenario, seed: int, designs: int
) -> tuple[Session, ...]:
    """Return all sessions in order of arrival. `designs` is the catalogue's size."""
    return tuple(_generate_sessions(scenario, seed, designs))


def _generate_sessions(
    scenario: Scenario, seed: int, item_count: int
) -> Iterator[Session]:
    arrival_rng = Random(f"{seed}/arrivals")
    choice_rng = Random(f"{seed}/choices")
    weights = tuple(accumulate(kind.weight for kind in scenario.sessions))
    popularity = cumulative_zipf_weights(item_count, scenario.zipf_exponent)
    picker = CustomerPicker(scenario, seed)
    roles = {
        kind.name: kind.role or min(scenario.workload.roles_of(kind.steps), default="")
        for kind in scenario.sessions
    }
    for number, start_s in enumerate(
        arrival_times(arrival_rng, scenario.arrivals, scenario.phases.load_duration_s)
    ):
        if scenario.is_closed_loop:
            kind = scenario.sessions[_evenly_spread_choice(number, weights)]
        else:
            kind = scenario.sessions[_weighted_choice(choice_rng, weights)]
        steps = _generate_steps(scenario, kind, choice_rng, popularity)
        steps = tuple(
            _copy_step_with_idempotency_key(step, seed, number, position)
            for position, step in enumerate(steps)
        )
        customer = picker.next_customer(start_s, roles[kind.name])
        yield Session(number, start_s, customer, kind.name, steps)


class CustomerPicker:
    """Picks the customer for each session, round-robin within the session's role.

    With several sites, a site is first drawn at random. Sites are weighted by their
    share of the customers or, with a daily curve, by their current arrival rate.
    """

    def __init__(self, scenario: Scenario, seed: int) -> None:
        self._scenario = scenario
        self._random = Random(f"{seed}/sites")
        self._users = users_by_role(scenario.workload.roles, scenario.customers)
        self._arrival_counts = Counter[tuple[str, int]]()

    def next_customer(self, at_s: float, role: str) -> int:
        """Return the customer for a session that arrives at `at_s`."""
        scenario = self._scenario
        site = 0
        if scenario.sites:
            shares = [site.share for site in scenario.sites]
            if scenario.site_arrivals:
                shares = [
                    arrival_rate_at_time(points, at_s)
                    for points in scenario.site_arrivals
                ]
            site = _weighted_choice(self._random, tuple(accumulate(shares)))
        users, site_count = self._users[role], max(1, len(scenario.sites))
        # A role with few users may have none at this site.
        users = users[(site - users.start) % site_count :: site_count] or users
        number = self._arrival_counts[role, site]
        self._arrival_counts[role, site] += 1
        return users[number % len(users)]


def fault_times_s(fault: Fault, seed: str) -> list[float]:
    """Return the times at which to inject a fault, in seconds since the start of the
    fault phase. The times are the same for every target.
    """
    if not fault.within_s:
        return [fault.at_s]
    random = Random(f"{seed}/faults")
    return sorted(
        random.uniform(fault.at_s, fault.latest_start_at_s) for _ in range(fault.times)
    )


def arrival_times(
    random: Random, points: Sequence[ArrivalRatePoint], until_s: float
) -> Iterator[float]:
    """Yield the arrival times, in seconds, of a Poisson process in [0, until_s)."""
    rate_max = max(point.sessions_per_s for point in points)
    now_s = 0.0
    while True:
        now_s += random.expovariate(rate_max)
        if now_s >= until_s:
            return
        if random.random() * rate_max < arrival_rate_at_time(points, now_s):
            yield now_s


def arrival_rate_at_time(points: Sequence[ArrivalRatePoint], at_s: float) -> float:
    """Return the arrival rate at a time: linear between points, constant outside."""
    index = bisect_right([point.at_s for point in points], at_s)
    if index == 0:
        return points[0].sessions_per_s
    if index == len(points):
        return points[-1].sessions_per_s
    left = points[index - 1]
    right = points[index]
    fraction = (at_s - left.at_s) / (right.at_s - left.at_s)
    return left.sessions_per_s + fraction * (right.sessions_per_s - left.sessions_per_s)


def cumulative_zipf_weights(count: int, exponent: float) -> tuple[float, ...]:
    """Return the cumulative sums of 1/rank**exponent for ranks 1 to `count`."""
    return tuple(
        accumulate(1.0 / math.pow(rank, exponent) for rank in range(1, count + 1))
    )


def _generate_steps(
    scenario: Scenario, kind: SessionKind, random: Random, popularity: Sequence[float]
) -> tuple[SessionStep, ...]:
    steps = []
    for position, operation in enumerate(kind.steps):
        think_ms = 0.0
        if position and scenario.think.mean_ms > 0:
            think_ms = random.expovariate(1.0 / scenario.think.mean_ms)
        steps.append(
            SessionStep(
                operation,
                min(think_ms, scenario.think.max_ms),
                _weighted_choice(random, popularity),
                random.randint(1, scenario.quantity_max),
                "",
            )
        )
    return tuple(steps)


def _copy_step_with_idempotency_key(
    step: SessionStep, seed: int, session: int, position: int
) -> SessionStep:
    digest = hashlib.sha256(f"{seed}/{session}/{position}".encode()).hexdigest()
    return SessionStep(
        step.operation, step.think_ms, step.catalogue_index, step.quantity, digest
    )


def _weighted_choice(random: Random, cumulative: Sequence[float]) -> int:
    return bisect_right(
        cumulative, random.random() * cumulative[-1], 0, len(cumulative) - 1
    )


def _evenly_spread_choice(number: int, cumulative: Sequence[float]) -> int:
    """Choose by a low-discrepancy sequence. Unlike random choices, it gives even a few
    seconds of load the exact mix, so that the share of buyers adds no noise to a peak.
    """
    point = number * GOLDEN_RATIO % 1 * cumulative[-1]
    return bisect_right(cumulative, point, 0, len(cumulative) - 1)


# Dividing the customers into shards, one per load generator. All sessions of a customer
# belong to the same shard, because one client must assign that customer's nonces and
# see the address changes in order. Each session keeps its time and number. Within a
# shard, customers are renumbered from 0, so that each generator creates only its own
# customers.


def shard_of_customer(customer: int, shards: int) -> int:
    """Return the index of the load generator or site that a customer belongs to."""
    return customer % shards


def sessions_of_shard(
    plan: Sequence[Session], shard: int, shards: int
) -> Sequence[Session]:
    """Return the sessions of one shard (a subset of the customers) in order of arrival.
    Customer numbers are unchanged.
    """

    def shard_sessions() -> Iterator[Session]:
        return (s for s in plan if shard_of_customer(s.customer, shards) == shard)

    return (
        LazySchedule(shard_sessions)
        if isinstance(plan, LazySchedule)
        else list(shard_sessions())
    )


def renumbered_sessions_of_shard(
    plan: Sequence[Session], shard: int, shards: int
) -> Sequence[Session]:
    """Return the sessions of one shard (a subset of the customers), with those
    customers renumbered from 0.
    """
    shard_sessions = sessions_of_shard(plan, shard, shards)

    def renumbered() -> Iterator[Session]:
        return (
            renumber_customer_within_shard(session, shards)
            for session in shard_sessions
        )

    return (
        LazySchedule(renumbered)
        if isinstance(plan, LazySchedule)
        else list(renumbered())
    )


def count_customers_in_shard(customers: int, shard: int, shards: int) -> int:
    """Return how many of the customers are assigned to the shard `shard`."""
    return len(range(shard, customers, shards))


def renumber_customer_within_shard(session: Session, shards: int) -> Session:
    """Return the session with its customer renumbered from 0 within the customer's
    shard.
    """
    return replace(session, customer=session.customer // shards)


def global_customer_number(inside: int, shard: int, shards: int) -> int:
    """Convert a customer's number within its shard (`inside`) to its global number."""
    return inside * shards + shard
