"""A GeoDNS name server that directs clients to the nearest healthy edge server.

    python -m chandlery.central_baseline.dns SETTINGS.json

An edge server is a region's public entry point: a cache or a load balancer. The name
server is authoritative for one domain name, and returns one IPv4 address that depends
on the client's region. The region is derived from the EDNS client subnet if the
resolver sends one, and otherwise from the resolver's own address. An edge server counts
as down after two failed health checks, and as up after one successful check. If all are
down, the answer is the origin server's address, so that the shop stays reachable.

Other record types get an empty answer, subdomains get NXDOMAIN, and other names and
classes are refused. UPDATE and NOTIFY are not implemented, and malformed messages are
dropped. All settings are validated at startup, so that they cannot make a query fail.

Source: RFC 1035; RFC 2308, section 3 (negative caching); RFC 3225, section 3 (the DO
bit is copied); RFC 6891 (EDNS); RFC 7766 (TCP); RFC 7871, sections 6 and 7.2 (client
subnet).
"""

import asyncio
import ipaddress
import logging
import signal
import sys
from collections.abc import Collection, Mapping, Sequence, Set
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, cast

from dnslib import (
    CLASS,
    EDNS0,
    OPCODE,
    QTYPE,
    RCODE,
    RR,
    SOA,
    A,
    DNSError,
    DNSRecord,
    EDNSOption,
)

from chandlery.central_baseline.addresses import (
    EDGE_HEALTH_PATH,
    PORT_FIELD_CHECK,
    ServerSettingsReader,
    fetch_http_status,
    is_port,
)
from chandlery.central_baseline.errors import StorageError, UsageError
from chandlery.common.documents import (
    UnreadableInputError,
    did_you_mean_hint,
    read_json,
)
from chandlery.common.ports import describe_bind_error
from chandlery.common.settings import FieldCheck

# The DNS TTL is short so that clients quickly stop using the address of a failed
# server.
A_RECORD_TTL_S = 1


def _is_ipv4(value: object) -> bool:
    try:
        return isinstance(value, str) and bool(ipaddress.IPv4Address(value))
    except ValueError:
        return False


IPV4_FIELD_CHECK = FieldCheck(_is_ipv4, "an IPv4 address, such as 203.0.113.7,")
PORT_NUMBER_FIELD_CHECK = FieldCheck(
    lambda port: str(port).isdecimal() and is_port(int(port)),
    PORT_FIELD_CHECK.valid_value_description,
)
SECONDS_FIELD_CHECK = FieldCheck(
    lambda value: isinstance(value, int | float) and not isinstance(value, bool),
    "a number of seconds",
)
LISTEN_HOST_FIELD_CHECK = FieldCheck(
    lambda value: isinstance(value, str) and value.strip() != "",
    "an address to listen on",
)
REGIONS_FIELD_CHECK = FieldCheck(
    lambda value: isinstance(value, dict) and value != {},
    "each region and its nearest ones",
)
CLIENT_NETWORKS_FIELD_CHECK = FieldCheck(
    lambda value: isinstance(value, dict),
    "regions by network, such as 203.0.113.0/24,",
)


@dataclass(frozen=True)
class EdgeAddress:
    """An edge server (a region's public entry point): its region, its IP address, and
    the port used for health checks.
    """

    region: str
    host: Annotated[str, IPV4_FIELD_CHECK]
    port: Annotated[int, PORT_NUMBER_FIELD_CHECK]


