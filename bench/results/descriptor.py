"""Reads `descriptor.json`: a target's endpoints, control socket, components and links.

The process supervisors of the centralized shop and of the chain both write this file.
The benchmark defines its schema and has no other source of information about a target.
Unknown fields are rejected, so that a newer format is not misread.
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any
from urllib.parse import urlsplit

from chandlery.bench.errors import (
    BenchError,
    BenchFieldReader,
    read_errors_as_bench_errors,
)
from chandlery.bench.workload.chain_settings import (
    ConsensusSettings,
    DeclaredNodeLimits,
)
from chandlery.common.documents import read_json
from chandlery.common.redaction import redact_url
from chandlery.common.settings import NumberRange, format_redacted_value

if TYPE_CHECKING:
    from chandlery.bench.workload.sites import Site

SCHEMA_VERSION = 1
# The key in `TargetDescriptor.software` that describes the target's failure detection
# timeouts.
DETECTION_TIMEOUTS_KEY = "failure detection"
BACKUP = "backup"
"""The key in `software` that describes a target's backup. In resource samples, it is
also the name and the role of the backup, which is not one of the target's servers.
"""
HEALTH_CHECK_PERIOD_S = 0.5  # the interval of the clients' health checks
BACKENDS = ("chain", "central")
ENDPOINT_PROTOCOLS = ("jsonrpc", "http")
# Limit on the length of a Unix socket path; `sun_path` holds 108 bytes including the
# NUL.
SOCKET_PATH_BYTES_MAX = 100


TOPOLOGY_DESCRIPTIONS = {
    "single": "one server",
    "horizontal": "several web servers on one database",
    "replicated": "a replicated database",
    "cached": "a replicated database with a cache",
    "cdn": "edges in several regions",
    "redundant": "a replicated database with two load balancers",
    "multi-region": "a replicated database in two regions",
    "three-servers": "three servers that each run the whole shop",
}
"""Plain-language descriptions of the topologies, for lay readers."""


TARGET_SUFFIX_DESCRIPTIONS = {
    r"(?!horizontal).*-web-1\b": ", 1 web server",
    r"(?!horizontal).*-web-([2-9])\b": r", \1 web servers",
    r".*-replicas-(\d+)\b": r", \1 standbys",
    r".*-followers-1\b": " and 1 follower",
    r".*-followers-(?!1\b)(\d+)\b": r" and \1 followers",
    r".*-size-(\d+)\b": r" at \1 times the standard size",
    r".*-dbsize-(\d+)\b": r", with databases of \1 times the size",
    r"validators-.*-pyevm\b": " on py-evm",
    r"validators-.*-plain\b": " without TLS",
    r"validators-.*-proven\b": " whose clients verify it",
    r".*-detect-(\d+)s\b": r" with a detection timer of \1 s",
}
"""Maps each suffix of a target's name, such as "-detect-20s", to a phrase for the
target's description.
"""


def describe_target(descriptor: Mapping[str, Any], name: str) -> str:
    """Return a plain-language description of a target, or its name if there is none."""
    architecture = _describe_architecture(descriptor, name)
    if architecture == name:
        return name
    matches = [
        (re.match(pattern, name), phrase)
        for pattern, phrase in TARGET_SUFFIX_DESCRIPTIONS.items()
    ]
    return architecture + "".join(
        match.expand(phrase) for match, phrase in matches if match
    )


def _describe_architecture(descriptor: Mapping[str, Any], name: str) -> str:
    if descriptor.get("world") == "chain":
        roles = [component["role"] for component in descriptor["components"]]
        consensus = descriptor.get("consensus")
        count = consensus["validators"] if consensus else roles.count("validator")
        return (
            f"a chain of {count} validator{'s' if count > 1 else ''}"
            if count
            else "a chain"
        )
    if web := re.match(r"horizontal.*-web-(\d)\b", name):
        return f"{web[1]} web server{'s' if web[1] != '1' else ''} on one database"
    return TOPOLOGY_DESCRIPTIONS.get(descriptor.get("rung", name), name)


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An address to which clients send their requests."""

    url: str = field(repr=False)
    """The `http://` or `https://` URL. It may contain a password or an API key, which
    reports leave out.
    """
    protocol: str
    """`jsonrpc` for a chain, or `http` for the centralized shop's API."""
    component: str
    """The name of the component that serves the URL."""


