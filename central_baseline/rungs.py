"""Defines the centralized deployment topologies, which the code calls "rungs".

Every topology may use all CPU cores, except the one named `database`. That topology
models two small servers with one core each. With `--cores`, every topology sizes its
workers to that allowance instead.
"""

import math
import os
from dataclasses import dataclass, replace

from chandlery.central_baseline.errors import UsageError
from chandlery.common.documents import did_you_mean_hint

MAX_APP_SERVERS = 8
MAX_DATABASE_REPLICAS = 4
MAX_BALANCERS = 2
MIN_DB_POOL_SIZE = 4
MIN_FORWARDED_REQUESTS = 32
APP_SERVERS_WITH_FULL_POOLS = 3
"""More web servers than this share the connections that this number would have."""
CUSTOM_APP_DB_CONNECTIONS = 100
"""Database connections for each copy of a user's service, as PostgreSQL's default."""


@dataclass(frozen=True)
class WebServerSizing:
    """The number of worker processes and database connections of a web server."""

    worker_count: int = 1  # This is the number of worker processes.
    # Size of each worker's connection pool for writes to the primary database. The
    # worker also has one pool of this size for each replica.
    db_pool_size: int = 16
    # Size of each worker's connection pool for reads from the primary database.
    pool_size_for_reads_on_primary: int = 8
    # Number of concurrent requests that each load balancer forwards per worker. Two
    # balancers together stay below a worker's own limit, so overload is refused by
    # HAProxy. Refusing a request costs a worker about as much as serving it, so a
    # worker that had to refuse the retries itself would never catch up.
    forwarded_requests: int = 128

    def scaled_to_cores(self, cores: float) -> WebServerSizing:
        """Return this size with smaller limits if `cores` is a fraction. A small server
        cannot keep more connections busy, and opening them would overload it.
        """
        write_size, read_size = (
            max(MIN_DB_POOL_SIZE, math.ceil(size * min(1.0, cores)))
            for size in (self.db_pool_size, self.pool_size_for_reads_on_primary)
        )
        requests = math.ceil(self.forwarded_requests * min(1.0, cores))
        return replace(
            self,
            db_pool_size=write_size,
            pool_size_for_reads_on_primary=read_size,
            forwarded_requests=max(MIN_FORWARDED_REQUESTS, requests),
        )

    def shared_among(self, app_servers: int) -> WebServerSizing:
        """Return this size with smaller pools if there are many web servers.

        The database's CPU decides how many connections it can keep busy. Further ones
        only wait for locks and delay its health checks, until the proxies disconnect.
        """
        share = min(1.0, APP_SERVERS_WITH_FULL_POOLS / app_servers)
        write_size = math.ceil(self.db_pool_size * share)
        read_size = math.ceil(self.pool_size_for_reads_on_primary * share)
        return replace(
            self, db_pool_size=write_size, pool_size_for_reads_on_primary=read_size
        )


@dataclass(frozen=True)
class DatabaseServerSizing:
    """The memory and connection settings of a database server."""

    shared_buffers_mb: int = 128
    work_mem_mb: int = 4
    wal_buffers_mb: int = 4
    max_connections: int = 100