@dataclass(frozen=True)
class ZoneSettings:
    """The settings of one name server."""

    name: Annotated[
        str, FieldCheck(lambda name: isinstance(name, str), "the shop's name")
    ]
    host: Annotated[str, LISTEN_HOST_FIELD_CHECK]
    port: Annotated[int, PORT_NUMBER_FIELD_CHECK]
    edges: tuple[EdgeAddress, ...]
    # This maps each network, in CIDR notation, to its region.
    networks: Annotated[Mapping[str, str], CLIENT_NETWORKS_FIELD_CHECK]
    # For each region, this lists the regions from nearest to farthest.
    distances: Annotated[Mapping[str, tuple[str, ...]], REGIONS_FIELD_CHECK]
    default_region: str
    origin_host: Annotated[str, IPV4_FIELD_CHECK]
    # Seconds between health checks of the edge servers.
    look_every_s: Annotated[float, SECONDS_FIELD_CHECK] = 0.5
    look_patience_s: Annotated[float, SECONDS_FIELD_CHECK] = 1.0

    @cached_property
    def networks_by_prefix_length(
        self,
    ) -> Mapping[int, Sequence[tuple[int, Mapping[int, str]]]]:
        """An index of the configured client networks, for longest-prefix matching.

        The index maps each IP version to a list of (prefix length, table) pairs,
        longest prefix first. Each table maps network prefixes to regions. Finding a
        client's region therefore takes at most one lookup per prefix length.
        """
        by_version: dict[int, dict[int, dict[int, str]]] = {4: {}, 6: {}}
        for cidr, region in self.networks.items():
            network = _parse_network(cidr)
            prefix = int(network.network_address) >> (
                network.max_prefixlen - network.prefixlen
            )
            by_length = by_version[network.version]
            by_length.setdefault(network.prefixlen, {})[prefix] = region
        return {
            version: sorted(lengths.items(), reverse=True)
            for version, lengths in by_version.items()
        }

    def longest_prefix_length(self, address: str) -> int:
        """Return the longest prefix length of any configured client network.

        Only networks with the same IP version as `address` count. Address bits beyond
        this length never affect which region is chosen.
        """
        lengths = self.networks_by_prefix_length[_parse_ip_address(address).version]
        return lengths[0][0] if lengths else 0


def client_region(settings: ZoneSettings, address: str) -> str:
    """Return the region of the most specific network that contains `address`."""
    try:
        client_ip = _parse_ip_address(address)
    except ValueError:
        return settings.default_region
    for length, regions in settings.networks_by_prefix_length[client_ip.version]:
        region = regions.get(int(client_ip) >> (client_ip.max_prefixlen - length))
        if region is not None:
            return region
    return settings.default_region


def choose_answer_address(
    settings: ZoneSettings, address: str, healthy: Set[str]
) -> str:
    """Return the IP address that the DNS answer should contain for a client at
    `address`.

    `healthy` is the set of regions whose edge server passes its health checks.
    """
    hosts = {edge.region: edge.host for edge in settings.edges}
    for region in settings.distances[client_region(settings, address)]:
        if region in healthy and region in hosts:
            return hosts[region]
    return settings.origin_host


def zone_settings_to_json(settings: ZoneSettings) -> dict[str, Any]:
    """Convert the settings to a JSON-serializable dict."""
    return asdict(settings)


def parse_zone_settings(document: object) -> ZoneSettings:
    """Parse and validate the name server's settings from a JSON document.

    Raises UsageError if a setting is invalid.
    """
    zone = ServerSettingsReader(document, "the zone").read_dataclass(ZoneSettings)
    regions = list(zone.distances)
    for index, edge in enumerate(zone.edges):
        _parse_region(edge.region, f"edges[{index}].region", regions)
    if len({edge.region for edge in zone.edges}) < len(zone.edges):
        raise UsageError("edges: a region has two edges, but only one can be used")
    for region, order in zone.distances.items():
        for other in order if isinstance(order, list | tuple) else [None]:
            _parse_region(other, f"distances.{region}", regions)
    for name in ("look_every_s", "look_patience_s"):
        if not 0.01 <= getattr(zone, name) <= 3600:
            raise UsageError(f"{name}: from 0.01 to 3600 seconds are needed")
    return replace(
        zone,
        name=normalize_domain(zone.name),
        host=zone.host.strip(),
        port=int(zone.port),
        edges=tuple(replace(edge, port=int(edge.port)) for edge in zone.edges),
        networks=_parse_client_networks(zone.networks, regions),
        distances={region: tuple(order) for region, order in zone.distances.items()},
        default_region=_parse_region(zone.default_region, "default_region", regions),
    )


def _parse_region(value: object, label: str, regions: Collection[str]) -> str:
    if isinstance(value, str) and value in regions:
        return value
    suggestion = did_you_mean_hint(str(value), regions)
    raise UsageError(f"{label}: distances has no region {value!r}; {suggestion}")


