"""Builds a topology's components: databases, web tier, load balancers and edge caches.

Only the endpoints are public. Everything else is bound to private addresses.
"""

import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.metadata import version
from pathlib import Path

from chandlery.central_baseline.backup.component import build_backup_components
from chandlery.central_baseline.composition.addressing import (
    ListenAddresses,
    listen_url,
    load_listen_addresses,
)
from chandlery.central_baseline.composition.databases import (
    DatabaseTier,
    build_patroni_cluster,
    build_single_database,
    build_tier_for_existing_database,
    has_encrypted_addresses,
    install_shop,
)
from chandlery.central_baseline.composition.detection import derive_detection_timeouts
from chandlery.central_baseline.composition.programs import provide_programs
from chandlery.central_baseline.composition.service import HEALTH_PATH, CustomAppTier
from chandlery.central_baseline.composition.web_tier import (
    Autoscaler,
    EdgeTier,
    LoadBalancedWebTier,
    ScalingRule,
    WebTier,
    build_balanced_tier,
    build_edge_tier,
    build_regional_dns,
    edge_hosts,
)
from chandlery.central_baseline.config import (
    DeploymentSecrets,
    DeploymentSettings,
    DirectoryLayout,
    split_custom_app_command,
)
from chandlery.central_baseline.db.database import STATEMENT_ERROR_TYPES
from chandlery.central_baseline.delivery_keys import KEY_FILE
from chandlery.central_baseline.errors import UnsafeOperationError
from chandlery.central_baseline.rungs import (
    Topology,
    check_can_use_existing_database,
    find_topology,
)
from chandlery.central_baseline.servers.caches import ValkeyServer
from chandlery.central_baseline.supervisor import (
    ComponentRegistry,
    DeploymentPlan,
    LinkBetweenServers,
    PublicEndpoint,
    ServerScaler,
)
from chandlery.common.processes.children import ProcessStartError
from chandlery.common.processes.component import Component, ServerProcess
from chandlery.common.redaction import format_redacted_error

THREAD_SIBLINGS_PATH = "/sys/devices/system/cpu/cpu{}/topology/thread_siblings_list"
ROLES_ON_A_MACHINE = ("database", "cache", "web", "balancer")

PeriodicTask = Callable[[ComponentRegistry], Awaitable[None]]
PublicListeners = Mapping[str, tuple[str, int]]


def build_deployment_plan(
    settings: DeploymentSettings, layout: DirectoryLayout
) -> DeploymentPlan:
    """Build the `DeploymentPlan` that lists the servers for `chandlery central up` to
    start. This function does not start them.
    """
    settings.validate()
    topology = find_topology(settings.rung).with_balancers(settings.balancers)
    addressing = load_listen_addresses(topology, settings.host)
    secrets = layout.secrets(addressing.cluster_placement)
    key_file = layout.folder / KEY_FILE
    is_first_start = not (key_file.exists() or layout.admin_config_file.exists())
    entry_points = addressing.public_listeners(topology, settings.port)
    _, port = next(iter(entry_points.values()))
    topology = _scale_topology_to_cores(topology, settings, addressing)
    software = _software_info(settings, topology)
    detection = derive_detection_timeouts(topology, settings.detection_s)
    if summary := detection.describe(topology):
        software["failure detection"] = summary
    database = _build_database(settings, topology, layout, secrets, addressing)
    web_cores = _choose_core_to_pin(0) if topology.is_cpu_pinned else None
    cache = None
    if topology.has_cache:
        cache = _build_cache_server(topology, layout, secrets, addressing)
    cache_address = cache.client_address if cache is not None else None
    tier_args = topology, layout, secrets, database, web_cores, cache_address, detection
    tier = WebTier(*tier_args)
    if settings.service is not None:
        tier = CustomAppTier(
            *tier_args,
            command_args=split_custom_app_command(settings.service),
            folder=Path(settings.service_dir or "").absolute(),
            custom_app_health_path=settings.service_health or HEALTH_PATH,
            settings=settings,
        )
    tier.public_origins = _list_failover_urls(topology, entry_points, port)
    tier.listen_addresses = addressing
    tier.trusted_proxies = tuple(settings.trusted_proxies)
    graph = _build_server_graph(settings, topology, tier, entry_points)
    if cache is not None:
        graph.parallel_startup_groups.append([[Component("cache", "cache", [cache])]])
    if topology.has_shared_machines:
        graph = _share_machines(graph, tier)
    endpoints = [
        PublicEndpoint(listen_url(*address), topology.machine_of(name))
        for name, address in entry_points.items()
    ]
    edges = _add_edges_and_name_servers(graph, tier, port)
    plan = DeploymentPlan(
        rung=topology.name,
        parallel_startup_groups=_local_startup_groups(
            graph.parallel_startup_groups, addressing
        ),
        endpoints=endpoints + edges.endpoints,
        network_links=graph.network_links + edges.network_links,
        durability_description=database.durability_text,
        software_versions=software,
        scaler_by_role=graph.scalers,
        periodic_tasks=graph.periodic_tasks,
        admin_config=_build_admin_config(tier, edges, settings.dcs),
    )
    servers = database.address_by_component
    # The archiver runs beside the first database. As the first group, it stops last.
    holder = "server" if topology.is_single_machine else next(iter(servers))
    if database.components and addressing.is_component_local(holder):
        backup = build_backup_components(settings, layout, servers.values())
        if backup:
            plan.parallel_startup_groups = [[backup], *plan.parallel_startup_groups]
    # If the shop has several hosts, the benchmark waits until it serves.
    if not addressing.cluster_placement:
        plan.readiness_check = tier.is_serving
        plan.readiness_problem = lambda: tier.serving_problem
    plan.pre_start_hook = partial(
        _install_shop_on_existing_server,
        plan,
        settings,
        secrets,
        key_file if is_first_start else None,
    )
    return plan