@dataclass(frozen=True)
class Topology:
    """A deployment topology: which servers it has, and how many of each.

    `description` is a sentence that describes what the topology demonstrates.
    """

    name: str
    description: str
    web_sizing: WebServerSizing
    database_sizing: DatabaseServerSizing
    # True if the web server and the database are each pinned to one core.
    is_cpu_pinned: bool = False
    # True if the web server and the database share one simulated machine, so that they
    # start and fail together.
    is_single_machine: bool = False
    app_server_count: int = 1
    # True if there is an HAProxy load balancer in front of the web servers.
    has_load_balancer: bool = False
    # Number of standby databases. If it is above zero, the database runs as a Patroni
    # cluster with automatic failover.
    replica_count: int = 0
    has_cache: bool = False
    # Regions that have a CDN edge cache. DNS directs each client to the nearest one.
    edge_regions: tuple[str, ...] = ()
    # Number of load balancers, each with its own IP address. It is ignored unless the
    # field `has_load_balancer` is true.
    balancer_count: int = 1
    # Regions that have their own load balancer and web servers. DNS directs each client
    # to the nearest one.
    web_regions: tuple[str, ...] = ()
    # Number of threads of each HAProxy process, or 0 for one per core.
    haproxy_thread_count: int = 0
    # True if the web servers run a user's service instead of the shop.
    runs_custom_app: bool = False
    # True if each database node's machine also runs a web server and a load balancer.
    has_shared_machines: bool = False

    @property
    def is_scalable(self) -> bool:
        """Whether servers can be added and removed."""
        return self.has_load_balancer and not self.has_shared_machines

    def machine_of(self, server: str) -> str:
        """Return the component that includes a server. On shared machines, that is a
        database node. The last one has the cache, because the first starts as primary.
        """
        machines = {"cache": f"db{self.balancer_count}"}
        for number, balancer in enumerate(self.balancer_names, start=1):
            machines[balancer] = machines[f"app{number}"] = f"db{number}"
        return machines.get(server, server) if self.has_shared_machines else server

    @property
    def dns_regions(self) -> tuple[str, ...]:
        """The regions to which DNS can direct clients.

        These are the regions with an edge cache. If there are no edge caches, they are
        the regions with a load balancer.
        """
        return self.edge_regions or self.web_regions

    @property
    def balancer_names(self) -> tuple[str, ...]:
        """The names of the load balancers, if the topology has any."""
        others = (f"balancer{number}" for number in range(2, self.balancer_count + 1))
        return ("balancer", *others) if self.has_load_balancer else ()

    @property
    def requests_per_app_server(self) -> int | None:
        """The concurrent requests that a load balancer forwards to one of the shop's
        web servers. It is None for a user's service, whose capacity is unknown.
        """
        size = self.web_sizing
        return (
            None
            if self.runs_custom_app
            else size.forwarded_requests * size.worker_count
        )

    def is_fallback(self, app: str, balancer: str) -> bool:
        """Return True if a load balancer uses a web server only while it has none on
        its own machine or in its own region.
        """
        if self.has_shared_machines:
            return self.machine_of(app) != self.machine_of(balancer)
        if not self.web_regions:
            return False
        region = self.web_regions[self.balancer_names.index(balancer)]
        return self.region_of_app_server(app) != region

    def region_of_app_server(self, app: str) -> str | None:
        """Return a web server's region, which is assigned round-robin, or None if the
        topology has only one site.
        """
        regions = self.web_regions
        number = int(app.removeprefix("app"))
        return regions[(number - 1) % len(regions)] if regions else None

    def sized_for_machine_cores(self, cores: int) -> Topology:
        """Return this topology for a machine with `cores` cores, which all its web
        servers share. A topology that is pinned to single cores is not affected.
        """
        if self.is_cpu_pinned:
            return self
        return self.sized_for_cpu_quota(max(2, cores) / self.app_server_count)

    def sized_for_cpu_quota(self, cores: float) -> Topology:
        """Return this topology for web servers that may each use `cores` cores, which
        can be a fraction. A worker is one event loop, so it can use one core.
        """
        web = replace(self.web_sizing, worker_count=math.ceil(cores))
        # One spare server's connections allow for scaling out by command.
        workers = web.worker_count * (self.app_server_count + self.has_load_balancer)
        min_connections = (
            self.database_sizing.max_connections if self.has_load_balancer else 0
        )
        connections = max(min_connections, _max_connections_for_workers(workers))
        database = replace(self.database_sizing, max_connections=connections)
        return replace(
            self, web_sizing=web, database_sizing=database, is_cpu_pinned=False
        )

    def sized_for_custom_app(self, instances: int) -> Topology:
        """Return this topology for up to `instances` copies of a user's service, whose
        connection pools have unknown sizes.
        """
        min_connections = (
            _max_connections_for_workers(0) + instances * CUSTOM_APP_DB_CONNECTIONS
        )
        connections = max(min_connections, self.database_sizing.max_connections)
        database = replace(self.database_sizing, max_connections=connections)
        return replace(self, database_sizing=database, runs_custom_app=True)

    def with_balancers(self, count: int | None) -> Topology:
        """Return a copy with `count` load balancers, or this topology if `count` is
        None. Raises UsageError for an unsupported count.
        """
        if count is None or (self.has_load_balancer and count == self.balancer_count):
            return self
        if not self.is_scalable or self.dns_regions:
            raise UsageError(
                "--balancers is for horizontal, replicated, redundant and cached"
            )
        if not 1 <= count <= MAX_BALANCERS:
            raise UsageError(f"--balancers must be 1 or {MAX_BALANCERS}, not {count}")
        return replace(self, balancer_count=count)

    def check_counts(
        self, servers: int | None, replicas: int | None, autoscale: int | None = None
    ) -> None:
        """Raise UsageError unless the topology can have these numbers of web servers
        and standbys. None stands for its default.
        """
        if autoscale is not None and not self.is_scalable:
            raise UsageError(f"--autoscale: {self.name} cannot add web servers")
        apps, standbys = self.app_server_count, self.replica_count
        app_range = (1, MAX_APP_SERVERS) if self.is_scalable else (apps, apps)
        has_choice = standbys and self.is_scalable
        standby_range = (2, MAX_DATABASE_REPLICAS) if has_choice else (standbys,) * 2
        for flag, value, (low, high) in (
            ("--servers", servers, app_range),
            ("--replicas", replicas, standby_range),
            ("--autoscale", autoscale, (servers or apps, MAX_APP_SERVERS)),
        ):
            if value is not None and not low <= value <= high:
                allowed = f"between {low} and {high}" if low < high else str(low)
                raise UsageError(
                    f"{flag} of the topology {self.name} must be {allowed}, not {value}"
                )