@dataclass(frozen=True, slots=True)
class Component:
    """A part of the target that can fail independently."""

    name: str
    """The unique name by which the supervisor knows the component."""
    role: str
    """The component's role, which a scenario's faults use to select it. Examples are
    `validator`, `follower`, `server`, `web`, `database`, `balancer`, `cache`, `edge`
    and `dns`. If a chain's endpoints include followers, those serve the reads.
    """
    address: str | None = None
    """A validator's account address. Optional."""


@dataclass(frozen=True, slots=True)
class ComponentLink:
    """A network connection between two components."""

    source: str
    """The component that opens the connection."""
    target: str
    """The component that accepts the connection."""
    address: str
    """The `HOST:PORT` to which the connection is made."""


@dataclass(frozen=True, slots=True)
class ChainIdentity:
    """The values that identify a chain, so that clients can verify that they use the
    right one.
    """

    chain_id: Annotated[int, NumberRange(0, 2**63)]
    """The chain id."""
    genesis_hash: str
    """The hash of the genesis block."""
    genesis: str
    """The path of `genesis.json`. Optional."""


@dataclass(frozen=True, slots=True)
class TargetDescriptor:
    """A running target, as its `descriptor.json` describes it.

    `chandlery network up`, `chandlery central up` and both `manifests` commands write
    this file. Pass it as `--target chain=FILE` or `--target central=FILE`. A
    hand-written file needs `"schema": 1` and these keys, and may have no others.
    """

    world: str
    """The backend: `chain` or `central`."""
    rung: str
    """The name of the topology, such as `replicated`."""
    endpoints: tuple[Endpoint, ...]
    """The addresses to which clients send requests. At least one is required."""
    control: str | None
    """The absolute path of the control socket of the target's process supervisor.
    Optional, but CPU measurements need it, and so do faults without an `inject`
    command.
    """
    components: tuple[Component, ...]
    """The components of the target. The list may be empty."""
    links: tuple[ComponentLink, ...]
    """The connections between components, which network faults can affect. Optional."""
    chain: ChainIdentity | None
    """The identity of the chain, present only if `world` is `chain`."""
    durability: str
    """A text for reports that says how durable a write is when it is acknowledged."""
    software: dict[str, str]
    """The versions of the target's programs, by program name. Reports show them.
    Optional.
    """
    consensus: ConsensusSettings | None = None
    """A chain's validator set. By default, it is read from the chain."""
    limits: DeclaredNodeLimits | None = None
    """The limits of a chain's nodes. By default, they are detected."""

    def as_json(self) -> dict[str, Any]:
        """Return the descriptor as JSON for the run's folder, without URL secrets."""
        data = {"schema": SCHEMA_VERSION, **asdict(self)}
        for endpoint in data["endpoints"]:
            endpoint["url"] = redact_url(endpoint["url"])
        data["links"] = [
            {"from": link.source, "to": link.target, "address": link.address}
            for link in self.links
        ]
        for key in ("chain", "consensus", "limits"):
            if data[key] is None:
                del data[key]
        return data

    @property
    def has_backup(self) -> bool:
        """Whether the benchmark has given the target a backup."""
        return BACKUP in self.software

    @property
    def has_external_database(self) -> bool:
        """Whether the shop uses a database server that is none of its components."""
        has_database = self.find_component_by_role(("database", "server")) is not None
        return self.find_component_by_role(("web",)) is not None and not has_database

    def count_running(self, role: str) -> int:
        """Count the components of a role, and such programs in other components."""
        guests = GUEST_ROLES_BY_TOPOLOGY.get(self.rung, ())
        return guests.count(role) + sum(one.role == role for one in self.components)

    def find_component_by_role(self, roles: tuple[str, ...]) -> Component | None:
        """Return the first component with a role in `roles`, trying the roles in the
        given order.
        """
        for role in roles:
            for component in self.components:
                if component.role == role:
                    return component
        return None


