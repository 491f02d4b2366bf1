"""Builds a deployment model of a topology that is independent of the output format.

    blueprint = draw(options, secrets, delivery_key)

A unit is one component: it runs on one machine and fails as a whole, and its containers
share an address. Each server's configuration comes from the same code as in a local
run, with the deployment's addresses. The model lists the allowed connections, and all
others are blocked. Every container uses the same image, which has all server programs
on its PATH (see the generated Dockerfile).
"""

import hashlib
import ipaddress
import json
import re
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from itertools import cycle
from pathlib import Path
from signal import SIGINT, SIGTERM, SIGUSR1, Signals
from urllib.parse import quote

from chandlery.central_baseline.addresses import EDGE_HEALTH, check_dsn
from chandlery.central_baseline.composition.databases import (
    EXISTING,
    ONE_COPY,
    TWO_COPIES,
)
from chandlery.central_baseline.composition.web_tier import NAME_SERVERS, nearest_first
from chandlery.central_baseline.config import MAX_REPLICAS, MAX_SERVERS, Secrets
from chandlery.central_baseline.dns import Edge, ZoneSettings, settings_document
from chandlery.central_baseline.dsn import DEFAULT_NAMES, Dsn, ShopNames
from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.rungs import (
    HORIZONTAL,
    DatabaseSize,
    Rung,
    check_has_one_database,
    rung_named,
)
from chandlery.central_baseline.servers.caches import (
    MEMORY,
    EdgePlace,
    EdgeServer,
    edge_config,
    static_config,
)
from chandlery.central_baseline.servers.haproxy import (
    BalancerPlace,
    BalancerServer,
    balancer_config,
    proxy_config,
)
from chandlery.central_baseline.servers.patroni import (
    Cluster,
    NodePlace,
    patroni_config,
)
from chandlery.central_baseline.servers.postgres import (
    DATABASE,
    SUPERUSER,
    PostgresServer,
)
from chandlery.central_baseline.web.settings import WebSettings

STATE = "/var/lib/chandlery"  # A container's persistent volume is mounted here.
FILES = "/etc/chandlery"  # A container's configuration files are mounted here.
# This directory is in memory, and is lost with the container.
SCRATCH = "/run/chandlery"
PROGRAM = ("python", "-m", "chandlery.central_baseline.manifests.container")


@dataclass(frozen=True)
class Port:
    """A port that a unit listens on. `public` is its number for outside clients."""

    name: str
    number: int
    public: int | None = None
    protocol: str = "TCP"


@dataclass(frozen=True)
class Probe:
    """A health check of kind "http", "tcp" or "dns". `subject` is the HTTP path or the
    DNS name to query.
    """

    kind: str
    port: int
    subject: str = ""

    @property
    def command(self) -> list[str]:
        """The command that runs this check inside the container."""
        place = ["127.0.0.1", str(self.port), self.subject]
        return [*PROGRAM, self.kind, *filter(None, place)]


@dataclass(frozen=True)
class File:
    """A configuration file of one container. Secret files contain passwords."""

    name: str
    text: str
    secret: bool = False


@dataclass(frozen=True)
class Container:
    """A container that runs one program of a unit."""

    name: str
    command: tuple[str, ...]
    probe: Probe | None = None
    files: tuple[File, ...] = ()
    keeps: bool = False  # True if the container has a persistent volume at STATE.
    cores: float | None = None  # None means no CPU limit.
    memory_mb: int = 256
    stop_signal: Signals = SIGTERM  # This signal triggers a graceful shutdown.
    grace_s: int = 30  # The container is killed if its shutdown takes longer than this.

    @property
    def configs(self) -> list[File]:
        return [file for file in self.files if not file.secret]

    @property
    def secrets(self) -> list[File]:
        return [file for file in self.files if file.secret]