def _available_core_count() -> int:
    if not hasattr(os, "sched_getaffinity"):  # macOS has no CPU affinity.
        return max(2, os.cpu_count() or 1)
    return max(2, len(os.sched_getaffinity(0)))


def _max_connections_for_workers(count: int) -> int:
    """Return PostgreSQL's `max_connections` setting for `count` web worker processes,
    including spare connections for administration.
    """
    size = WebServerSizing()
    return 25 + count * (size.db_pool_size + size.pool_size_for_reads_on_primary)


HORIZONTAL_TOPOLOGY = Topology(
    "horizontal",
    "several web servers behind a load balancer; the balancer and the database are "
    "still single points of failure",
    WebServerSizing(),
    DatabaseServerSizing(max_connections=250),
    app_server_count=2,
    has_load_balancer=True,
)
REPLICATED_TOPOLOGY = replace(
    HORIZONTAL_TOPOLOGY,
    name="replicated",
    description="a primary and two standbys under Patroni; only the load balancer is "
    "still a single point of failure",
    replica_count=2,
)
REDUNDANT_TOPOLOGY = replace(
    REPLICATED_TOPOLOGY,
    name="redundant",
    description="two load balancers in front of the replicated shop; clients fail "
    "over to the other address, so no single point of failure is left",
    balancer_count=2,
)
MULTI_REGION_TOPOLOGY = replace(
    REDUNDANT_TOPOLOGY,
    name="multi-region",
    description="a balancer, web servers and a database node in each of two regions, a "
    "third node elsewhere, and DNS failover; the shop survives a region outage",
    web_regions=("eu", "us"),
)
TOPOLOGY_WITH_CACHE = replace(
    REPLICATED_TOPOLOGY,
    name="cached",
    description="a cache in front of the database; reads need fewer queries, and a "
    "cache failure only makes them slower",
    has_cache=True,
)
CDN_TOPOLOGY = replace(
    TOPOLOGY_WITH_CACHE,
    name="cdn",
    description="edge caches near the clients, chosen by DNS; browsing survives the "
    "failure of an edge, a name server or even the origin",
    edge_regions=("eu", "us", "ap"),
)
RUNGS = {
    topology.name: topology
    for topology in (
        Topology(
            "single",
            "one server; the simplest topology, and a single point of failure",
            WebServerSizing(worker_count=_available_core_count()),
            DatabaseServerSizing(
                max_connections=_max_connections_for_workers(_available_core_count())
            ),
            is_single_machine=True,
        ),
        Topology(
            "database",
            "two small servers; a web server crash loses no data, but both are "
            "single points of failure",
            WebServerSizing(),
            DatabaseServerSizing(),
            is_cpu_pinned=True,
        ),
        Topology(
            "vertical",
            "bigger servers; they scale only up to a limit, and both are still "
            "single points of failure",
            WebServerSizing(worker_count=_available_core_count()),
            DatabaseServerSizing(
                shared_buffers_mb=512,
                work_mem_mb=16,
                wal_buffers_mb=16,
                max_connections=_max_connections_for_workers(_available_core_count()),
            ),
        ),
        HORIZONTAL_TOPOLOGY,
        REPLICATED_TOPOLOGY,
        TOPOLOGY_WITH_CACHE,
        CDN_TOPOLOGY,
        REDUNDANT_TOPOLOGY,
        MULTI_REGION_TOPOLOGY,
        replace(
            TOPOLOGY_WITH_CACHE,
            name="three-servers",
            description="three machines that each run a load balancer, a web server "
            "and PostgreSQL; clients fail over, so any one machine may be lost",
            app_server_count=3,
            balancer_count=3,
            has_shared_machines=True,
        ),
    )
}
"""The centralized topologies by name."""


def find_topology(name: str) -> Topology:
    """Return the topology called `name`, or raise a UsageError that lists all names."""
    if name not in RUNGS:
        suggestion = did_you_mean_hint(name, RUNGS)
        suggestion = "" if suggestion.startswith("known") else f"; {suggestion}"
        raise UsageError(
            f"there is no topology '{name}'; there are {', '.join(RUNGS)}{suggestion}"
        )
    return RUNGS[name]


def check_can_use_existing_database(rung: Topology) -> None:
    """Raise UsageError if the topology cannot use an existing PostgreSQL server."""
    if rung.replica_count or rung.is_single_machine:
        raise UsageError(
            "--database-dsn is for topologies with one separate database server: "
            "database, vertical, horizontal"
        )