def load_descriptor(path: Path) -> TargetDescriptor:
    """Read and validate a descriptor file; BenchError says what is wrong."""
    if not path.exists():
        raise BenchError(
            f"{path} does not exist; is the target up? Its supervisor writes it"
        )
    with read_errors_as_bench_errors():
        data = read_json(path)
    return parse_descriptor(data, str(path))


def parse_descriptor(data: object, where: str = "descriptor") -> TargetDescriptor:
    """Build a descriptor from decoded JSON. Raises BenchError for an invalid field."""
    fields = BenchFieldReader(data, where)
    fields.declare_field_names(TargetDescriptor.__slots__)
    schema = fields.read_integer("schema")
    if schema != SCHEMA_VERSION:
        raise BenchError(
            f"{where}: schema {schema} is unknown; this version reads schema 1"
        )
    backend = fields.read_choice("world", BACKENDS)
    chain = None
    if backend == "chain":
        chain = fields.read_table("chain").read_dataclass(ChainIdentity, genesis="")
    descriptor = TargetDescriptor(
        world=backend,
        rung=fields.read_string("rung"),
        endpoints=tuple(
            _parse_endpoint(item) for item in fields.read_tables("endpoints")
        ),
        control=_parse_control_socket_path(fields),
        components=tuple(
            item.read_dataclass(Component) for item in fields.read_tables("components")
        ),
        links=tuple(_parse_link(item) for item in fields.read_tables("links", [])),
        chain=chain,
        durability=fields.read_string("durability"),
        software=_parse_software_versions(fields),
        consensus=_parse_optional_dataclass(fields, "consensus", ConsensusSettings),
        limits=_parse_optional_dataclass(fields, "limits", DeclaredNodeLimits),
    )
    fields.reject_unknown_fields()
    if backend == "central" and not descriptor.find_component_by_role(("database",)):
        # This shop uses an external PostgreSQL server, which the benchmark does not
        # control. Drop the network links to that server, because no fault can be
        # injected there.
        links = tuple(link for link in descriptor.links if link.target != "database")
        descriptor = replace(descriptor, links=links)
    _validate_component_references(descriptor, where)
    return descriptor


def _parse_optional_dataclass(
    fields: BenchFieldReader, name: str, record_type: type
) -> Any:
    return (
        None
        if fields.read_raw_value(name, None) is None
        else fields.read_table(name).read_dataclass(record_type)
    )


def normalize_node_url(url: str) -> str:
    """Remove the trailing slash from a URL whose path is just "/". Other trailing
    slashes are kept, because a proxy may serve /eth/ but not /eth.
    """
    return url.removesuffix("/") if urlsplit(url).path == "/" else url


def _parse_endpoint(fields: BenchFieldReader) -> Endpoint:
    url = fields.read_string("url")
    if not url.startswith(("http://", "https://")):
        raise BenchError(
            f"{fields.table_name}.url: http:// or https:// is needed, not "
            f"{format_redacted_value(url)}"
        )
    protocol = fields.read_choice("protocol", ENDPOINT_PROTOCOLS)
    # Request paths are appended to a web API's URL, so it must not end in a slash.
    url = normalize_node_url(url) if protocol == "jsonrpc" else url.rstrip("/")
    endpoint = Endpoint(url, protocol, fields.read_string("component"))
    fields.reject_unknown_fields()
    return endpoint


def _parse_link(fields: BenchFieldReader) -> ComponentLink:
    link = ComponentLink(
        fields.read_string("from"),
        fields.read_string("to"),
        fields.read_string("address"),
    )
    fields.reject_unknown_fields()
    return link


def _parse_control_socket_path(fields: BenchFieldReader) -> str | None:
    path = fields.read_raw_value("control", None)
    if path is None:
        return None
    if not isinstance(path, str) or not path.startswith("/"):
        raise BenchError(f"{fields.table_name}.control: an absolute path is needed")
    if len(path.encode()) >= SOCKET_PATH_BYTES_MAX:
        raise BenchError(
            f"{fields.table_name}.control: longer than a Unix socket allows; "
            "use a target directory with a shorter path"
        )
    return path