def _local_startup_groups(
    groups: list[list[list[Component]]], addressing: ListenAddresses
) -> list[list[list[Component]]]:
    """Return the startup groups with only the components that run on this host."""
    return [
        [[c for c in stage if addressing.is_component_local(c.name)] for stage in group]
        for group in groups
    ]


def _build_admin_config(tier: WebTier, edges: EdgeTier, dcs: str) -> dict[str, object]:
    """Return the content of admin.json."""
    database = tier.database
    addressing = tier.listen_addresses
    cluster: dict[str, object] = {
        "agents": database.patroni_urls,
        "dcs": dcs,
        "leader_lease_s": tier.detection_timeouts.leader_lease_duration_s,
    }
    if tier.topology.runs_custom_app and not addressing.cluster_placement:
        cluster["database_proxy_ports"] = database.proxy_ports
    return {
        "token": tier.secrets.admin_token,
        "urls": tier.admin_urls,
        "dsn": database.audit_dsn,
        **({"cache": tier.cache_address} if tier.cache_address else {}),
        **({"service": True} if tier.topology.runs_custom_app else {}),
        **(cluster if database.patroni_urls else {}),
        **({"dns": edges.dns_admin_config} if edges.dns_admin_config else {}),
        **(
            {"access_key": addressing.password_if_multi_host("access")}
            if addressing.cluster_placement
            else {}
        ),
    }


def _add_edges_and_name_servers(
    graph: _ServerGraph, tier: WebTier, port: int
) -> EdgeTier:
    """Add the topology's edge caches and name servers, if any, to the start order."""
    topology = tier.topology
    edges = EdgeTier()
    if topology.edge_regions:
        edges = build_edge_tier(tier, port)
        graph.parallel_startup_groups.append([edges.edges, edges.name_servers])
    elif topology.web_regions:
        edges = build_regional_dns(tier.layout, topology, port, tier.detection_timeouts)
        graph.parallel_startup_groups.append([edges.name_servers])
    return edges


