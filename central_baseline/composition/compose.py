"""Builds a topology's components: databases, web tier, load balancers and edge caches.

Only the endpoints are public. Everything else is bound to private addresses.
"""

import os
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.metadata import version
from pathlib import Path

from chandlery.central_baseline.composition.addressing import Addressing, url_of
from chandlery.central_baseline.composition.databases import (
    DatabasePart,
    elected_cluster,
    existing_database,
    install_shop,
    one_database,
)
from chandlery.central_baseline.composition.detection import detection_for
from chandlery.central_baseline.composition.service import HEALTH_PATH, ServiceTier
from chandlery.central_baseline.composition.web_tier import (
    Autoscaler,
    BalancedTier,
    EdgePart,
    ScalingRule,
    WebTier,
    balanced_tier,
    edge_hosts,
    edge_part,
    regional_dns,
)
from chandlery.central_baseline.config import Layout, Secrets, Settings, service_words
from chandlery.central_baseline.db.database import STATEMENT_FAILURES
from chandlery.central_baseline.errors import StartError
from chandlery.central_baseline.rungs import Rung, check_has_one_database, rung_named
from chandlery.central_baseline.servers.binaries import (
    HAPROXY,
    NGINX,
    POSTGRES,
    VALKEY,
    data_folders,
    find,
    version_of,
)
from chandlery.central_baseline.servers.caches import ValkeyServer
from chandlery.central_baseline.supervisor import Endpoint, Fleet, Link, Plan, Scaler
from chandlery.common.processes.component import Component
from chandlery.common.processes.placement import placement_here
from chandlery.common.showing import shown_error

PeriodicTask = Callable[[Fleet], Awaitable[None]]
Entrances = Mapping[str, tuple[str, int]]


def compose(settings: Settings, layout: Layout) -> Plan:
    """Build the `Plan` that lists the servers for `chandlery central up` to start. This
    function does not start them.
    """
    settings.check()
    where = Addressing(settings.host, placement_here())
    rung = rung_named(settings.rung).with_balancers(settings.balancers)
    secrets = layout.secrets(where.spread)
    entrances = where.entrances(rung, settings.port)
    _, port = next(iter(entrances.values()))
    rung = _sized(rung, settings, where)
    software = _software(settings, rung)
    detection = detection_for(rung, settings.detection_s)
    if said := detection.said_of(rung):
        software["failure detection"] = said
    database = _database(settings, rung, layout, secrets, where)
    web_cores = _core(0) if rung.pinned else None
    cache = _cache(layout, where) if rung.cached else None
    cache_address = cache.client_address if cache is not None else None
    parts = rung, layout, secrets, database, web_cores, cache_address, detection
    tier = WebTier(*parts)
    if settings.service is not None:
        tier = ServiceTier(
            *parts,
            words=service_words(settings.service),
            folder=Path(settings.service_dir or "").absolute(),
            service_health=settings.service_health or HEALTH_PATH,
        )
    tier.origins, tier.where = _origins(rung, entrances, port), where
    shape = _shape(settings, rung, tier, entrances)
    if cache is not None:
        shape.start_groups.append([[Component("cache", "cache", [cache])]])
    endpoints = [Endpoint(url_of(*at), name) for name, at in entrances.items()]
    edges = _add_edges(shape, tier, port)
    plan = Plan(
        rung=rung.name,
        start_groups=[
            [[part for part in stage if where.is_here(part.name)] for stage in group]
            for group in shape.start_groups
        ],
        endpoints=endpoints + edges.endpoints,
        links=shape.links + edges.links,
        durability=database.durability,
        software=software,
        scalers=shape.scalers,
        background=shape.background,
        admin=_admin(tier, edges),
    )
    # If the shop has several hosts, the benchmark waits until it serves.
    if not where.spread:
        plan.is_serving = tier.is_serving
    plan.before = partial(_install, plan, settings, secrets)
    return plan


def _admin(tier: WebTier, edges: EdgePart) -> dict[str, object]:
    """Return the content of admin.json."""
    database, where = tier.database, tier.where
    return {
        "token": tier.secrets.admin_token,
        "urls": tier.admin_urls,
        "dsn": database.audit_dsn,
        **({"service": True} if tier.rung.runs_service else {}),
        **({"agents": database.agents} if database.agents else {}),
        **({"dns": edges.addresses} if edges.addresses else {}),
        **({"access_key": where.password("access")} if where.spread else {}),
    }


def _add_edges(shape: "_Shape", tier: WebTier, port: int) -> EdgePart:
    """Add the topology's edge caches and name servers, if any, to the start order."""
    rung, edges = tier.rung, EdgePart()
    if rung.regions:
        edges = edge_part(tier.layout, rung.regions, port, tier.detection)
        shape.start_groups.append([edges.edges, edges.name_servers])
    elif rung.web_regions:
        edges = regional_dns(tier.layout, rung, port, tier.detection)
        shape.start_groups.append([edges.name_servers])
    return edges


