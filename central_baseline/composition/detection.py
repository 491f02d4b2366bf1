"""Failure detection timeouts: how soon a silently failed component is noticed.

Two systems can be compared under failures only if their timeouts are equal. With
`--detection-s N`, a component that stops responding (a dead machine or a network
partition) is detected within N seconds. The option sets the cluster's leader lease, the
replication timeout, and the health checks of load balancers and name servers. Explicit
errors, such as a refused connection, are still detected immediately.

A lease below 20 s is an experiment, because it needs a patch that lifts Patroni's
minimum. The experiment shortens the lease, Patroni's `retry_timeout`, the replication
timeout and the watchdog's timeout for a stalled disk. The health checks and the
watchdog's timeout for a hung PostgreSQL keep their defaults.

Patroni's requests to other nodes keep their fixed timeout of 2 s, so a partitioned
primary may step down only after its short lease has expired. Without a standby, it
cannot acknowledge an order meanwhile.
"""

from dataclasses import dataclass

from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.rungs import Topology
from chandlery.central_baseline.servers.haproxy import (
    APP_HEALTH_CHECK_TIMING,
    PRIMARY_HEALTH_CHECK_TIMING,
    HealthCheckTiming,
)
from chandlery.central_baseline.servers.patroni import (
    LEADER_LEASE_S,
    MIN_EXPERIMENTAL_LEASE_S,
    REPLICATION_TIMEOUT_S,
)

MIN_DETECTION_TIMEOUT_S = 1.0
MAX_DETECTION_TIMEOUT_S = 600.0
# The failure detection timeout is divided into four equal parts. A server counts as
# failed after two failed health checks. Each check takes two parts: one for the pause
# before the check, and one for waiting for the response.
DETECTION_TIME_IN_CHECK_INTERVALS = 4


@dataclass(frozen=True)
class DetectionTimeouts:
    """The failure detection timeouts of a shop deployment. The defaults apply when
    `--detection-s` is not given.
    """

    # This is the duration of Patroni's leader lease.
    leader_lease_duration_s: int = LEADER_LEASE_S
    # Seconds of silence before a replication connection between the primary and a
    # standby is considered dead.
    replication_timeout_s: float = REPLICATION_TIMEOUT_S
    balancer_health_check_timing: HealthCheckTiming = APP_HEALTH_CHECK_TIMING
    # Health check timing of the proxy that routes connections to the primary database.
    proxy_health_check_timing: HealthCheckTiming = PRIMARY_HEALTH_CHECK_TIMING
    # Seconds between health checks. The DNS servers run these checks against each
    # region's edge cache or load balancer.
    dns_health_check_interval_s: float = 0.5
    dns_health_check_timeout_s: float = 1.0

    def has_experimental_lease(self, rung: Topology) -> bool:
        """Return True if the topology's lease is shorter than Patroni supports."""
        return rung.replica_count > 0 and self.leader_lease_duration_s < LEADER_LEASE_S

    def describe(self, rung: Topology) -> str:
        """Describe the failure detection timeouts as text for a benchmark report.

        Return "" if the deployment topology has no failure detection.
        """
        phrases = []
        if rung.replica_count:
            label = " (experimental)" if self.has_experimental_lease(rung) else ""
            phrases.append(
                f"lease {self.leader_lease_duration_s} s{label}, standbys "
                f"{self.replication_timeout_s:g} s"
            )
        if rung.has_load_balancer:
            timeout_s = self.balancer_health_check_timing.response_timeout_ms / 1000
            phrases.append(f"balancer {_format_time_for_two_checks(timeout_s)}")
        if rung.dns_regions:
            phrases.append(
                "name servers "
                f"{_format_time_for_two_checks(self.dns_health_check_timeout_s)}"
            )
        return ", ".join(phrases)


DEFAULT_DETECTION_TIMEOUTS = DetectionTimeouts()


def derive_detection_timeouts(
    rung: Topology, seconds: float | None
) -> DetectionTimeouts:
    """Return timeouts that detect a failure within the given number of seconds.

    If `seconds` is None, return the default timeouts. Raises UsageError if the topology
    cannot detect failures within that time.
    """
    if seconds is None:
        return DEFAULT_DETECTION_TIMEOUTS
    if not rung.has_load_balancer:
        raise UsageError(
            f"--detection-s: {rung.name} has no failure detection; only topologies "
            "with a load balancer do"
        )
    if not MIN_DETECTION_TIMEOUT_S <= seconds <= MAX_DETECTION_TIMEOUT_S:
        raise UsageError(
            f"--detection-s must be between {MIN_DETECTION_TIMEOUT_S:g} and "
            f"{MAX_DETECTION_TIMEOUT_S:g}"
        )
    if rung.replica_count and seconds < MIN_EXPERIMENTAL_LEASE_S:
        raise UsageError(
            f"--detection-s {seconds:g}: {rung.name} needs at least "
            f"{MIN_EXPERIMENTAL_LEASE_S} s, because Patroni cannot renew a shorter "
            "lease in time"
        )
    database_only = DetectionTimeouts(int(seconds), seconds)
    if database_only.has_experimental_lease(rung):
        # Shorter health checks would take busy web servers out of service.
        return database_only
    checks = HealthCheckTiming.from_failure_detection_time(
        seconds, DETECTION_TIME_IN_CHECK_INTERVALS
    )
    check_s = seconds / DETECTION_TIME_IN_CHECK_INTERVALS
    return DetectionTimeouts(int(seconds), seconds, checks, checks, check_s, check_s)


def _format_time_for_two_checks(seconds: float) -> str:
    """Format the duration of two consecutive health check timeouts, as in "2 x 1 s"."""
    return f"2 x {seconds:g} s"