def _parse_ip_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an IP address, unwrapping the IPv4-mapped form (::ffff:203.0.113.7) that
    dual-stack sockets report.
    """
    parsed = ipaddress.ip_address(text)
    return getattr(parsed, "ipv4_mapped", None) or parsed


def _parse_network(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
    """Parse a network in CIDR notation, allowing host bits as in 203.0.113.1/24."""
    return ipaddress.ip_network(text, strict=False)


def _parse_client_networks(
    raw_networks: Mapping[str, str], regions: Collection[str]
) -> dict[str, str]:
    networks: dict[str, str] = {}
    for cidr, region in raw_networks.items():
        try:
            network = str(_parse_network(cidr.strip()))
        except ValueError as error:
            raise UsageError(
                f"networks: {error}; use the form 203.0.113.0/24"
            ) from None
        region = _parse_region(region, f"networks.{cidr}", regions)
        if networks.setdefault(network, region) != region:
            raise UsageError(f"networks: {network} is assigned to two regions")
    return networks


def normalize_domain(value: object) -> str:
    """Normalize a domain name to its form in DNS queries: lower case, IDNA-encoded and
    without a trailing dot.
    """
    try:
        name = str(value).strip().rstrip(".").lower().encode("idna").decode()
    except UnicodeError:
        name = ""
    if not isinstance(value, str) or not name or set(name) & set("/: "):
        raise UsageError("name: the shop's name is needed, such as shop.test")
    return name


NEGATIVE_TTL_S = 60  # Resolvers may cache a negative answer for this long.
# The SOA record's serial, refresh, retry, expire and negative caching TTL. The first
# four are used only by secondary name servers, which this zone does not have.
SOA_SERIAL_AND_TIMERS = (1, 3600, 600, 86400, NEGATIVE_TTL_S)
# A UDP payload of this size avoids IP fragmentation on almost all networks.
MAX_UDP_PAYLOAD_BYTES = 1232
EDNS_CLIENT_SUBNET_OPTION_CODE = 8
# The DNS response code BADVERS is 16. An EDNS record stores the response code without
# its lowest four bits, so the stored value is 16 >> 4 = 1.
EDNS_BAD_VERSION_RCODE = 1
QCLASS_ANY = 255
DNSSEC_OK_FLAG = 0x8000
# This maps each address family to the length of its addresses in bytes.
ADDRESS_BYTES_BY_FAMILY = {1: 4, 2: 16}


class MalformedQueryError(ValueError):
    """A query has a malformed EDNS record or option."""


@dataclass(frozen=True)
class ClientSubnet:
    """An EDNS client subnet option, in which a resolver names the client's network."""

    family: int
    # Prefix length of the client's network ("source prefix length" in RFC 7871).
    prefix_length: int
    address: bytes

    @classmethod
    def parse(cls, data: bytes) -> ClientSubnet:
        """Parse the option's data. Raises MalformedQueryError."""
        if len(data) < 4:
            raise MalformedQueryError("the client subnet option is too short")
        family, bits, scope, address = int.from_bytes(data[:2]), *data[2:4], data[4:]
        size = ADDRESS_BYTES_BY_FAMILY.get(family, 0)
        if bits > 8 * size or scope or len(address) != (bits + 7) // 8:
            raise MalformedQueryError(
                "the client subnet option has inconsistent lengths"
            )
        if int.from_bytes(address) & ((1 << 8 * len(address) - bits) - 1):
            raise MalformedQueryError(
                "the client subnet has bits set beyond its prefix"
            )
        return cls(family, bits, address)

    @property
    def network_address(self) -> str:
        """The first address of the network."""
        padded = self.address.ljust(ADDRESS_BYTES_BY_FAMILY[self.family], b"\0")
        return str(ipaddress.ip_address(padded))

    def to_edns_option(self, scope: int) -> EDNSOption:
        """Build the EDNS client subnet option for a DNS response.

        `scope` is a prefix length. Resolvers may reuse the answer for all clients whose
        addresses share a prefix of that length.
        """
        head = self.family.to_bytes(2) + bytes((self.prefix_length, scope))
        return EDNSOption(EDNS_CLIENT_SUBNET_OPTION_CODE, head + self.address)