@dataclass(frozen=True)
class Unit:
    """A deployed component: its containers, and the ports that others may reach."""

    name: str
    role: str
    containers: tuple[Container, ...]
    ports: tuple[Port, ...] = ()
    # A unit has a fixed IP address if others refer to it by address.
    address: str | None = None
    region: str | None = None
    once: bool = False  # True for a job that runs once.

    @property
    def public_ports(self) -> list[Port]:
        return [port for port in self.ports if port.public is not None]

    @property
    def is_public(self) -> bool:
        return bool(self.public_ports)

    @property
    def keeps(self) -> bool:
        return any(container.keeps for container in self.containers)

    @property
    def digest(self) -> str:
        """A hash of the unit's configuration files."""
        texts = [file.text for container in self.containers for file in container.files]
        return hashlib.sha256("\0".join(texts).encode()).hexdigest()[:16]


@dataclass(frozen=True)
class Allowed:
    """A firewall rule that lets `source` connect to the given ports of `target`."""

    source: str
    target: str
    ports: tuple[int, ...]


@dataclass
class Blueprint:
    """The complete deployment model of a topology."""

    rung: str
    lesson: str
    units: list[Unit]
    allowed: list[Allowed] = field(default_factory=list)
    # This maps each unit that connects to external servers to the ports that it uses.
    outside: dict[str, tuple[int, ...]] = field(default_factory=dict)

    def unit(self, name: str) -> Unit:
        return next(unit for unit in self.units if unit.name == name)

    def targets_of(self, name: str) -> Sequence[Allowed]:
        return [rule for rule in self.allowed if rule.source == name]

    def sources_of(self, name: str) -> Sequence[Allowed]:
        return [rule for rule in self.allowed if rule.target == name]


NAME = "shop.test"
ETCD_HOST = re.compile(r"(?:[\w.-]+|\[[0-9a-fA-F:.]+\]):([0-9]{1,5})")
ORIGIN = "origin"


@dataclass(frozen=True)
class ManifestOptions:
    """The options of one `manifests` command: topology, sizes and public addresses."""

    rung: Rung
    servers: int
    replicas: int
    etcd_hosts: tuple[str, ...] = ()
    # These are the public IP addresses that the name servers return, for each region
    # and for the origin.
    addresses: Mapping[str, str] = field(default_factory=dict)
    edge_port: int = 80  # The public addresses serve HTTP on this port.
    domain: str = NAME
    # This is a superuser's URL for an existing PostgreSQL server.
    database_dsn: str | None = field(default=None, repr=False)
    # True if a host name's IP address can change, which holds for a container but not
    # for a Kubernetes service. Stable names are left to the system resolver, because
    # HAProxy's own resolver does not know the cluster's search domains.
    names_move: bool = True
    # These names are used on an existing PostgreSQL server.
    names: ShopNames = DEFAULT_NAMES
    includes_etcd: bool = False  # True if the manifests include their own etcd cluster.


def options_for(
    name: str,
    servers: int | None = None,
    replicas: int | None = None,
    database_dsn: str | None = None,
    balancers: int | None = None,
) -> ManifestOptions:
    """Build options with the topology's defaults. Raises UsageError if invalid."""
    rung = rung_named(name).with_balancers(balancers)
    servers = rung.servers if servers is None else servers
    replicas = rung.replicas if replicas is None else replicas
    if not 1 <= servers <= MAX_SERVERS or (servers > 1 and not rung.balanced):
        most = MAX_SERVERS if rung.balanced else 1
        raise UsageError(
            f"{name} must have between 1 and {most} app servers, not {servers}"
        )
    if rung.replicas and not 2 <= replicas <= MAX_REPLICAS:
        raise UsageError(f"--replicas must be between 2 and {MAX_REPLICAS}")
    if not rung.replicas and replicas != rung.replicas:
        raise UsageError(f"--replicas: {name} has one database and no standby")
    if database_dsn is not None:
        check_has_one_database(rung)
        check_dsn(database_dsn)
    return ManifestOptions(rung, servers, replicas, database_dsn=database_dsn)


def check_used(options: ManifestOptions) -> None:
    """Raise UsageError for an option that this topology would ignore."""
    rung = options.rung
    for flag, given, used_by, what in (
        ("--etcd", options.etcd_hosts, rung.replicas, "database cluster"),
        ("--dcs", options.includes_etcd, rung.replicas, "database cluster"),
        ("--address", options.addresses, rung.dns_regions, "regional entry points"),
        ("--domain", options.domain != NAME, rung.dns_regions, "name servers"),
    ):
        if given and not used_by:
            raise UsageError(f"{flag} is unused: {rung.name} has no {what}")