def _parse_software_versions(fields: BenchFieldReader) -> dict[str, str]:
    table = fields.read_raw_value("software", {})
    if not isinstance(table, dict):
        raise BenchError(f"{fields.table_name}.software: a table of versions is needed")
    return {str(name): str(version) for name, version in table.items()}


def _validate_component_references(descriptor: TargetDescriptor, source: str) -> None:
    names = [component.name for component in descriptor.components]
    if len(set(names)) != len(names):
        raise BenchError(f"{source}: two components have the same name")
    if not descriptor.endpoints:
        raise BenchError(f"{source}: a target without an endpoint cannot be measured")
    used_names = {endpoint.component for endpoint in descriptor.endpoints}
    used_names |= {
        name for link in descriptor.links for name in (link.source, link.target)
    }
    unknown = sorted(used_names - set(names))
    if unknown and names:
        raise BenchError(f"{source}: component '{unknown[0]}' is not in components")


# The following constants list the components and roles of each centralized topology.
# The shop's code defines the same data, but the benchmark does not import that code. A
# test checks that the two copies match.
PRIMARY = "primary"  # whichever database is currently the primary
STANDBY = "standby"  # any database of a cluster that is not the primary
FOLLOWER = "follower"  # a node of a chain that does not vote
WEB_SERVERS_MAX = 8
STANDBYS_MAX = 4
ROLE_FOR_WHOLE_SITE = (
    "place"  # The role recorded for a fault that hits a whole geographic site.
)
ROLE_FOR_EVERY_SERVER = "all"  # The role recorded for a fault that hits every server.
# Maps component names to roles. The current primary database appears as an extra entry
# named "primary".
RoleByComponent = Mapping[str, str]

_DATABASE_TIER_COMPONENTS = {
    **dict.fromkeys(("db1", "db2", "db3"), "database"),
    PRIMARY: PRIMARY,
}
_WEB_TIER_COMPONENTS = {"app1": "web", "app2": "web", "balancer": "balancer"}
_CACHED_TOPOLOGY_COMPONENTS = {
    **_DATABASE_TIER_COMPONENTS,
    **_WEB_TIER_COMPONENTS,
    "cache": "cache",
}
_REDUNDANT_TOPOLOGY_COMPONENTS = {
    **_DATABASE_TIER_COMPONENTS,
    **_WEB_TIER_COMPONENTS,
    "balancer2": "balancer",
}
_EDGE_TIER_COMPONENTS = dict.fromkeys(("edge-eu", "edge-us", "edge-ap"), "edge")
COMPONENTS_BY_TOPOLOGY: dict[str, RoleByComponent] = {
    "single": {"server": "server"},
    "database": {"database": "database", "app1": "web"},
    "vertical": {"database": "database", "app1": "web"},
    "horizontal": {"database": "database", **_WEB_TIER_COMPONENTS},
    "replicated": {**_DATABASE_TIER_COMPONENTS, **_WEB_TIER_COMPONENTS},
    "cached": _CACHED_TOPOLOGY_COMPONENTS,
    "cdn": {
        **_CACHED_TOPOLOGY_COMPONENTS,
        **_EDGE_TIER_COMPONENTS,
        "dns1": "dns",
        "dns2": "dns",
    },
    "redundant": _REDUNDANT_TOPOLOGY_COMPONENTS,
    "multi-region": {**_REDUNDANT_TOPOLOGY_COMPONENTS, "dns1": "dns", "dns2": "dns"},
    "three-servers": _DATABASE_TIER_COMPONENTS,
}
"""The components of each centralized topology, with their roles."""
GUEST_ROLES_BY_TOPOLOGY = {"three-servers": (*("web", "balancer") * 3, "cache")}
"""The programs that share the machines of a topology's databases. Each machine is one
component, so its programs fail together and share one CPU allowance.
"""
ROLES_INCLUDING_PRIMARY = frozenset(
    {"validator", FOLLOWER}
    | {role for roles in COMPONENTS_BY_TOPOLOGY.values() for role in roles.values()}
)
COMPONENT_ROLES = ROLES_INCLUDING_PRIMARY - {PRIMARY}