def _sized(rung: Rung, settings: Settings, where: Addressing) -> Rung:
    """Return the topology with as many web workers as its servers have cores."""
    most = settings.autoscale or settings.servers or rung.servers
    largest = replace(rung, servers=most)
    if settings.cores is not None:
        largest = largest.with_allowance(settings.cores)
        web = largest.web.within(settings.cores)
        largest = replace(largest, web=web, proxy_threads=web.workers)
    elif not where.spread:
        largest = largest.with_cores(len(os.sched_getaffinity(0)))
    elif rung.balanced:
        # Every host must compute the same size, because it sets `max_connections`.
        hosts = [where.private(f"app{n + 1}") for n in range(most)]
        shares = (where.spread.cores[host] / hosts.count(host) for host in hosts)
        largest = largest.with_allowance(min(shares))
    else:
        host = where.private("server" if rung.together else "app1")
        largest = largest.with_cores(where.spread.cores[host])
    if settings.service is not None:
        largest = largest.for_service(most)
    return replace(largest, servers=rung.servers)


def _database(
    settings: Settings, rung: Rung, layout: Layout, secrets: Secrets, where: Addressing
) -> DatabasePart:
    if settings.database_dsn is not None:
        check_has_one_database(rung)
        return existing_database(settings.database_dsn, secrets, settings.names)
    if rung.replicas:
        detection = detection_for(rung, settings.detection_s)
        return elected_cluster(rung, layout, secrets, settings, detection, where)
    return one_database(rung, layout, secrets, _core(1) if rung.pinned else None, where)


def _origins(rung: Rung, entrances: Entrances, port: int) -> tuple[str, ...]:
    """Return the shop's public base URLs, between which the browser can fail over.

    The result is empty if the shop has only one public URL.
    """
    edges = ((host, port) for host in edge_hosts(rung.regions).values())
    urls = tuple(url_of(*at) for at in (*entrances.values(), *edges))
    return urls if len(urls) > 1 else ()


@dataclass
class _Shape:
    """The servers of a shop deployment, their start order, and the network connections
    between them.
    """

    start_groups: list[list[list[Component]]]
    links: list[Link]
    scalers: dict[str, Scaler]
    background: list[PeriodicTask] = field(default_factory=list)


def _shape(
    settings: Settings, rung: Rung, tier: WebTier, entrances: Entrances
) -> _Shape:
    database = tier.database
    _, port = next(iter(entrances.values()))
    if rung.together:
        servers = [*database.servers, *tier.servers("server", port)]
        return _Shape([[[tier.assemble("server", "server", servers)]]], [], {})
    if not rung.balanced:
        app = tier.component("app1", port)
        links = _database_links([app], database)
        return _Shape([[database.components], [[app]]], links, {})
    count = settings.servers if settings.servers is not None else rung.servers
    balanced = balanced_tier(tier, count, port, entrances)
    links = [
        Link(balancer.name, name, at)
        for balancer in balanced.balancers
        for name, at in balanced.members.items()
    ]
    return _Shape(
        [
            [database.components],
            [*tier.start_stages(balanced.apps), balanced.balancers],
        ],
        links + _database_links(balanced.apps, database),
        {"web": balanced.scaler},
        _background_tasks(settings, count, balanced, tier.layout),
    )


def _cache(layout: Layout, where: Addressing) -> ValkeyServer:
    listen = None
    if where.spread:
        listen = where.private("cache"), where.ports("cache", 1)[0]
    password = where.password("cache")
    return ValkeyServer(layout.run / "cache", layout.log("cache"), listen, password)


def _background_tasks(
    settings: Settings, count: int, balanced: BalancedTier, layout: Layout
) -> list[PeriodicTask]:
    if settings.autoscale is None:
        return []
    rule = ScalingRule(count, settings.autoscale)
    bill = layout.log("server-hours")
    return [Autoscaler(rule, balanced.runtime, balanced.scaler, bill).look]


def _database_links(apps: list[Component], database: DatabasePart) -> list[Link]:
    return [
        Link(app.name, name, at)
        for app in apps
        for name, at in database.addresses.items()
    ]


async def _install(plan: Plan, settings: Settings, secrets: Secrets) -> None:
    """Install the shop on the user's existing PostgreSQL server, if there is one.

    The server's version and durability settings are recorded in `plan`.
    """
    if settings.database_dsn is None:
        return
    try:
        installed = await install_shop(settings.database_dsn, secrets, settings.names)
    except STATEMENT_FAILURES as error:
        reason = shown_error(error)
        raise StartError(f"the existing database cannot be used: {reason}") from None
    server = installed.server
    values = (f"{name} = {value}" for name, value in server.settings.items() if value)
    plan.durability += f", with {', '.join(values)}"
    plan.software = {
        **plan.software,
        "postgresql": server.version,
        "database": "an existing server, whose CPU time is not measured",
    }
    plan.admin = {**plan.admin, "pooled": server.is_pooled}


def _software(settings: Settings, rung: Rung) -> dict[str, str]:
    all_cores = len(os.sched_getaffinity(0))
    found = {"cores": f"all {all_cores}"}
    if settings.cores is not None:
        found["cores"] = f"sized for {settings.cores:g} per server"
    elif rung.pinned:
        found["cores"] = "1 each for web and database"
    if settings.database_dsn is None:
        found["postgresql"] = version_of(find(POSTGRES, data_folders(settings.folder)))
    if rung.replicas:
        found["patroni"] = version("patroni")
    if rung.cached:
        found["valkey"] = version_of(find(VALKEY))
    if rung.regions:
        found["nginx"] = version_of(find(NGINX))
    if rung.balanced:
        found["haproxy"] = version_of(find(HAPROXY))
    return found


def _core(number: int) -> frozenset[int]:
    cores = sorted(os.sched_getaffinity(0))
    return frozenset({cores[number % len(cores)]})