def etcd_hosts(given: list[str]) -> tuple[str, ...]:
    """Validate HOST:PORT entries and remove duplicates. Raises UsageError."""
    for entry in given:
        place = ETCD_HOST.fullmatch(entry)
        if place is None or not 1 <= int(place[1]) <= 65_535:
            raise UsageError(
                f"--etcd {entry}: use the form HOST:PORT, such as etcd1:2379"
            )
    return tuple(dict.fromkeys(given))


@dataclass(frozen=True, repr=False)
class ManifestSecrets:
    """A topology's secrets, plus the passwords needed only between machines."""

    rung: Secrets
    raft: str
    cache: str

    @classmethod
    def fresh(cls) -> "ManifestSecrets":
        return cls(
            Secrets.fresh(), secrets.token_urlsafe(24), secrets.token_urlsafe(24)
        )


def region_addresses(given: list[str]) -> dict[str, str]:
    """Parse REGION=IPv4 entries into a mapping. Raises UsageError."""
    found = {}
    for entry in given:
        region, _, address = entry.partition("=")
        try:
            if region in found:
                raise UsageError(f"--address: {region} is given twice")
            found[region] = str(ipaddress.IPv4Address(address.strip()))
        except ValueError as error:
            raise UsageError(
                f"--address {entry}: use the form REGION=IPv4, such as eu=203.0.113.7"
            ) from error
    return found


ANYWHERE = "0.0.0.0"
HERE = "127.0.0.1"
WEB, ADMIN, PRIMARY, PROXY_HEALTH = 8080, 8081, 6432, 6433
POSTGRES, AGENT, RAFT, CACHE, DNS = 5432, 8008, 2222, 6379, 5353
PUBLIC_WEB, PUBLIC_DNS = 80, 53
# Draining takes longer than in a local run, because the balancer is on another machine.
DRAIN_S = 5.0
WEB_MEMORY_MB = 512
# This includes the edge's in-memory cache (see max_size in nginx.conf).
EDGE_MEMORY_MB = 384
# The Dockerfile links PostgreSQL's bin directory here.
POSTGRES_PROGRAMS = "/opt/chandlery/postgres"


def web_container(settings: WebSettings, cores: float | None) -> Container:
    """Return the container for one web worker process."""
    name = f"web{settings.admin_port - ADMIN + 1}"
    return Container(
        name,
        ("python", "-m", "chandlery.central_baseline.web", f"{FILES}/{name}.json"),
        Probe("http", settings.admin_port, "/health"),
        (File(f"{name}.json", json.dumps(asdict(settings), indent=2), secret=True),),
        cores=cores,
        memory_mb=WEB_MEMORY_MB,
    )


def proxy_container(nodes: list[NodePlace], names_move: bool) -> Container:
    """Return the sidecar that proxies an app server's connections to the primary."""
    text = proxy_config(
        (PRIMARY, PROXY_HEALTH),
        nodes,
        names_move=names_move,
        # Kubernetes probes a pod at its IP address, not on loopback.
        health_host=ANYWHERE,
    )
    return Container(
        "proxy",
        ("haproxy", "-db", "-f", f"{FILES}/haproxy.cfg"),
        Probe("http", PROXY_HEALTH, "/health"),
        (File("haproxy.cfg", text),),
        # SIGUSR1 lets HAProxy run until the app server has disconnected. SIGTERM would
        # do nothing, because HAProxy has no handler for it and PID 1 ignores unhandled
        # signals.
        stop_signal=SIGUSR1,
    )


def balancer_unit(
    members: list[str],
    names_move: bool,
    name: str = "balancer",
    rung: Rung = HORIZONTAL,
) -> Unit:
    """Return the unit for one public load balancer in front of `members`."""
    place = BalancerPlace(
        ANYWHERE,
        WEB,
        Path(SCRATCH),
        Path("/dev/stdout"),
        is_backup=partial(rung.is_remote, balancer=name),
    )
    text = balancer_config(place, {app: f"{app}:{WEB}" for app in members}, names_move)
    haproxy = Container(
        "haproxy",
        ("haproxy", "-db", "-f", f"{FILES}/haproxy.cfg"),
        Probe("http", WEB, "/health"),
        (File("haproxy.cfg", text),),
        stop_signal=BalancerServer.stop_signal,
    )
    return Unit(name, "balancer", (haproxy,), (Port("http", WEB, public=PUBLIC_WEB),))


