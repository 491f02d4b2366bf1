"""Steers the clients of a closed loop, so that a target runs at its peak throughput.

    controller = ClientController(load.set_clients, scenario, progress)
    await controller.warm_up(32)
    clients = await controller.find_saturation()

The estimates made here only choose the number of clients. The peak itself is counted
afterwards, from the samples (see `analysis.peak`). A target that batches its writes
still gains from more clients when it is saturated. A search that reaches the SLO
therefore ends at its latency limit, and not at the nearest power of two.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field, replace

from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.load.closed_loop import ClientStatus
from chandlery.bench.workload.scenario import CLIENTS_MAX, Scenario

POLL_INTERVAL_S = 0.1
OBSERVATION_S = 1.0
"""The time for which goodput is estimated, unless `knee.measured_s` is shorter."""
SETTLE_S = 0.2
"""Minimum time for which the target adjusts to a change before it is observed."""
WARMUP_CLIENTS_FACTOR = 4
"""The warm-up has at least this multiple of `knee.start_clients`, so that the target
opens all of its pooled connections.
"""
WARMING_GAIN = 1.25
"""A target is still warming up while its goodput grows by this factor."""
EXTRA_WARMUP_OBSERVATIONS_MAX = 10
RISING_GAIN = 1.1
"""Goodput has risen if more clients raise it by this factor."""
FLAT_DOUBLINGS = 2
"""The target is saturated after this many doublings without a rise. One is not enough,
because a stall can hide a rise.
"""
QUEUEING_SLOWDOWN = 1.4
"""Requests queue once latency is this multiple of that with the first clients. The SLO
cannot tell, because a chain with slow blocks exceeds it long before it is saturated.
"""
FULL_QUEUE_SLOWDOWN = 2
"""At this multiple, a whole batch waits while the clients of the last one are busy."""
BATCH_NOISE_FACTOR = 1.5
"""A short reading can overstate the goodput of slow blocks by up to this factor."""
NEAR_LIMIT_FRACTION = 0.75
"""Queueing clients are not doubled once latency reaches this fraction of the SLO's
limit. Far beyond the limit, timeouts and retries can make a target collapse.
"""
OVERLOAD_LATENCY_FACTOR = 2
"""A count overloaded the target if an operation took this multiple of both the SLO's
limit and its own latency with few clients. Half the clients then still form a queue.
"""
OVERLOAD_OPERATIONS_MIN = 10
"""With fewer operations of one name, a single slow one would look like overload."""


class OutOfSessions(Exception):
    """The target was faster than expected, and has used up the planned sessions."""


@dataclass(frozen=True, slots=True)
class Observation:
    """How a target performed for a short time with a fixed number of clients."""

    clients: int
    sessions_per_s: float
    latency_s: float
    """The mean duration of an order or of a session, whichever is longer. An overloaded
    target may keep its orders fast by delaying reads.
    """
    is_rate_limited: bool
    """Whether `knee.sessions_per_s_max` held back most sessions."""
    operation_latencies_s: dict[str, float] = field(default_factory=dict)
    """The mean latency of each operation that ended in this time."""
    residence_times_s: dict[str, float] = field(default_factory=dict)
    """For each frequent operation, the time that clients spent in it per completion.
    Unlike the latency of ended operations, this reveals a queue that is still growing.
    """

    def clients_at_latency(self, latency_s: float) -> int:
        """Return the number of clients that would have this latency. At a constant
        goodput, the two are proportional (Little's law).
        """
        clients = round(self.clients * latency_s / self.latency_s)
        return max(1, min(clients, CLIENTS_MAX))


class ClientController:
    """Sets the number of clients of one running load. Any method may raise
    OutOfSessions.
    """

    def __init__(
        self,
        set_clients: Callable[[int], Awaitable[ClientStatus]],
        scenario: Scenario,
        progress: ProgressCallback,
    ) -> None:
        assert scenario.knee is not None, "a closed loop is part of a load sweep"
        self._set_clients = set_clients
        self._settings = scenario.knee
        self._observation_s = min(OBSERVATION_S, scenario.knee.measured_s)
        self._latency_limit_s = scenario.objective.order_latency_ms / 1000
        self._progress = progress
        self._order_names = scenario.workload.counted
        self._clients_min = scenario.knee.start_clients
        self._first_latencies_s: dict[str, float] = {}

    async def warm_up(self, clients: int) -> None:
        """Load the target for `knee.warmup_s`, and then while it still gets faster."""
        warmup_s = self._settings.warmup_s
        if not warmup_s:
            return
        clients = max(clients, WARMUP_CLIENTS_FACTOR * self._settings.start_clients)
        self._progress(f"warming up with {clients} clients")
        window_s = min(OBSERVATION_S, warmup_s / 2)
        earlier = await self.observe(clients, warmup_s - window_s)
        for _ in range(1 + EXTRA_WARMUP_OBSERVATIONS_MAX):
            later = await self.observe(clients, window_s)
            is_warming = later.sessions_per_s > WARMING_GAIN * earlier.sessions_per_s
            if later.is_rate_limited or not is_warming:
                return
            earlier = later

    async def find_saturation(self) -> int:
        """Double the clients until goodput stops rising, or until queueing brings the
        latency near the SLO's limit. Return the number of clients with which to count.
        """
        latest = await self._try_clients(self._settings.start_clients)
        last_rise = latest
        flat: list[Observation] = []
        queueing_s = QUEUEING_SLOWDOWN * latest.latency_s
        full_queue_s = FULL_QUEUE_SLOWDOWN * latest.latency_s
        near_limit_s = NEAR_LIMIT_FRACTION * self._latency_limit_s

        def has_fallen(level: Observation) -> bool:
            waits_for_blocks = self._latency_limit_s < full_queue_s
            margin = BATCH_NOISE_FACTOR if waits_for_blocks else RISING_GAIN
            return margin * level.sessions_per_s <= last_rise.sessions_per_s

        while len(flat) < FLAT_DOUBLINGS and 2 * latest.clients <= CLIENTS_MAX:
            if latest.is_rate_limited:
                # Spare clients are idle, and let the target catch up after a stall.
                return min(4 * latest.clients, CLIENTS_MAX)
            had_full_queue = latest.latency_s >= full_queue_s
            latest = await self._try_clients(2 * latest.clients)
            is_last = latest.latency_s >= max(queueing_s, near_limit_s)
            if is_last and (not had_full_queue or has_fallen(latest)):
                # One stall looks the same, so observe once more before stopping.
                latest = await self.observe(latest.clients, self._observation_s)
                is_last = latest.latency_s >= max(queueing_s, near_limit_s)
            if latest.sessions_per_s > RISING_GAIN * last_rise.sessions_per_s:
                last_rise = latest
                flat.clear()
            else:
                flat.append(latest)
            if is_last:
                break
        # Spare clients keep the target busy through short stalls, so take the most that
        # did not lower its goodput.
        harmless = [level for level in flat if not has_fallen(level)]
        chosen = harmless[-1] if harmless else last_rise
        # Slow blocks need enough clients to form a queue, whatever their latency.
        self._clients_min = chosen.clients
        if chosen.latency_s > full_queue_s:
            self._clients_min = chosen.clients_at_latency(full_queue_s)
        if chosen.latency_s < near_limit_s:
            return chosen.clients
        return max(chosen.clients_at_latency(self._latency_limit_s), self._clients_min)

    async def hold_for_count(self, clients: int) -> Observation:
        """Keep `clients` busy for `knee.measured_s`."""
        self._progress(f"counting with {clients} clients")
        counted = await self.observe(clients, self._settings.measured_s)
        # Generators round the clients up, so recounts might never reach their minimum.
        return replace(counted, clients=clients)

    def clients_for_recount(self, counted: Observation) -> int | None:
        """Return fewer clients if those that the search chose overloaded the target
        during the count. A rare operation's queue grows too slowly for the search to
        notice it.
        """
        is_overloaded = any(
            counted.residence_times_s.get(name, 0)
            > OVERLOAD_LATENCY_FACTOR * max(first_s, self._latency_limit_s)
            for name, first_s in self._first_latencies_s.items()
        )
        if not is_overloaded or counted.clients <= self._clients_min:
            return None
        self._progress(f"{counted.clients} clients overloaded the target")
        return max(counted.clients // 2, self._clients_min)

    async def _try_clients(self, clients: int) -> Observation:
        self._progress(f"trying {clients} clients")
        await self.settle(clients)
        level = await self.observe(clients, self._observation_s)
        self._first_latencies_s = level.operation_latencies_s | self._first_latencies_s
        return level

    async def settle(self, clients: int) -> None:
        """Set the number of clients, and wait until their queues are steady."""
        await self._read_status(clients)
        await asyncio.sleep(SETTLE_S)
        await self.observe(clients, 0.0)

    async def observe(self, clients: int, seconds: float) -> Observation:
        """Keep `clients` busy for `seconds`, and until the sessions that were in
        progress have ended. The latter adapts the time to a target with slow blocks.
        """
        clock = asyncio.get_running_loop().time
        first = await self._read_status(clients)
        began_s = clock()
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            elapsed_s = clock() - began_s
            last = await self._read_status(clients)
            if elapsed_s >= max(seconds, last.session_age_s):
                break
        successful = last.successful_sessions - first.successful_sessions
        busy_s = last.session_time_s - first.session_time_s
        ended = last.ended_sessions - first.ended_sessions
        order_latency_s = _mean_latency_s(first, last, self._order_names)
        started = last.started_sessions - first.started_sessions
        rate_limited = last.rate_limited_sessions - first.rate_limited_sessions
        return Observation(
            # Every generator runs the same number of clients, which rounds them up.
            max(clients, last.clients),
            # Little's law gives the rate however many batches fall into the period.
            sessions_per_s=last.clients * successful / busy_s if busy_s else 0.0,
            latency_s=max(busy_s / max(ended, 1), order_latency_s),
            is_rate_limited=started > 0 and rate_limited >= started / 2,
            residence_times_s=_residence_times_s(first, last),
            operation_latencies_s={
                name: _mean_latency_s(first, last, [name])
                for name, count in last.operation_counts.items()
                if count > first.operation_counts.get(name, 0)
            },
        )

    async def _read_status(self, clients: int) -> ClientStatus:
        status = await self._set_clients(clients)
        if status.is_out_of_sessions:
            raise OutOfSessions
        return status


def _mean_latency_s(
    first: ClientStatus, last: ClientStatus, names: Iterable[str]
) -> float:
    """Return the mean latency of the named operations between two statuses, or 0."""
    count = time_s = 0.0
    for name in names:
        count += last.operation_counts.get(name, 0)
        count -= first.operation_counts.get(name, 0)
        time_s += last.operation_times_s.get(name, 0)
        time_s -= first.operation_times_s.get(name, 0)
    return time_s / count if count else 0.0


def _residence_times_s(first: ClientStatus, last: ClientStatus) -> dict[str, float]:
    times_s = {}
    for name, total in last.operation_counts.items():
        count = total - first.operation_counts.get(name, 0)
        if count >= OVERLOAD_OPERATIONS_MIN:
            pending_s = last.pending_times_s.get(name, 0)
            pending_s -= first.pending_times_s.get(name, 0)
            times_s[name] = _mean_latency_s(first, last, [name]) + pending_s / count
    return times_s
