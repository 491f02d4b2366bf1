"""Builds the customer-facing servers of a shop deployment: web servers, load balancers,
regional edge caches and name servers.

Web servers and name servers are Python programs of this package, and each reads its
settings from a file. Customers' delivery addresses are encrypted in the browser. The
private key stays in the deployment's directory, readable only by its owner. No server
needs that key, but the addresses cannot be decrypted without it.

Web servers behind a load balancer can be added and removed without failing a request,
either on command or by the autoscaler. A new server is started and then added to the
balancer. To scale in, the newest server is drained and then stopped.

The autoscaler uses the algorithm of the Kubernetes HorizontalPodAutoscaler: desired
servers = ceil(servers x load per server / target load). It ignores small deviations
from the target. It scales out immediately, at most doubling the number of servers. It
never scales in below the highest number that was desired during a recent time window.
The load is HAProxy's average number of active and queued requests.

By default, all IP addresses are on loopback (see addressing.py). Edge caches use
127.0.1.N, a second load balancer uses 127.0.2.1, and the customers of region N use
127.N.0.0/16. There is no latency between regions unless it is injected.

Source: kubernetes.io, "Horizontal Pod Autoscaling", algorithm details.
"""

import asyncio
import json
import math
import os
import re
import signal
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp

from chandlery.central_baseline.addresses import derive_edge_key, fetch_http_status
from chandlery.central_baseline.composition.addressing import (
    LOOPBACK_ADDRESSES,
    ListenAddresses,
    balancer_hosts,
    listen_url,
)
from chandlery.central_baseline.composition.databases import DatabaseTier
from chandlery.central_baseline.composition.detection import (
    DEFAULT_DETECTION_TIMEOUTS,
    DetectionTimeouts,
)
from chandlery.central_baseline.config import (
    DeploymentSecrets,
    DirectoryLayout,
    read_json_if_exists,
)
from chandlery.central_baseline.delivery_keys import (
    KEY_FILE,
    public_key_for_delivery_addresses,
)
from chandlery.central_baseline.dns import EdgeAddress, ZoneSettings
from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.generated import GeneratedFile, write_generated_files
from chandlery.central_baseline.rungs import MAX_APP_SERVERS, Topology
from chandlery.central_baseline.servers.caches import EdgeServer, EdgeServerSettings
from chandlery.central_baseline.servers.haproxy import (
    APP_SERVER_BACKEND_NAME,
    READ_BACKEND_NAME,
    BalancerDown,
    BalancerServer,
    BalancerSettings,
    HaproxyRuntimeClient,
)
from chandlery.central_baseline.supervisor import (
    ComponentRegistry,
    LinkBetweenServers,
    PublicEndpoint,
    ServerScaler,
)
from chandlery.central_baseline.web.settings import WebSettings
from chandlery.common.dns import resolve_ipv4_addresses
from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from chandlery.common.processes.children import Command
from chandlery.common.processes.component import CommandRunner, Component, ServerProcess
from chandlery.shop_contract.rules.catalogue import DEFAULT_STOREFRONT_INFO


def storefront_config(
    rung: str, durability: str, folder: Path, origins: Sequence[str] = ()
) -> dict[str, Any]:
    """Return the content of the storefront's config.json. `origins` lists the shop's
    public origins if it has more than one.
    """
    return {
        "world": "central",
        "rung": rung,
        "durability": durability,
        "delivery_key": public_key_for_delivery_addresses(folder),
        **DEFAULT_STOREFRONT_INFO,
        **({"entrances": list(origins)} if origins else {}),
    }


