"""Failure detection timeouts: how soon a silently failed component is noticed.

Two systems can only be compared under failures if their timeouts are equal. With
`--detection-s N`, a component that stops responding (machine down, cable cut) is
noticed within N seconds everywhere: by the cluster's lease, by balancers, by a primary
watching its standbys, and by name servers watching edges. Errors are noticed at once,
as always. Leases below 20 s are refused, because Patroni does not allow them.
"""

from dataclasses import dataclass

from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.rungs import Rung
from chandlery.central_baseline.servers.haproxy import (
    APP_CHECKS,
    PRIMARY_CHECKS,
    HealthChecks,
)
from chandlery.central_baseline.servers.patroni import LEASE_S, SILENCE_S

SHORTEST_S, LONGEST_S = 1.0, 600.0
# Up to one interval, a failed check, another interval, and a second failed check.
PARTS = 4


@dataclass(frozen=True)
class Detection:
    """The timeouts of one rung; the defaults are those used without the option."""

    lease_s: int = LEASE_S  # of the primary role
    silence_s: float = SILENCE_S  # replication timeout between primary and standby
    balancer: HealthChecks = APP_CHECKS
    proxy: HealthChecks = PRIMARY_CHECKS  # of the database proxy
    look_every_s: float = 0.5  # interval of the name servers' health checks of edges
    look_patience_s: float = 1.0

    def said_of(self, rung: Rung) -> str:
        """The timeouts in force, for reports; empty if the rung has no failure
        detection."""
        found = []
        if rung.replicas:
            found.append(f"lease {self.lease_s} s, standbys {self.silence_s:g} s")
        if rung.balanced:
            found.append(f"balancer {_twice(self.balancer.patience_ms / 1000)}")
        if rung.dns_regions:
            found.append(f"name servers {_twice(self.look_patience_s)}")
        return ", ".join(found)


SHIPPED = Detection()


def detection_for(rung: Rung, seconds: float | None) -> Detection:
    """The default timeouts, or those that detect a failure within `seconds`; UsageError
    if that is not possible."""
    if seconds is None:
        return SHIPPED
    if not rung.balanced:
        raise UsageError(
            f"--detection-s: {rung.name} has nothing that detects a dead part; "
            "horizontal and the rungs above it have"
        )
    if not SHORTEST_S <= seconds <= LONGEST_S:
        raise UsageError(
            f"--detection-s must be between {SHORTEST_S:g} and {LONGEST_S:g}"
        )
    if rung.replicas and seconds < LEASE_S:
        raise UsageError(
            f"--detection-s {seconds:g}: Patroni takes no lease below {LEASE_S} s; "
            f"match what {rung.name} is compared with to it (--detection-s {LEASE_S})"
        )
    checks = HealthChecks.within(seconds, PARTS)
    part_s = seconds / PARTS
    return Detection(int(seconds), seconds, checks, checks, part_s, part_s)


def _twice(seconds: float) -> str:
    """Two unanswered checks with this timeout, in words."""
    return f"2 x {seconds:g} s"