def _scale_topology_to_cores(
    topology: Topology, settings: DeploymentSettings, addressing: ListenAddresses
) -> Topology:
    """Return the topology with as many web workers as its servers have cores."""
    max_servers = settings.autoscale or settings.servers or topology.app_server_count
    largest = replace(topology, app_server_count=max_servers)
    if settings.cores is not None:
        largest = largest.sized_for_cpu_quota(settings.cores)
        web = largest.web_sizing.scaled_to_cores(settings.cores)
        web = web.shared_among(max_servers)
        largest = replace(
            largest, web_sizing=web, haproxy_thread_count=web.worker_count
        )
    elif not addressing.cluster_placement:
        largest = largest.sized_for_machine_cores(len(os.sched_getaffinity(0)))
    elif topology.has_load_balancer:
        # Every host must compute the same size, because it sets `max_connections`.
        hosts = [addressing.private_address(f"app{n + 1}") for n in range(max_servers)]
        shares = (
            addressing.cluster_placement.cores[host] / hosts.count(host)
            for host in hosts
        )
        largest = largest.sized_for_cpu_quota(min(shares))
    else:
        host = addressing.private_address(
            "server" if topology.is_single_machine else "app1"
        )
        largest = largest.sized_for_machine_cores(
            addressing.cluster_placement.cores[host]
        )
    if settings.service is not None:
        pools_per_server = 1 if settings.service_worker is None else 2
        largest = largest.sized_for_custom_app(max_servers * pools_per_server)
    return replace(largest, app_server_count=topology.app_server_count)


def _build_database(
    settings: DeploymentSettings,
    topology: Topology,
    layout: DirectoryLayout,
    secrets: DeploymentSecrets,
    addressing: ListenAddresses,
) -> DatabaseTier:
    if settings.database_dsn is not None:
        check_can_use_existing_database(topology)
        return build_tier_for_existing_database(
            settings.database_dsn, secrets, settings.database_names
        )
    if topology.replica_count:
        detection = derive_detection_timeouts(topology, settings.detection_s)
        return build_patroni_cluster(
            topology, layout, secrets, settings, detection, addressing
        )
    return build_single_database(
        topology,
        layout,
        secrets,
        _choose_core_to_pin(1) if topology.is_cpu_pinned else None,
        addressing,
    )


def _list_failover_urls(
    topology: Topology, entry_points: PublicListeners, port: int
) -> tuple[str, ...]:
    """Return the shop's public base URLs, between which the browser can fail over.

    The result is empty if the shop has only one public URL.
    """
    edges = ((host, port) for host in edge_hosts(topology.edge_regions).values())
    urls = tuple(listen_url(*addr) for addr in (*entry_points.values(), *edges))
    return urls if len(urls) > 1 else ()


@dataclass
class _ServerGraph:
    """The servers of a shop deployment, their start order, and the network connections
    between them.
    """

    parallel_startup_groups: list[list[list[Component]]]
    network_links: list[LinkBetweenServers]
    scalers: dict[str, ServerScaler]
    periodic_tasks: list[PeriodicTask] = field(default_factory=list)


def _build_server_graph(
    settings: DeploymentSettings,
    topology: Topology,
    tier: WebTier,
    entry_points: PublicListeners,
) -> _ServerGraph:
    database = tier.database
    _, port = next(iter(entry_points.values()))
    if topology.is_single_machine:
        servers = [*database.servers, *tier.build_processes("server", port)]
        return _ServerGraph(
            [[[tier.group_processes_into_component("server", "server", servers)]]],
            [],
            {},
        )
    if not topology.has_load_balancer:
        app = tier.build_app_server("app1", port)
        links = _app_to_database_links([app], database)
        return _ServerGraph([[database.components], [[app]]], links, {})
    count = (
        settings.servers if settings.servers is not None else topology.app_server_count
    )
    balanced = build_balanced_tier(tier, count, port, entry_points)
    links = [
        LinkBetweenServers(balancer.name, name, address)
        for balancer in balanced.balancers
        for name, address in balanced.app_addresses.items()
    ]
    return _ServerGraph(
        [
            [database.components],
            [*tier.split_into_startup_stages(balanced.app_servers), balanced.balancers],
        ],
        links + _app_to_database_links(balanced.app_servers, database),
        {"web": balanced.scaler},
        _autoscaler_tasks(settings, count, balanced, tier.layout),
    )


def _share_machines(graph: _ServerGraph, tier: WebTier) -> _ServerGraph:
    """Return the graph with one component per machine, whose processes start in the
    order of their roles, and fail together.
    """
    machine_of = tier.topology.machine_of
    groups = graph.parallel_startup_groups
    servers = [server for group in groups for stage in group for server in stage]
    processes: dict[str, list[ServerProcess]] = defaultdict(list)
    for server in sorted(servers, key=lambda one: ROLES_ON_A_MACHINE.index(one.role)):
        processes[machine_of(server.name)] += server.server_processes
    machines = [
        tier.group_processes_into_component(name, "database", own)
        for name, own in processes.items()
    ]
    links = [
        replace(link, source=machine_of(link.source), target=machine_of(link.target))
        for link in graph.network_links
        if machine_of(link.source) != machine_of(link.target)
    ]
    return _ServerGraph([[machines]], links, {})


