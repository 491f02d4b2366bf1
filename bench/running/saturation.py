"""Takes a closed loop up a ladder of client counts, to find a target's peak throughput.

    controller = ClientController(load.set_clients, scenario, progress)
    await controller.warm_up(0)
    clients = await controller.find_saturation()

The readings made here only choose the number of clients. The peak itself is counted
afterwards, from the samples (see `analysis.peak`). A target that batches its writes
still gains from more clients when it is saturated. All targets are therefore counted at
the same latency, and not at the nearest power of two.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from statistics import median

from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.load.closed_loop import ClientStatus
from chandlery.bench.results.document import format_count
from chandlery.bench.results.records import Observation
from chandlery.bench.workload.scenario import CLIENTS_MAX, Scenario, SweepSettings

POLL_INTERVAL_S = 0.05
WARMUP_CLIENTS_MAX = 64
"""Enough clients to make a target open all of its pooled connections."""
WARMING_GAIN = 1.25
"""A target is still warming up while its goodput grows by this factor."""
EXTRA_WARMUP_OBSERVATIONS_MAX = 10
FULL_QUEUE_SLOWDOWN = 2
"""At this multiple of the lowest latency, a whole batch waits while another is served.
The SLO cannot show this, because slow blocks exceed it long before they are full.
"""
NEAR_PEAK_FRACTION = 0.8
"""Clients overload a target if they lower its goodput below this fraction of the best.
Short readings cannot tell a smaller loss from noise.
"""


class OutOfSessions(Exception):
    """The target was faster than expected, and has used up the planned sessions."""


def reading_duration_s(settings: SweepSettings) -> float:
    """Return the minimum duration of one reading of the ladder."""
    return min(max(settings.measured_s / 10, 0.5), 2.0)


def latency_ratio(
    reading: Observation, ladder: Sequence[Observation], slo_s: float
) -> float:
    """Return the highest ratio of a reading's latencies to their limits. A limit is
    `slo_s`, or a multiple of that latency's lowest value in the ladder if that is more.
    """
    lowest_s: dict[str, float] = {}
    for one in (*ladder, reading):
        for name, latency_s in one.operation_latencies_s.items():
            lowest_s[name] = min(latency_s, lowest_s.get(name, latency_s))
    # A brief reading may hold only fast sessions, so the slowest operation counts too.
    lowest_session_s = max([min(one.latency_s for one in ladder), *lowest_s.values()])
    pairs = [(reading.latency_s, lowest_session_s)]
    pairs += [(s, lowest_s[name]) for name, s in reading.operation_latencies_s.items()]
    return max(s / max(slo_s, FULL_QUEUE_SLOWDOWN * low_s) for s, low_s in pairs)


def choose_clients(
    ladder: Sequence[Observation], counts: Sequence[Observation], slo_s: float
) -> int:
    """Return the number of clients for the next count: the most that neither lower the
    goodput nor exceed a latency limit. `counts` are those of earlier rounds.

    Readings are used as medians of three neighbours, so that none decides alone.
    """

    def clients_at_limit(reading: Observation) -> float:
        """At a constant goodput, latency grows with the busy clients (Little's law)."""
        busy_clients = reading.sessions_per_s * reading.latency_s
        return busy_clients / latency_ratio(reading, ladder, slo_s)

    triples = [ladder[start : start + 3] for start in range(max(1, len(ladder) - 2))]
    rates = [median(one.sessions_per_s for one in triple) for triple in triples]
    near_peak = [
        triple
        for triple, rate in zip(triples, rates, strict=True)
        if rate >= NEAR_PEAK_FRACTION * max(rates)
    ]
    highest = near_peak[-1]
    first_estimate = median(map(clients_at_limit, highest))
    clients = median([first_estimate, *map(clients_at_limit, counts)])
    has_declined = highest is not triples[-1] and not ladder[-1].is_rate_limited
    if has_declined:
        clients = min(clients, median(one.clients for one in highest))
    return max(1, round(clients))


class ClientController:
    """Sets the number of clients of one running load. Any method may raise
    OutOfSessions.

    `clients_max` is the most clients that the load generators can keep busy. `ladder`
    holds the readings of an earlier round, if there was one.
    """

    def __init__(
        self,
        set_clients: Callable[[int], Awaitable[ClientStatus]],
        scenario: Scenario,
        progress: ProgressCallback,
        clients_max: int = CLIENTS_MAX,
        ladder: Sequence[Observation] = (),
    ) -> None:
        assert scenario.knee is not None, "a closed loop is part of a load sweep"
        self._set_clients = set_clients
        self._settings = scenario.knee
        self._slo_latency_s = scenario.objective.order_latency_ms / 1000
        self._progress = progress
        self._clients_max = clients_max
        self.ladder = list(ladder)

    async def warm_up(self, clients: int) -> None:
        """Load the target for `knee.warmup_s`, and then while it still gets faster.
        `clients` is 0 if the target's capacity is still unknown.
        """
        warmup_s = self._settings.warmup_s
        if not warmup_s:
            return
        self._progress("warming up")
        await self._hold_while_warming(clients or await self._ramp_up())
        if not clients:
            # Under a CPU limit, the warm-up's queue would outlast the health checks.
            await self.settle(self._settings.start_clients)

    async def _hold_while_warming(self, clients: int) -> None:
        warmup_s = self._settings.warmup_s
        window_s = min(reading_duration_s(self._settings), warmup_s / 2)
        earlier = await self.observe(clients, warmup_s - window_s)
        for _ in range(1 + EXTRA_WARMUP_OBSERVATIONS_MAX):
            later = await self.observe(clients, window_s)
            is_warming = later.sessions_per_s > WARMING_GAIN * earlier.sessions_per_s
            if later.is_rate_limited or not is_warming:
                return
            earlier = later

    async def _ramp_up(self) -> int:
        """Return as many clients for the warm-up as the target serves without delay."""
        clients = self._settings.start_clients
        while clients < WARMUP_CLIENTS_MAX:
            reading = await self.observe(clients, 0.0)
            if 2 * reading.latency_s > self._slo_latency_s:
                break
            clients *= 2
        return clients

    async def find_saturation(self) -> int:
        """Double the clients until two readings in a row reach a limit, and return the
        number of clients with which to count.
        """
        clients = self._settings.start_clients
        while True:
            self._progress(f"trying {format_count(clients, 'client')}")
            await self.settle(clients)
            is_last = await self._reaches_limit(clients)
            # One stall looks like saturation, so a second reading must confirm it.
            if is_last and await self._reaches_limit(clients):
                return self.clients_for_count()
            clients = min(2 * max(clients, self.ladder[-1].clients), self._clients_max)

    async def _reaches_limit(self, clients: int) -> bool:
        """Add a reading to the ladder, and return whether more clients are useless."""
        reading = await self.observe(clients, reading_duration_s(self._settings))
        self.ladder.append(reading)
        return (
            latency_ratio(reading, self.ladder, self._slo_latency_s) >= 1
            or not reading.sessions_per_s
            or reading.is_rate_limited
            or clients >= self._clients_max
        )

    def clients_for_count(self, earlier_counts: Sequence[Observation] = ()) -> int:
        """Return the number of clients with which to count, or 0 without a ladder."""
        if not self.ladder:
            return 0
        clients = choose_clients(self.ladder, earlier_counts, self._slo_latency_s)
        return min(clients, self._clients_max)

    def lacked_clients(self, count: Observation) -> bool:
        """Return whether all possible clients were too few to form a queue."""
        unloaded_s = median(reading.latency_s for reading in self.ladder[:3])
        has_queue = count.latency_s >= FULL_QUEUE_SLOWDOWN * unloaded_s
        return count.clients >= self._clients_max and not has_queue

    async def hold_for_count(self, clients: int) -> Observation:
        """Keep `clients` busy for `knee.measured_s`."""
        self._progress(f"counting with {format_count(clients, 'client')}")
        return await self.observe(clients, self._settings.measured_s)

    async def settle(self, clients: int) -> None:
        """Set the number of clients, and wait until their queues are steady."""
        await self.observe(clients, 0.0)

    async def observe(self, clients: int, seconds: float) -> Observation:
        """Keep `clients` busy for `seconds`, and until the sessions that were in
        progress have ended. The latter adapts the time to a slow target.
        """
        clock = asyncio.get_running_loop().time
        first = await self._read_status(clients)
        began_s = clock()
        await asyncio.sleep(POLL_INTERVAL_S)  # New clients start their first sessions.
        all_busy_s = clock()
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            last = await self._read_status(clients)
            elapsed_s = clock() - began_s
            has_turned_over = clock() - all_busy_s >= last.session_age_s
            has_ended_any = last.ended_sessions > first.ended_sessions
            if elapsed_s >= seconds and has_turned_over and has_ended_any:
                return self._observation_between(first, last, elapsed_s)

    def _observation_between(
        self, first: ClientStatus, last: ClientStatus, elapsed_s: float
    ) -> Observation:
        successful = last.successful_sessions - first.successful_sessions
        busy_s = last.session_time_s - first.session_time_s
        started = last.started_sessions - first.started_sessions
        rate_limited = last.rate_limited_sessions - first.rate_limited_sessions
        is_rate_limited = started > 0 and rate_limited >= started / 2
        # While all clients are busy, Little's law gives the rate however many batches
        # fall into the period.
        period_s = elapsed_s if is_rate_limited else busy_s / last.clients
        return Observation(
            # Every generator runs the same number of clients, which rounds them up.
            last.clients,
            sessions_per_s=successful / period_s,
            latency_s=busy_s / max(successful, 1),
            is_rate_limited=is_rate_limited,
            operation_latencies_s=_mean_latencies_s(first, last),
        )

    async def _read_status(self, clients: int) -> ClientStatus:
        status = await self._set_clients(clients)
        if status.is_out_of_sessions:
            raise OutOfSessions
        return status


def _mean_latencies_s(first: ClientStatus, last: ClientStatus) -> dict[str, float]:
    """Return the mean latency of each operation that ended between two statuses."""
    latencies_s = {}
    for name, total in last.operation_counts.items():
        if count := total - first.operation_counts.get(name, 0):
            time_s = last.operation_times_s[name] - first.operation_times_s.get(name, 0)
            latencies_s[name] = time_s / count
    return latencies_s