# The data from which `bench/live/static/picture.js` draws a target
VERTICAL_SCALING_TOPOLOGY = "vertical"
CUSTOMERS_ID_IN_DIAGRAM = "people"
COMPONENT_LABEL_BY_NAME_PREFIX = {
    "app": "Server",
    "db": "Database",
    "dns": "Name server",
    CUSTOMERS_ID_IN_DIAGRAM: "Shoppers",
}
REGION_LABELS = {"eu": "Europe", "us": "America", "ap": "Asia"}


def topology_diagram(descriptor: Mapping[str, Any]) -> dict[str, Any]:
    """Return the diagram of a healthy target. Links point from client to server."""
    names_by_role = defaultdict[str, list[str]](list)
    for component in descriptor["components"]:
        names_by_role[component["role"]].append(component["name"])
    entry_components = [endpoint["component"] for endpoint in descriptor["endpoints"]]
    links = [(link["from"], link["to"]) for link in descriptor["links"]]
    pairs = [
        *product(
            [CUSTOMERS_ID_IN_DIAGRAM],
            names_by_role["dns"] + (names_by_role["edge"] or entry_components),
        ),
        *(pair for pair in links if pair[0] not in names_by_role["dns"]),
        *product(names_by_role["web"], names_by_role["cache"]),
    ]
    title = describe_target(descriptor, descriptor["rung"])
    components = [(c["name"], c["role"]) for c in descriptor["components"]]
    return {
        "title": title[:1].upper() + title[1:],
        "parts": [
            component_diagram_entry(name, role, descriptor["rung"])
            for name, role in [
                (CUSTOMERS_ID_IN_DIAGRAM, CUSTOMERS_ID_IN_DIAGRAM),
                *components,
            ]
        ],
        "links": [
            {"from": source, "to": target} for source, target in dict.fromkeys(pairs)
        ],
    }


def site_diagram_entries(
    descriptor: Mapping[str, Any], sites: "Sequence[Site]", site_of: Mapping[str, int]
) -> list[dict[str, Any]]:
    """Return each site's coordinates, if known, and its components, for
    `bench/live/static/map.js`.
    """
    from chandlery.bench.workload.sites import load_known_cities

    def position(name: str) -> list[float] | None:
        city = load_known_cities().get(name)
        return None if city is None else [city["longitude"], city["latitude"]]

    components = [(c["name"], c["role"]) for c in descriptor["components"]]
    return [
        {
            "name": site.name,
            "at": position(site.name),
            "holds": [
                component_diagram_entry(*component)
                for component in components
                if site_of[component[0]] == site_index
            ],
        }
        for site_index, site in enumerate(sites)
    ]


def component_diagram_entry(name: str, role: str, rung: str = "") -> dict[str, Any]:
    """Return the diagram entry of a healthy component. In the `vertical` topology,
    which uses bigger machines, the entry is marked as big.
    """
    kind = (
        role
        if role
        in (CUSTOMERS_ID_IN_DIAGRAM, *ROLES_INCLUDING_PRIMARY - {"web", FOLLOWER})
        else "server"
    )
    entry = {"id": name, "kind": kind, "label": component_label(name), "state": "up"}
    return (
        {**entry, "big": True}
        if rung == VERTICAL_SCALING_TOPOLOGY and role != CUSTOMERS_ID_IN_DIAGRAM
        else entry
    )


def component_label(name: str) -> str:
    """Return a component's display label, such as "Database 1" for db1."""
    if name.startswith("edge-"):
        region = name.removeprefix("edge-")
        return f"Edge {REGION_LABELS.get(region, region)}"
    stem = name.rstrip("0123456789")
    label = COMPONENT_LABEL_BY_NAME_PREFIX.get(stem, stem.capitalize())
    return f"{label} {name.removeprefix(stem)}".strip()