class PythonServer:
    """A server from this package that runs as a Python module with a settings file."""

    stop_signal = signal.SIGTERM
    module: str
    cores: frozenset[int] | None = None

    def __init__(
        self, settings: WebSettings | ZoneSettings, file: Path, log: Path
    ) -> None:
        self.address = f"{settings.host}:{settings.port}"
        self._settings_json = asdict(settings)
        self._settings_file = file
        self._log_file = log

    async def prepare(self, run: CommandRunner) -> None:
        """Write the server's settings to a file that only its owner can read, because
        the settings may contain passwords.
        """
        path = self._settings_file
        file = GeneratedFile(json.dumps(self._settings_json, indent=2) + "\n")
        write_generated_files(path.parent, {path.name: file}, is_per_start=True)

    def command(self) -> Command:
        module = f"chandlery.central_baseline.{self.module}"
        argv = (*PYTHON_MODULE_COMMAND, module, str(self._settings_file))
        return Command(argv, cpu_affinity=self.cores, log_path=self._log_file)

    async def after_ready(self) -> None:
        """Hook that runs once the server is ready. Subclasses may override it."""


class WebServer(PythonServer):
    """The shop's web application process, which drains its requests on SIGTERM."""

    module = "web"
    quit_signal = signal.SIGINT
    serves_shop = True

    def __init__(
        self,
        settings: WebSettings,
        folder: Path,
        log: Path,
        name: str = "web",
        cores: frozenset[int] | None = None,
        on_ready: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Create the web server.

        The optional callback `on_ready` is awaited after each start. For example, the
        callback can wait until a load balancer routes requests to this server.
        """
        super().__init__(settings, folder / f"{settings.name}-{name}.json", log)
        self.name = name
        self.settings = settings
        self.cores = cores
        self._on_ready = on_ready
        self._shop_folder = folder.parent

    async def prepare(self, run: CommandRunner) -> None:
        """Write the settings with what a copy changes: the delivery key of its target,
        and the accounts that have moved away from its source.
        """
        moved = read_json_if_exists(DirectoryLayout(self._shop_folder).moved_file)
        self._settings_json["last_moved_account"] = (moved or {}).get("last_account", 0)
        if (self._shop_folder / KEY_FILE).exists():
            key = public_key_for_delivery_addresses(self._shop_folder)
            self._settings_json["page"]["delivery_key"] = key
        await super().prepare(run)

    async def is_ready(self) -> bool:
        """Return True if a request to /health succeeds.

        This check ignores whether the database is reachable, because restarting the web
        server would not fix a database outage.
        """
        # Send the health check to this worker process's private admin port. The public
        # port may be shared by several workers, so a different worker could respond
        # there.
        settings = self.settings
        status = await fetch_http_status(
            settings.admin_host, settings.admin_port, "/health"
        )
        return status == 200

    async def after_ready(self) -> None:
        if self._on_ready is not None:
            await self._on_ready()


class NameServer(PythonServer):
    """An authoritative DNS server for the shop's domain name."""

    name = module = "dns"

    def __init__(self, settings: ZoneSettings, file: Path, log: Path) -> None:
        super().__init__(settings, file, log)
        self._settings = settings

    async def is_ready(self) -> bool:
        """Return True if the server answers DNS queries, whatever the health of the
        edge caches that it points to.
        """
        settings = self._settings
        addresses = await resolve_ipv4_addresses(
            settings.name, [(settings.host, settings.port)]
        )
        return addresses is not None


WaitUntilInRotationCallback = Callable[[str], Awaitable[None]]

# Seconds for which a stopping web server keeps serving requests. The load balancer
# checks its health every half second, and needs two failed checks to stop routing to
# it.
DRAIN_DURATION_S = 1.5
READINESS_REQUEST_TIMEOUT_S = 5.0


@dataclass
class WebTier:
    """Creates the web servers of one topology."""

    topology: Topology
    layout: DirectoryLayout
    secrets: DeploymentSecrets
    database: DatabaseTier
    cores: frozenset[int] | None = None
    cache_address: str | None = None
    detection_timeouts: DetectionTimeouts = DEFAULT_DETECTION_TIMEOUTS
    admin_urls: list[str] = field(default_factory=list)
    # Optional callback, awaited after a web server starts. It waits until the load
    # balancer routes to that server.
    wait_until_in_rotation: WaitUntilInRotationCallback | None = None
    # The shop's public base URLs. Empty if the shop has only one.
    public_origins: tuple[str, ...] = ()
    listen_addresses: ListenAddresses = LOOPBACK_ADDRESSES
    # The path of the health check, if the web servers run a user's service.
    custom_app_health_path: str | None = None
    trusted_proxies: tuple[str, ...] = ()
    # The web server and the error that made `is_serving` return False.
    serving_problem: str = field(default="the web servers are not ready", init=False)
    _name_by_admin_url: dict[str, str] = field(default_factory=dict, init=False)

    def build_processes(self, name: str, port: int) -> list[ServerProcess]:
        """Return the processes that make up one web server.

        These are the web worker processes, which all listen on `port`, and the database
        proxy if there is one.
        """
        access = self.database.connection_setup_for_app_server(name)
        size = self.topology.web_sizing
        durability = self.database.durability_text
        folder = self.layout.folder
        page_config = storefront_config(
            self.topology.name, durability, folder, self.public_origins
        )
        processes: list[ServerProcess] = list(access.sidecars)
        addressing = self.listen_addresses
        for worker, (admin_host, admin_port) in enumerate(
            self._admin_addresses(name), start=1
        ):
            settings = WebSettings(
                name=name,
                host=addressing.private_address(name)
                if self.topology.has_load_balancer
                else addressing.public_address(name),
                port=port,
                admin_host=admin_host,
                admin_port=admin_port,
                admin_token=self.secrets.admin_token,
                primary_dsn=access.primary_dsn,
                connections=size.db_pool_size,
                reading_connections=size.pool_size_for_reads_on_primary,
                drain_s=DRAIN_DURATION_S if self.topology.has_load_balancer else 0.0,
                is_behind_balancer=self.topology.has_load_balancer,
                trusted_proxies=self.trusted_proxies,
                share_port=size.worker_count > 1,
                replica_dsns=self.database.replica_dsns,
                cache_address=self.cache_address,
                page=page_config,
                metrics_need_token=addressing.host != LOOPBACK_HOST,
                access_key=addressing.password_if_multi_host("access") or None,
            )
            log = self.layout.log_file(name)
            worker_name = f"web{worker}"
            on_ready = (
                partial(self.wait_until_in_rotation, name)
                if self.wait_until_in_rotation is not None
                else None
            )
            processes.append(
                WebServer(
                    settings,
                    self.layout.runtime_dir,
                    log,
                    worker_name,
                    self.cores,
                    on_ready,
                )
            )
        return processes

    def _admin_addresses(self, name: str) -> list[tuple[str, int]]:
        """Return the admin address of each worker of a web server, and add those that
        the shop's operator can reach to `admin_urls`.
        """
        host = self.listen_addresses.public_address(name)
        workers = self.topology.web_sizing.worker_count
        if self.listen_addresses.cluster_placement:
            admin_addresses = [(host, self.listen_addresses.allocate_ports(name, 2)[1])]
        else:
            admin_addresses = [(host, port) for port in find_free_ports(workers, host)]
        urls = [listen_url(*address) for address in admin_addresses]
        self.admin_urls += urls
        self._name_by_admin_url |= dict.fromkeys(urls, name)
        return admin_addresses + [
            (LOOPBACK_HOST, port)
            for port in find_free_ports(workers - len(admin_addresses))
        ]

    async def is_serving(self) -> bool:
        """Return True if every web server can reach its database."""
        timeout = aiohttp.ClientTimeout(total=READINESS_REQUEST_TIMEOUT_S)
        async with aiohttp.ClientSession(timeout=timeout) as http:
            for url in self.admin_urls:
                try:
                    async with http.get(f"{url}/ready") as response:
                        if response.status == 200:
                            continue
                        reason = (await response.json()).get("because", response.reason)
                except (aiohttp.ClientError, TimeoutError) as error:
                    reason = str(error) or "it does not respond"
                name = self._name_by_admin_url[url]
                self.serving_problem = (
                    f"{name}: {reason}; log {self.layout.log_file(name)}"
                )
                return False
        return True

    def build_app_server(self, name: str, port: int) -> Component:
        """Build one web server as a `Component`, a group of processes that start, stop
        and fail together.
        """
        return self.group_processes_into_component(
            name, "web", self.build_processes(name, port)
        )

    def group_processes_into_component(
        self, name: str, role: str, servers: list[ServerProcess]
    ) -> Component:
        """Return a component that includes a web server's processes."""
        return Component(name, role, servers)

    def split_into_startup_stages(self, apps: list[Component]) -> list[list[Component]]:
        """Group the web servers into stages that start one after another."""
        return [apps]


APP_NAME_PATTERN = re.compile(r"app(\d+)")

AppServerFactory = Callable[[str, int], Component]


class AllLoadBalancersClient:
    """A client that sends each HAProxy runtime API call to every load balancer.

    Load balancers that are down are skipped. Skipping is safe, because a load balancer
    reads the current list of web servers when it restarts.
    """

    def __init__(self, runtimes: Sequence[HaproxyRuntimeClient]) -> None:
        self._clients = runtimes

    async def stats(self) -> list[dict[str, str]]:
        """Return the statistics rows of all balancers that respond."""
        return [
            row
            for rows in await self._call_each_balancer(HaproxyRuntimeClient.stats)
            for row in rows
        ]

    async def add_server(self, name: str, address: str) -> None:
        await self._call_each_balancer(lambda client: client.add_server(name, address))

    async def wait_until_in_rotation(self, name: str) -> None:
        await self._call_each_balancer(
            lambda client: client.wait_until_in_rotation(name)
        )

    async def remove_server(self, name: str) -> None:
        await self._call_each_balancer(lambda client: client.remove_server(name))

    async def _call_each_balancer[ResultT](
        self, call: Callable[[HaproxyRuntimeClient], Awaitable[ResultT]]
    ) -> list[ResultT]:
        """Call every balancer and return the results of those that respond. Raises
        BalancerDown if none does.
        """
        results = await asyncio.gather(
            *map(call, self._clients), return_exceptions=True
        )
        successes = [r for r in results if not isinstance(r, BaseException)]
        for outcome in results:
            is_skipped = successes and isinstance(outcome, BalancerDown)
            if isinstance(outcome, BaseException) and not is_skipped:
                raise outcome
        return successes


class AppServerScaler:
    """Adds and removes web servers, one at a time."""

    def __init__(
        self,
        members: dict[str, str],
        balancer: HaproxyRuntimeClient | AllLoadBalancersClient,
        make: AppServerFactory,
    ) -> None:
        """Create the scaler.

        `members` maps web server names to addresses. The scaler updates this dict in
        place, so that a restarted load balancer gets the current list of web servers.
        """
        self._app_addresses = members
        self._balancer = balancer
        self._make_server = make
        self._lock = asyncio.Lock()

    async def scale(self, fleet: ComponentRegistry, count: int) -> None:
        """Add or remove web servers until `count` of them receive traffic."""
        if not 1 <= count <= MAX_APP_SERVERS:
            raise UsageError(
                f"there must be between 1 and {MAX_APP_SERVERS} web servers, "
                f"not {count}"
            )
        async with self._lock:
            while len(self._app_addresses) < count:
                await self._add_server(fleet)
            while len(self._app_addresses) > count:
                await self._remove_server(fleet)

    async def _add_server(self, registry: ComponentRegistry) -> None:
        used_numbers = {app_server_number(name) for name in self._app_addresses}
        name = f"app{min(set(range(1, MAX_APP_SERVERS + 2)) - used_numbers)}"
        port = find_free_ports(1)[0]
        component = self._make_server(name, port)
        registry.register(component)
        try:
            await component.start()
            await self._balancer.add_server(name, f"{LOOPBACK_HOST}:{port}")
            await self._balancer.wait_until_in_rotation(name)
        except Exception:
            # The new web server failed to start or to join the load balancer. Stop it,
            # so that it does not keep running unused.
            await registry.stop_and_remove(name)
            raise
        self._app_addresses[name] = f"{LOOPBACK_HOST}:{port}"

    async def _remove_server(self, registry: ComponentRegistry) -> None:
        name = max(self._app_addresses, key=app_server_number)
        await self._balancer.remove_server(name)
        del self._app_addresses[name]
        await registry.stop_and_remove(name)


def app_server_number(name: str) -> int:
    """Return the number in a web server's name, such as 3 for "app3"."""
    match = APP_NAME_PATTERN.fullmatch(name)
    return int(match[1]) if match else 0


WEB_ROLE = "web"


@dataclass(frozen=True)
class ScalingRule:
    """The autoscaler's parameters. `target` is the desired number of active requests
    per server.
    """

    min_servers: int
    max_servers: int
    target: float = 3.0
    tolerated_load_deviation: float = 0.1
    averaging_window_s: float = 3.0  # The load is averaged over this many seconds.
    # The load must stay low this long before servers are removed.
    stabilization_window_s: float = 30.0


class ScalingAlgorithm:
    """The autoscaling algorithm as pure logic, with no clock and no I/O."""

    def __init__(self, rule: ScalingRule) -> None:
        self._rule = rule
        self._load_samples: deque[tuple[float, float]] = deque()
        self._recent_desired_server_counts: deque[tuple[float, int]] = deque()

    def desired_servers(self, now_s: float, servers: int, load: float) -> int:
        """Return the number of servers to run. `load` is the total number of active
        requests.
        """
        rule = self._rule
        self._load_samples.append((now_s, load))
        _drop_samples_older_than(self._load_samples, now_s - rule.averaging_window_s)
        average = sum(value for _, value in self._load_samples) / len(
            self._load_samples
        )
        ratio = average / servers / rule.target
        desired_count = servers
        if abs(ratio - 1.0) > rule.tolerated_load_deviation:
            desired_count = math.ceil(servers * ratio)
        desired_count = min(max(desired_count, rule.min_servers), rule.max_servers)
        self._recent_desired_server_counts.append((now_s, desired_count))
        _drop_samples_older_than(
            self._recent_desired_server_counts, now_s - rule.stabilization_window_s
        )
        if desired_count > servers:
            return min(desired_count, servers * 2)
        return min(
            servers, max(count for _, count in self._recent_desired_server_counts)
        )


def _drop_samples_older_than(
    entries: deque[tuple[float, float]] | deque[tuple[float, int]], start_s: float
) -> None:
    while entries and entries[0][0] < start_s:
        entries.popleft()


def count_servers_and_requests(stats: Sequence[Mapping[str, str]]) -> tuple[int, int]:
    """Return the number of healthy web servers and the number of active or queued
    requests, given the output rows of HAProxy's `show stat` command.
    """
    backends = (APP_SERVER_BACKEND_NAME, READ_BACKEND_NAME)
    rows = [row for row in stats if row["pxname"] in backends]
    servers = [row for row in rows if row["svname"] != "BACKEND"]
    healthy_names = {row["svname"] for row in servers if row["status"].startswith("UP")}
    queued = sum(int(row["qcur"] or 0) for row in rows if row["svname"] == "BACKEND")
    in_flight = sum(int(row["scur"] or 0) for row in servers)
    return len(healthy_names), in_flight + queued


class Autoscaler:
    """Adjusts the number of web servers to the load.

    The process supervisor runs the autoscaler periodically by calling its
    `adjust_to_load` method. The constructor's parameter `scaling_log_path` is the path
    of a log file for the scaling decisions.
    """

    def __init__(
        self,
        rule: ScalingRule,
        balancer: HaproxyRuntimeClient | AllLoadBalancersClient,
        scaler: ServerScaler,
        scaling_log_path: Path,
    ) -> None:
        self._algorithm = ScalingAlgorithm(rule)
        self._balancer = balancer
        self._scaler = scaler
        self._scaling_log_path = scaling_log_path
        self._total_server_uptime_s = 0.0
        self._last_load_check_at_s: float | None = None

    async def adjust_to_load(self, fleet: ComponentRegistry) -> None:
        """Measure the current load, and add or remove web servers to match it.

        Raises ProcessStartError if no load balancer responds.
        """
        now_s = time.monotonic()
        count = sum(c.role == WEB_ROLE for c in fleet.components.values())
        if self._last_load_check_at_s is not None:
            self._total_server_uptime_s += count * (now_s - self._last_load_check_at_s)
        self._last_load_check_at_s = now_s
        _, load = count_servers_and_requests(await self._balancer.stats())
        desired_count = self._algorithm.desired_servers(now_s, count, load)
        if desired_count != count:
            self._log_scaling_decision(count, desired_count, load)
            await self._scaler.scale(fleet, desired_count)

    def _log_scaling_decision(self, count: int, desired_count: int, load: int) -> None:
        line = {
            "at": time.time(),
            "servers": count,
            "wanted": desired_count,
            "load": load,
            "server_seconds": round(self._total_server_uptime_s, 3),
        }
        with self._scaling_log_path.open("a") as file:
            file.write(json.dumps(line) + "\n")


@dataclass
class LoadBalancedWebTier:
    """Web servers and the load balancers in front of them."""

    app_servers: list[Component]
    balancers: list[Component]
    app_addresses: dict[str, str]
    scaler: AppServerScaler
    balancer_client: AllLoadBalancersClient


def build_balanced_tier(
    tier: WebTier,
    count: int,
    public_port: int,
    entrances: Mapping[str, tuple[str, int]] | None = None,
) -> LoadBalancedWebTier:
    """Build `count` web servers and their load balancers. The balancers listen on
    `public_port`, unless `entrances` gives the address and port of each.
    """
    app_addresses: dict[str, str] = {}
    haproxies = {}
    addressing = tier.listen_addresses
    entrances = entrances or addressing.public_listeners(tier.topology, public_port)
    for name, (host, port) in entrances.items():
        folder = tier.layout.runtime_dir / name.replace("balancer", "lb")
        folder.mkdir(exist_ok=True)
        settings = BalancerSettings(
            host,
            port,
            folder,
            tier.layout.log_file(name),
            tier.detection_timeouts.balancer_health_check_timing,
            partial(tier.topology.is_fallback, balancer=name),
            tier.topology.haproxy_thread_count,
            tier.custom_app_health_path,
            tier.topology.requests_per_app_server,
        )
        haproxies[name] = BalancerServer(settings, app_addresses)
    client = AllLoadBalancersClient(
        [haproxy.runtime_api for haproxy in haproxies.values()]
    )
    tier.wait_until_in_rotation = client.wait_until_in_rotation
    apps = []
    for name in (f"app{number}" for number in range(1, count + 1)):
        (port,) = addressing.allocate_ports(name, 1)
        apps.append(tier.build_app_server(name, port))
        app_addresses[name] = f"{addressing.private_address(name)}:{port}"
    return LoadBalancedWebTier(
        apps,
        [Component(name, "balancer", [server]) for name, server in haproxies.items()],
        app_addresses,
        AppServerScaler(app_addresses, client, tier.build_app_server),
        client,
    )


SHOP_DOMAIN = "shop.test"
NAME_SERVER_COUNT = 2
# Each edge cache forwards requests to the origin server. This environment variable
# overrides the origin's address, per edge cache. Its format is
# "edge-eu=host:port,edge-us=host:port".
EDGE_UPSTREAMS_ENV_VAR = "CHANDLERY_EDGE_UPSTREAMS"
# Maps each region to all regions sorted by distance, starting with the region itself.
NEAREST_REGIONS_BY_REGION = {
    "eu": ("eu", "us", "ap"),
    "us": ("us", "eu", "ap"),
    "ap": ("ap", "us", "eu"),
}


@dataclass
class EdgeTier:
    """The edge caches and DNS servers of a deployment, with their public endpoints and
    their network links.
    """

    edges: list[Component] = field(default_factory=list)
    name_servers: list[Component] = field(default_factory=list)
    endpoints: list[PublicEndpoint] = field(default_factory=list)
    network_links: list[LinkBetweenServers] = field(default_factory=list)
    # The shop's domain name, the name server addresses and the client networks. These
    # values are written to the deployment's admin.json file.
    dns_admin_config: dict[str, object] = field(default_factory=dict)


def edge_hosts(regions: tuple[str, ...]) -> dict[str, str]:
    """Return the IP address of each region's edge cache."""
    return {region: f"127.0.1.{n}" for n, region in enumerate(regions, start=1)}


def build_edge_tier(web: WebTier, origin_port: int) -> EdgeTier:
    """Build an edge cache for each region, and the DNS servers.

    The edge caches listen on the same port number as the origin server. DNS can direct
    a client to any of these servers, but cannot tell the client which port to use.
    """
    tier, layout = EdgeTier(), web.layout
    edges = {}
    setting = os.environ.get(EDGE_UPSTREAMS_ENV_VAR, "")
    upstreams = dict(item.split("=", 1) for item in setting.split(",") if "=" in item)
    for region, host in edge_hosts(web.topology.edge_regions).items():
        name = f"edge-{region}"
        folder = layout.runtime_dir / name
        location = EdgeServerSettings(
            region,
            host,
            origin_port,
            upstreams.get(name, f"{LOOPBACK_HOST}:{origin_port}"),
            folder,
            layout.log_file(name),
            web.topology.runs_custom_app,
            derive_edge_key(web.secrets.admin_token),
        )
        edges[name] = EdgeAddress(region, host, origin_port)
        tier.edges.append(Component(name, "edge", [EdgeServer(location)]))
        tier.endpoints.append(PublicEndpoint(f"http://{host}:{origin_port}", name))
        tier.network_links.append(
            LinkBetweenServers(name, "balancer", f"{LOOPBACK_HOST}:{origin_port}")
        )
    _add_name_servers(tier, layout, edges, web.detection_timeouts)
    return tier


def build_regional_dns(
    layout: DirectoryLayout,
    rung: Topology,
    port: int,
    detection: DetectionTimeouts = DEFAULT_DETECTION_TIMEOUTS,
) -> EdgeTier:
    """Build DNS servers that resolve the shop's domain to the nearest healthy load
    balancer.
    """
    hosts = balancer_hosts(rung)
    entry_points = {
        name: EdgeAddress(region, hosts[name], port)
        for name, region in zip(hosts, rung.web_regions, strict=True)
    }
    tier = EdgeTier()
    _add_name_servers(tier, layout, entry_points, detection)
    tier.dns_admin_config["balancers"] = hosts
    return tier


def rank_regions_by_distance(regions: Sequence[str]) -> dict[str, tuple[str, ...]]:
    """For each of the given regions, list those regions from nearest to farthest."""
    return {
        region: tuple(r for r in NEAREST_REGIONS_BY_REGION[region] if r in regions)
        for region in regions
    }


def _add_name_servers(
    tier: EdgeTier,
    layout: DirectoryLayout,
    edges: Mapping[str, EdgeAddress],
    detection: DetectionTimeouts,
) -> None:
    """Create the shop's DNS servers and add them to the given `EdgeTier`.

    `edges` maps server names to the regional edge caches or load balancers. The DNS
    servers run health checks against these servers, and direct clients to them.
    """
    regions = [edge.region for edge in edges.values()]
    networks = {f"127.{n}.0.0/16": r for n, r in enumerate(regions, start=1)}
    ports = find_free_ports(NAME_SERVER_COUNT)
    for number, port in enumerate(ports, start=1):
        settings = ZoneSettings(
            SHOP_DOMAIN,
            LOOPBACK_HOST,
            port,
            tuple(edges.values()),
            networks,
            rank_regions_by_distance(regions),
            regions[0],
            LOOPBACK_HOST,
            detection.dns_health_check_interval_s,
            detection.dns_health_check_timeout_s,
        )
        name = f"dns{number}"
        server = NameServer(
            settings, _name_server_settings_path(layout, name), layout.log_file(name)
        )
        tier.name_servers.append(Component(name, "dns", [server]))
        tier.network_links += [
            LinkBetweenServers(name, target, f"{edge.host}:{edge.port}")
            for target, edge in edges.items()
        ]
    tier.dns_admin_config = {
        "name": SHOP_DOMAIN,
        "name_servers": [f"{LOOPBACK_HOST}:{port}" for port in ports],
        "networks": networks,
    }


def _name_server_settings_path(layout: DirectoryLayout, name: str) -> Path:
    return layout.runtime_dir / f"{name}.json"
