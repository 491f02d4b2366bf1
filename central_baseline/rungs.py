"""The rungs of the ladder, defined as data.

Every rung may use all cores and leaves scheduling to the operating system, except
`database`, which is about two small servers of one core each.
"""

import os
from dataclasses import dataclass, replace

from chandlery.central_baseline.errors import UsageError
from chandlery.common.documents import did_you_mean

MAX_BALANCERS = 2


@dataclass(frozen=True)
class ServerSize:
    """The size of a web server."""

    workers: int = 1  # processes
    connections: int = 16  # per worker, to the primary for writing, and to each replica
    reading_connections: int = 8  # to the primary for reading


@dataclass(frozen=True)
class DatabaseSize:
    """The size of a database server; memory in MiB."""

    shared_buffers_mb: int = 128
    work_mem_mb: int = 4
    wal_buffers_mb: int = 4
    max_connections: int = 100


@dataclass(frozen=True)
class Rung:
    """The components of a rung, their numbers, and its purpose in the ladder."""

    name: str
    lesson: str
    web: ServerSize
    database: DatabaseSize
    pinned: bool = False  # web server and database have one core each
    together: bool = False  # web and database run and fail as one component
    servers: int = 1
    balanced: bool = False  # HAProxy in front, servers can be added and removed
    replicas: int = 0  # besides the primary; from 1 on, Patroni elects it
    cached: bool = False
    regions: tuple[str, ...] = ()  # regions with edges, found by DNS
    balancers: int = 1  # of a balanced rung; each has an address of its own
    # Regions that each have a balancer and app servers, found by DNS.
    web_regions: tuple[str, ...] = ()

    @property
    def dns_regions(self) -> tuple[str, ...]:
        """The regions whose entrances the name servers answer with."""
        return self.regions or self.web_regions

    @property
    def balancer_names(self) -> tuple[str, ...]:
        """The components that balance; none below `horizontal`."""
        others = (f"balancer{number}" for number in range(2, self.balancers + 1))
        return ("balancer", *others) if self.balanced else ()

    def is_remote(self, app: str, balancer: str) -> bool:
        """True if an app server is in another region than a balancer. App servers are
        assigned to the regions in turn."""
        if not self.web_regions:
            return False
        region = self.web_regions[self.balancer_names.index(balancer)]
        return self.region_of(app) != region

    def region_of(self, app: str) -> str | None:
        """The region of an app server; None if the rung has one site."""
        regions, number = self.web_regions, int(app.removeprefix("app"))
        return regions[(number - 1) % len(regions)] if regions else None

    def with_balancers(self, count: int | None) -> "Rung":
        """The rung with the number that `--balancers` chooses; UsageError if it cannot
        have that many."""
        if count is None or (self.balanced and count == self.balancers):
            return self
        if not self.balanced or self.regions or self.web_regions:
            raise UsageError(
                "--balancers is for horizontal, replicated, redundant and cached"
            )
        if not 1 <= count <= MAX_BALANCERS:
            raise UsageError(f"--balancers must be 1 or {MAX_BALANCERS}, not {count}")
        return replace(self, balancers=count)


def _all_cores() -> int:
    return max(2, len(os.sched_getaffinity(0)))


def _for_workers(count: int) -> int:
    """Connection limit for this many workers, with a reserve for administration."""
    size = ServerSize()
    return 25 + count * (size.connections + size.reading_connections)


HORIZONTAL = Rung(
    "horizontal",
    "many app servers behind a balancer; the web tier loses its single point of "
    "failure, balancer and database keep theirs",
    ServerSize(),
    DatabaseSize(max_connections=250),
    servers=2,
    balanced=True,
)
REPLICATED = replace(
    HORIZONTAL,
    name="replicated",
    lesson="a primary and two standbys under Patroni; the database loses its single "
    "point of failure, the balancer keeps its",
    replicas=2,
)
REDUNDANT = replace(
    REPLICATED,
    name="redundant",
    lesson="two balancers in front of the replicated shop; clients move to the other "
    "address, so no single point of failure is left",
    balancers=2,
)
MULTI_REGION = replace(
    REDUNDANT,
    name="multi-region",
    lesson="a balancer, app servers and a database node in each of two regions, a "
    "third node elsewhere, and DNS failover; the shop survives a region outage",
    web_regions=("eu", "us"),
)
CACHED = replace(
    REPLICATED,
    name="cached",
    lesson="a cache before the database; reads stop costing queries, and a dead cache "
    "costs only time",
    cached=True,
)
CDN = replace(
    CACHED,
    name="cdn",
    lesson="edges near the shoppers, found by name; static files survive a dead edge, "
    "a dead name server and even a dead origin",
    regions=("eu", "us", "ap"),
)
RUNGS = {
    rung.name: rung
    for rung in (
        Rung(
            "single",
            "one server; simplest, dies whole",
            ServerSize(workers=_all_cores()),
            DatabaseSize(max_connections=_for_workers(_all_cores())),
            together=True,
        ),
        Rung(
            "database",
            "two small servers; a dead app server loses no data, both are single "
            "points of failure",
            ServerSize(),
            DatabaseSize(),
            pinned=True,
        ),
        Rung(
            "vertical",
            "bigger servers; a ceiling, and the same two single points of failure",
            ServerSize(workers=_all_cores()),
            DatabaseSize(
                shared_buffers_mb=512,
                work_mem_mb=16,
                wal_buffers_mb=16,
                max_connections=_for_workers(_all_cores()),
            ),
        ),
        HORIZONTAL,
        REPLICATED,
        CACHED,
        CDN,
        REDUNDANT,
        MULTI_REGION,
    )
}


def rung_named(name: str) -> Rung:
    """The rung of this name, or UsageError with all names."""
    if name not in RUNGS:
        near = did_you_mean(name, RUNGS)
        near = "" if near.startswith("known") else f"; {near}"
        raise UsageError(
            f"there is no rung '{name}'; there are {', '.join(RUNGS)}{near}"
        )
    return RUNGS[name]


def check_has_one_database(rung: Rung) -> None:
    """UsageError if the rung cannot use an existing PostgreSQL instead of its own."""
    if rung.replicas or rung.together:
        raise UsageError(
            "--database-dsn is for rungs whose database is one server of its own: "
            "database, vertical, horizontal"
        )