def _build_cache_server(
    topology: Topology,
    layout: DirectoryLayout,
    secrets: DeploymentSecrets,
    addressing: ListenAddresses,
) -> ValkeyServer:
    listen = None
    password = addressing.password_if_multi_host("cache")
    if topology.runs_custom_app:
        password = secrets.shop
    elif topology.has_shared_machines:
        # Unlike a Unix socket, a port becomes silent when its machine is lost.
        password = password or secrets.admin_token
    if password:
        port = addressing.allocate_ports("cache", 1)[0]
        listen = addressing.private_address("cache"), port
    return ValkeyServer(
        layout.runtime_dir / "cache", layout.log_file("cache"), listen, password
    )


def _autoscaler_tasks(
    settings: DeploymentSettings,
    count: int,
    balanced: LoadBalancedWebTier,
    layout: DirectoryLayout,
) -> list[PeriodicTask]:
    if settings.autoscale is None:
        return []
    rule = ScalingRule(count, settings.autoscale)
    usage_log = layout.log_file("server-hours")
    return [
        Autoscaler(
            rule, balanced.balancer_client, balanced.scaler, usage_log
        ).adjust_to_load
    ]


def _app_to_database_links(
    apps: list[Component], database: DatabaseTier
) -> list[LinkBetweenServers]:
    return [
        LinkBetweenServers(app.name, name, address)
        for app in apps
        for name, address in database.address_by_component.items()
    ]


async def _install_shop_on_existing_server(
    plan: DeploymentPlan,
    settings: DeploymentSettings,
    secrets: DeploymentSecrets,
    new_key_file: Path | None = None,
) -> None:
    """Install the shop on the user's existing PostgreSQL server, if there is one.

    The server's version and durability settings are recorded in `plan`. `new_key_file`
    is the delivery key, if this start has generated it. That key is kept only if the
    shop has no addresses that need another one.
    """
    if settings.database_dsn is None:
        return
    location = settings.database_dsn, secrets, settings.database_names
    try:
        result = await install_shop(*location)
        if new_key_file and await has_encrypted_addresses(*location):
            raise UnsafeOperationError(
                "the database holds addresses that only the shop's delivery key opens: "
                f"copy {KEY_FILE} from its former directory to {new_key_file}, and "
                "repeat the command"
            )
        new_key_file = None
    except STATEMENT_ERROR_TYPES as error:
        reason = format_redacted_error(error)
        raise ProcessStartError(
            f"the existing database cannot be used: {reason}"
        ) from None
    finally:
        if new_key_file is not None:
            new_key_file.unlink(missing_ok=True)
    server = result.postgres_server_info
    values = (f"{name} = {value}" for name, value in server.settings.items() if value)
    plan.durability_description += f", with {', '.join(values)}"
    plan.software_versions = {
        **plan.software_versions,
        "postgresql": server.version,
        "database": "an existing server, whose CPU time is not measured",
    }


def _software_info(settings: DeploymentSettings, topology: Topology) -> dict[str, str]:
    all_cores = len(os.sched_getaffinity(0))
    software = {"cores": f"all {all_cores}"}
    if settings.cores is not None:
        software["cores"] = f"sized for {settings.cores:g} per server"
    elif topology.is_cpu_pinned:
        software["cores"] = "1 each for web and database"
    software |= provide_programs(settings)
    if topology.replica_count:
        software["patroni"] = version("patroni")
    return software


def _choose_core_to_pin(number: int) -> frozenset[int]:
    """Return one hardware thread of the `number`-th physical core. On many machines,
    threads 0 and 1 belong to the same core.
    """
    threads = sorted(os.sched_getaffinity(0))
    first_thread_by_core: dict[str, int] = {}
    for thread in threads:
        siblings = Path(THREAD_SIBLINGS_PATH.format(thread))
        core = siblings.read_text() if siblings.exists() else str(thread)
        first_thread_by_core.setdefault(core, thread)
    if len(first_thread_by_core) > 1:
        threads = list(first_thread_by_core.values())
    return frozenset({threads[number % len(threads)]})