def build_response(
    settings: ZoneSettings, data: bytes, address: str, healthy: set[str]
) -> bytes | None:
    """Return the response to the DNS message `data`, which was received from `address`.
    Return None if the message is not a valid query.
    """
    try:
        query = DNSRecord.parse(data)
    except DNSError, ValueError, IndexError, UnicodeError:
        return None
    if query.header.qr or len(query.questions) != 1:
        return None
    reply = query.reply(ra=0, aa=1)
    opt_records = [record for record in query.ar if record.rtype == QTYPE.OPT]
    is_bad_version = any(record.ttl >> 16 & 0xFF for record in opt_records)
    options = []
    try:
        subnet = _find_client_subnet(opt_records)
    except MalformedQueryError:
        reply.header.rcode = RCODE.FORMERR
    else:
        # An EDNS scope prefix length of 0 tells resolvers that the answer is valid for
        # all clients.
        scope = 0
        # A prefix length of 0 asks the server to ignore the client's subnet.
        if subnet is not None and subnet.prefix_length:
            address, scope = (
                subnet.network_address,
                settings.longest_prefix_length(subnet.network_address),
            )
        if subnet is not None:
            options = [subnet.to_edns_option(scope)]
        if not is_bad_version:
            _add_answer_records(reply, settings, address, healthy)
    if opt_records:
        ext_rcode = EDNS_BAD_VERSION_RCODE if is_bad_version else 0
        flags = "do" if opt_records[0].ttl & DNSSEC_OK_FLAG else ""
        reply.add_ar(
            EDNS0(
                flags=flags,
                ext_rcode=ext_rcode,
                udp_len=MAX_UDP_PAYLOAD_BYTES,
                opts=options,
            )
        )
    packed: bytes = reply.pack()
    return packed


def _find_client_subnet(opt_records: list[RR]) -> ClientSubnet | None:
    if len(opt_records) > 1:
        raise MalformedQueryError("two EDNS records")
    for record in opt_records:
        for option in record.rdata:
            if option.code == EDNS_CLIENT_SUBNET_OPTION_CODE:
                return ClientSubnet.parse(option.data)
    return None


def _add_answer_records(
    reply: DNSRecord, settings: ZoneSettings, address: str, healthy: set[str]
) -> None:
    question = reply.q
    name = str(question.qname).rstrip(".").lower()
    if reply.header.opcode != OPCODE.QUERY:
        reply.header.aa = 0
        reply.header.rcode = RCODE.NOTIMP
        return
    is_in_zone = name == settings.name or name.endswith(f".{settings.name}")
    if not is_in_zone or question.qclass not in {CLASS.IN, QCLASS_ANY}:
        reply.header.aa = 0
        reply.header.rcode = RCODE.REFUSED
        return
    authority = RR(
        settings.name,
        QTYPE.SOA,
        rdata=SOA(settings.name, f"hostmaster.{settings.name}", SOA_SERIAL_AND_TIMERS),
        ttl=NEGATIVE_TTL_S,
    )
    if name != settings.name:
        reply.header.rcode = RCODE.NXDOMAIN
        reply.add_auth(authority)
    elif question.qtype in {QTYPE.A, QTYPE.ANY}:
        answer = choose_answer_address(settings, address, healthy)
        reply.add_answer(
            RR(question.qname, QTYPE.A, rdata=A(answer), ttl=A_RECORD_TTL_S)
        )
    elif question.qtype == QTYPE.SOA:
        reply.add_answer(authority)
    else:
        reply.add_auth(authority)


FAILED_CHECKS_UNTIL_UNHEALTHY = 2
TCP_IDLE_TIMEOUT_S = 10.0
MAX_TCP_CONNECTIONS = 200

LOG = logging.getLogger("chandlery.dns")


class EdgeHealthChecker:
    """Runs health checks and tracks which regions have a healthy edge server."""

    def __init__(self, settings: ZoneSettings) -> None:
        self._settings = settings
        self._failure_counts = dict.fromkeys(
            (edge.region for edge in settings.edges), 0
        )

    @property
    def healthy_regions(self) -> set[str]:
        return {
            region
            for region, failures in self._failure_counts.items()
            if failures < FAILED_CHECKS_UNTIL_UNHEALTHY
        }

    async def check_periodically(self) -> None:
        """Check the health of every edge server periodically, until cancelled."""
        while True:
            await asyncio.gather(
                *(self._check_edge(edge) for edge in self._settings.edges)
            )
            await asyncio.sleep(self._settings.look_every_s)

    async def _check_edge(self, edge: EdgeAddress) -> None:
        healthy_before = self.healthy_regions
        timeout_s = self._settings.look_patience_s
        if (
            await fetch_http_status(edge.host, edge.port, EDGE_HEALTH_PATH, timeout_s)
            == 200
        ):
            self._failure_counts[edge.region] = 0
        else:
            self._failure_counts[edge.region] += 1
        if self.healthy_regions != healthy_before:
            LOG.warning(
                "healthy edges: %s", ", ".join(sorted(self.healthy_regions)) or "none"
            )