def database_container(
    size: DatabaseSize, settings: dict[str, object], cores: float | None = None
) -> Container:
    """Return a PostgreSQL container that initializes its data on first use."""
    return Container(
        "postgres",
        (*PROGRAM, f"{FILES}/place.json"),
        Probe("tcp", POSTGRES),
        (File("place.json", json.dumps(settings, indent=2), secret=True),),
        keeps=True,
        cores=cores,
        memory_mb=database_memory_mb(size),
        stop_signal=PostgresServer.stop_signal,
        grace_s=60,
    )


def database_memory_mb(size: DatabaseSize) -> int:
    """Estimate the memory for shared buffers, sort memory and the backend processes."""
    return 2 * size.shared_buffers_mb + size.max_connections * (size.work_mem_mb + 4)


def node_unit(place: NodePlace, cluster: Cluster, size: DatabaseSize) -> Unit:
    """Return the unit for one cluster node: Patroni, which runs PostgreSQL."""
    settings = patroni_config(place, cluster)
    settings["postgresql"]["bin_dir"] = POSTGRES_PROGRAMS
    config = json.dumps(settings, indent=2)
    patroni = Container(
        "patroni",
        (
            "python",
            "-m",
            "chandlery.central_baseline.servers.patroni_patches",
            f"{FILES}/patroni.json",
        ),
        Probe("http", AGENT, "/liveness"),
        (File("patroni.json", config, secret=True),),
        keeps=True,
        memory_mb=database_memory_mb(size) + 128,
        grace_s=60,
    )
    ports: tuple[Port, ...] = (Port("postgres", POSTGRES), Port("agent", AGENT))
    if not cluster.etcd_hosts:
        ports += (Port("raft", RAFT),)
    return Unit(place.name, "database", (patroni,), ports)


def node_places(count: int) -> list[NodePlace]:
    """Return the addresses of `count` cluster nodes, each with its own host name."""
    return [
        NodePlace(
            name,
            Path(STATE),
            Path("/dev/stdout"),
            name,
            POSTGRES,
            AGENT,
            RAFT,
            listen=ANYWHERE,
        )
        for name in (f"db{number}" for number in range(1, count + 1))
    ]


ETCD_CLIENTS, ETCD_PEERS = 2379, 2380
ETCD_MEMBERS = ("etcd1", "etcd2", "etcd3")
# In a two-region topology, the tie-breaking database and etcd members run in this
# region.
THIRD_REGION = "ap"


def etcd_unit(name: str) -> Unit:
    """Return the unit for a member of the etcd cluster that stores Patroni's lease."""
    peers = ",".join(f"{peer}=http://{peer}:{ETCD_PEERS}" for peer in ETCD_MEMBERS)
    command = (
        "etcd",
        f"--name={name}",
        f"--data-dir={STATE}/etcd",
        f"--listen-client-urls=http://{ANYWHERE}:{ETCD_CLIENTS}",
        f"--advertise-client-urls=http://{name}:{ETCD_CLIENTS}",
        f"--listen-peer-urls=http://{ANYWHERE}:{ETCD_PEERS}",
        f"--initial-advertise-peer-urls=http://{name}:{ETCD_PEERS}",
        f"--initial-cluster={peers}",
        # Patroni writes every second, so etcd would reach its storage quota without
        # compaction.
        "--auto-compaction-retention=1h",
    )
    probe = Probe("http", ETCD_CLIENTS, "/health")
    ports = (Port("clients", ETCD_CLIENTS), Port("peers", ETCD_PEERS))
    return Unit(name, "etcd", (Container("etcd", command, probe, keeps=True),), ports)