class UdpDnsProtocol(asyncio.DatagramProtocol):
    """The DNS-over-UDP protocol, which sends one response per query."""

    def __init__(self, settings: ZoneSettings, health: EdgeHealthChecker) -> None:
        self._settings = settings
        self._health_checker = health
        self._transport: asyncio.DatagramTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # The cast is needed because asyncio's datagram transports do not subclass
        # DatagramTransport.
        self._transport = cast("asyncio.DatagramTransport", transport)

    def datagram_received(self, data: bytes, address: tuple[str, int]) -> None:
        reply = build_response(
            self._settings, data, address[0], self._health_checker.healthy_regions
        )
        if reply is not None and self._transport is not None:
            self._transport.sendto(reply, address)


class TcpDnsServer:
    """Serves DNS over TCP (RFC 7766), which resolvers use as a fallback for UDP.

    One connection can carry any number of length-prefixed queries.
    """

    def __init__(self, settings: ZoneSettings, health: EdgeHealthChecker) -> None:
        self._settings = settings
        self._health_checker = health
        self._connection_count = 0

    async def serve_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Answer the DNS queries on one TCP connection. Close the connection when the
        client sends an invalid query or is idle for `TCP_IDLE_TIMEOUT_S` seconds.
        """
        self._connection_count += 1
        address = writer.get_extra_info("peername")[0]
        try:
            while self._connection_count <= MAX_TCP_CONNECTIONS:
                async with asyncio.timeout(TCP_IDLE_TIMEOUT_S):
                    length = int.from_bytes(await reader.readexactly(2))
                    data = await reader.readexactly(length)
                    healthy = self._health_checker.healthy_regions
                    reply = build_response(self._settings, data, address, healthy)
                    if reply is None:
                        break
                    writer.write(len(reply).to_bytes(2) + reply)
                    await writer.drain()
        except TimeoutError, OSError, asyncio.IncompleteReadError:
            pass  # The client disconnected or was idle for too long.
        finally:
            self._connection_count -= 1
            writer.close()


async def run_name_server(settings: ZoneSettings) -> None:
    """Serve DNS over UDP and TCP until SIGTERM or SIGINT."""
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signum, stop.set)
    health = EdgeHealthChecker(settings)
    listen_address = (settings.host, settings.port)
    transport, _ = await loop.create_datagram_endpoint(
        lambda: UdpDnsProtocol(settings, health), local_addr=listen_address
    )
    listener = await asyncio.start_server(
        TcpDnsServer(settings, health).serve_connection, *listen_address
    )
    health_task = asyncio.ensure_future(health.check_periodically())
    await stop.wait()
    health_task.cancel()
    transport.close()
    listener.close()


def main(path: Path) -> int:
    """Run the name server and return its exit code, which is 2 for invalid settings."""
    try:
        settings = parse_zone_settings(read_json(path))
    except UnreadableInputError as error:
        print(f"dns: {error}", file=sys.stderr)
        return UsageError.exit_code
    except UsageError as error:
        print(f"dns: {path}: {error}", file=sys.stderr)
        return error.exit_code
    try:
        asyncio.run(run_name_server(settings))
    except OSError as error:
        listen_address = f"{settings.host}:{settings.port}"
        print(
            f"dns: cannot listen on {listen_address}: {describe_bind_error(error)}",
            file=sys.stderr,
        )
        return StorageError.exit_code
    return 0


if __name__ == "__main__":
    logging.basicConfig(stream=sys.stderr, format="%(asctime)s %(message)s")
    if len(sys.argv) != 2:
        sys.exit("usage: python -m chandlery.central_baseline.dns SETTINGS.json")
    sys.exit(main(Path(sys.argv[1])))