def cache_unit(password: str) -> Unit:
    """Return the unit for Valkey, which requires a password."""
    text = f"""\
port {CACHE}
bind {ANYWHERE}
requirepass {password}
maxmemory {MEMORY}
maxmemory-policy allkeys-lru
save ""
appendonly no
dir {SCRATCH}
"""
    valkey = Container(
        "valkey",
        ("valkey-server", f"{FILES}/valkey.conf"),
        Probe("tcp", CACHE),
        (File("valkey.conf", text, secret=True),),
        # The limit leaves room for the Python process of the health check.
        memory_mb=128,
    )
    return Unit("cache", "cache", (valkey,), (Port("valkey", CACHE),))


def edge_unit(region: str, address: str) -> Unit:
    """Return the unit for one region's nginx edge cache."""
    place = EdgePlace(
        region, ANYWHERE, WEB, f"balancer:{WEB}", Path(SCRATCH), Path("/dev/stdout")
    )
    nginx = Container(
        "nginx",
        (
            "sh",
            "-c",
            f"mkdir -p {SCRATCH}/temp && exec nginx -p {SCRATCH} "
            f"-c {FILES}/nginx.conf -e stderr -g 'daemon off;'",
        ),
        Probe("http", WEB, EDGE_HEALTH),
        (
            File("nginx.conf", edge_config(place)),
            File("static.conf", static_config(place)),
        ),
        memory_mb=EDGE_MEMORY_MB,
        stop_signal=EdgeServer.stop_signal,
    )
    ports = (Port("http", WEB, public=PUBLIC_WEB),)
    return Unit(f"edge-{region}", "edge", (nginx,), ports, address, region)


def name_server_unit(number: int, options: ManifestOptions) -> Unit:
    """Return the unit for one of the two name servers."""
    regions, addresses = options.rung.dns_regions, options.addresses
    settings = ZoneSettings(
        options.domain,
        ANYWHERE,
        DNS,
        tuple(Edge(region, addresses[region], options.edge_port) for region in regions),
        {},
        nearest_first(regions),
        regions[0],
        addresses.get(ORIGIN, addresses[regions[0]]),
    )
    text = json.dumps(settings_document(settings), indent=2)
    dns = Container(
        "dns",
        ("python", "-m", "chandlery.central_baseline.dns", f"{FILES}/zone.json"),
        Probe("dns", DNS, options.domain),
        (File("zone.json", text),),
    )
    ports = (
        Port("dns", DNS, public=PUBLIC_DNS, protocol="UDP"),
        Port("dns-tcp", DNS, public=PUBLIC_DNS),
    )
    return Unit(f"dns{number}", "dns", (dns,), ports)


# This is the prefix of the Compose network in which edges have fixed addresses.
ADDRESSES = "172.28.7."
FIRST_EDGE, ORIGIN_ADDRESS = 11, f"{ADDRESSES}10"


def compose_addresses(options: ManifestOptions) -> dict[str, str]:
    """Return the fixed addresses of the edges and the origin in the Compose network."""
    found = {ORIGIN: ORIGIN_ADDRESS} if options.rung.regions else {}
    for number, region in enumerate(options.rung.dns_regions, start=FIRST_EDGE):
        found[region] = f"{ADDRESSES}{number}"
    return found


def draw(
    options: ManifestOptions, secrets: ManifestSecrets, delivery_key: str
) -> Blueprint:
    """Build a topology's blueprint. `delivery_key` is the public key with which the
    storefront encrypts delivery addresses.
    """
    return _Builder(options, secrets, delivery_key).whole()


class _Builder:
    def __init__(
        self, options: ManifestOptions, secrets: ManifestSecrets, delivery_key: str
    ) -> None:
        self._options = options
        self._rung = options.rung
        self._secrets = secrets
        self._delivery_key = delivery_key
        self._nodes = node_places(options.replicas + 1) if self._rung.replicas else []
        self._units: list[Unit] = []
        self._allowed: list[Allowed] = []

    def whole(self) -> Blueprint:
        self._add_databases()
        self._add_web()
        if self._rung.cached:
            self._units.append(cache_unit(self._secrets.cache))
            self._allow(self._named("web"), ["cache"], CACHE)
        self._add_balancers()
        self._add_edges()
        if self._rung.web_regions:
            self._spread_over_regions()
        rung = self._rung
        outside = self._outside()
        return Blueprint(rung.name, rung.lesson, self._units, self._allowed, outside)

    def _add_balancers(self) -> None:
        rung, options, apps = self._rung, self._options, self._named("web")
        for number, name in enumerate(rung.balancer_names):
            unit = balancer_unit(apps, options.names_move, name, rung)
            site = rung.web_regions[number] if rung.web_regions else ORIGIN
            self._units.append(replace(unit, address=options.addresses.get(site)))
            self._allow([name], apps, WEB)

    def _spread_over_regions(self) -> None:
        """Assign each role's units to the regions round-robin. Roles that need a quorum
        also use a third region, so that no region holds a majority.
        """
        regions = self._rung.web_regions
        found: dict[str, str] = {}
        for role in ("balancer", "web", "dns", "database", "etcd"):
            third = (THIRD_REGION,) if role in ("database", "etcd") else ()
            found |= zip(self._named(role), cycle((*regions, *third)))
        self._units = [replace(u, region=found.get(u.name)) for u in self._units]

    def _outside(self) -> dict[str, tuple[int, ...]]:
        if self._options.database_dsn is not None:
            servers = Dsn.parse(self._options.database_dsn).servers
            used = tuple(sorted({port for _, port in servers}))
            return dict.fromkeys((*self._named("web"), "setup"), used)
        ports = tuple(
            sorted({int(host.rpartition(":")[2]) for host in self._options.etcd_hosts})
        )
        return {name: ports for name in self._named("database") if ports}

    def _named(self, role: str) -> list[str]:
        return [unit.name for unit in self._units if unit.role == role]

    def _allow(self, sources: list[str], targets: list[str], *ports: int) -> None:
        self._allowed += [
            Allowed(source, target, ports)
            for source in sources
            for target in targets
            if source != target
        ]

    def _add_databases(self) -> None:
        size = self._rung.database
        if self._nodes:
            cluster = self._cluster()
            self._units += [node_unit(node, cluster, size) for node in self._nodes]
            names = self._named("database")
            among = (POSTGRES, AGENT) if cluster.etcd_hosts else (POSTGRES, AGENT, RAFT)
            self._allow(names, names, *among)
            if self._options.includes_etcd:
                members = list(ETCD_MEMBERS)
                self._units += map(etcd_unit, members)
                self._allow(members, members, ETCD_PEERS)
                self._allow(names, members, ETCD_CLIENTS)
        elif not self._rung.together and self._options.database_dsn is None:
            cores = 1.0 if self._rung.pinned else None
            postgres = database_container(size, self._database_settings(), cores)
            ports = (Port("postgres", POSTGRES),)
            self._units.append(Unit("database", "database", (postgres,), ports))
        self._units.append(self._setup())
        self._allow(["setup"], self._named("database"), POSTGRES)

    def _add_web(self) -> None:
        cores = 1.0 if self._rung.pinned else None
        if self._rung.together:
            containers = (
                database_container(self._rung.database, self._database_settings()),
                *self._web_containers("server", cores),
            )
            ports = (
                Port("http", WEB, public=PUBLIC_WEB),
                Port("postgres", POSTGRES),
                Port("admin", ADMIN),
            )
            self._units.append(Unit("server", "server", containers, ports))
            self._allow(["setup"], ["server"], POSTGRES)
            return
        public = None if self._rung.balanced else PUBLIC_WEB
        for number in range(1, self._options.servers + 1):
            name = f"app{number}"
            containers = self._web_containers(name, cores)
            if self._nodes:
                proxy = proxy_container(self._nodes, self._options.names_move)
                containers = (*containers, proxy)
            exposed = (Port("http", WEB, public=public), Port("admin", ADMIN))
            self._units.append(Unit(name, "web", containers, exposed))
        self._allow(self._named("web"), self._named("database"), POSTGRES)
        if self._nodes:
            self._allow(self._named("web"), self._named("database"), AGENT)

    def _add_edges(self) -> None:
        rung = self._rung
        for region in rung.regions:
            self._units.append(edge_unit(region, self._options.addresses[region]))
        edges = self._named("edge")
        self._allow(edges, ["balancer"] if edges else [], WEB)
        if rung.dns_regions:
            for number in range(1, NAME_SERVERS + 1):
                self._units.append(name_server_unit(number, self._options))
            self._allow(self._named("dns"), edges or self._named("balancer"), WEB)

    def _web_containers(self, app: str, cores: float | None) -> tuple[Container, ...]:
        workers = self._rung.web.workers
        return tuple(
            web_container(self._web_settings(app, number, workers), cores)
            for number in range(workers)
        )

    def _web_settings(self, app: str, number: int, workers: int) -> WebSettings:
        rung, secrets = self._rung, self._secrets
        cache = f"valkey://:{secrets.cache}@cache:{CACHE}" if rung.cached else None
        return WebSettings(
            name=app,
            host=ANYWHERE,
            port=WEB,
            admin_host=ANYWHERE,
            admin_port=ADMIN + number,
            admin_token=secrets.rung.admin_token,
            primary_dsn=self._primary_dsn(),
            connections=rung.web.connections,
            reading_connections=rung.web.reading_connections,
            drain_s=DRAIN_S if rung.balanced else 0.0,
            share_port=workers > 1,
            replica_dsns=tuple(
                self._dsn("shop", secrets.rung.shop, node.postgres)
                for node in self._nodes
            ),
            cache_address=cache,
            page={
                "world": "central",
                "rung": rung.name,
                "durability": self._durability(),
                "delivery_key": self._delivery_key,
            },
        )

    def _durability(self) -> str:
        if self._options.database_dsn is not None:
            return EXISTING.format(place=Dsn.parse(self._options.database_dsn).address)
        return TWO_COPIES.format(n=self._options.replicas) if self._nodes else ONE_COPY

    def _primary_dsn(self) -> str:
        options, password = self._options, self._secrets.rung.shop
        if options.database_dsn is not None:
            server = Dsn.parse(options.database_dsn)
            return options.names.login(server, options.names.web, password).url
        if self._nodes:
            return self._dsn("shop", password, f"{HERE}:{PRIMARY}")
        host = HERE if self._rung.together else "database"
        return self._dsn("shop", password, f"{host}:{POSTGRES}")

    def _dsn(self, role: str, password: str, place: str) -> str:
        return f"postgresql://{role}:{quote(password, safe='')}@{place}/{DATABASE}"

    def _cluster(self) -> Cluster:
        own_etcd = tuple(f"{name}:{ETCD_CLIENTS}" for name in ETCD_MEMBERS)
        return Cluster(
            self._nodes,
            self._secrets.rung,
            self._rung.database,
            own_etcd if self._options.includes_etcd else self._options.etcd_hosts,
            self._secrets.raft,
            clients="all",
        )

    def _database_settings(self) -> dict[str, object]:
        return {
            "folder": STATE,
            "listen": ANYWHERE,
            "port": POSTGRES,
            "size": asdict(self._rung.database),
            "passwords": self._passwords,
        }

    @property
    def _passwords(self) -> dict[str, str]:
        own = self._secrets.rung
        return {role: getattr(own, role) for role in ("superuser", "shop", "auditor")}

    def _setup(self) -> Unit:
        """Return the job that creates the roles, database and schema on the primary."""
        dsn = self._options.database_dsn
        if dsn is None:
            places = [node.postgres for node in self._nodes] or [
                f"{'server' if self._rung.together else 'database'}:{POSTGRES}"
            ]
            rest = "?target_session_attrs=read-write" if self._nodes else ""
            login = f"{SUPERUSER}:{self._secrets.rung.superuser}"
            dsn = f"postgresql://{login}@{','.join(places)}/postgres{rest}"
        settings = {
            "dsn": dsn,
            "name": self._options.names.database,
            "passwords": self._passwords,
        }
        text = json.dumps(settings, indent=2)
        container = Container(
            "setup",
            (*PROGRAM, f"{FILES}/setup.json"),
            files=(File("setup.json", text, secret=True),),
            # PID 1 ignores unhandled signals, and Python handles only SIGINT by
            # default.
            stop_signal=SIGINT,
        )
        return Unit("setup", "setup", (container,), once=True)
