"""Runs HAProxy in two roles: as the load balancer in front of the web servers, and as
each web server's proxy to the primary database.

The load balancer retries a failed GET request on another web server. It never resends a
purchase, which may already have been executed. A web server that returns 404 on
/health is shutting down and gets no new requests. Web servers are added and removed
through HAProxy's admin socket, because reloading the configuration would drop
connections.

In front of a user's service, the load balancer resends no request that may have
arrived, and accepts any status below 500 as healthy. A client on loopback, such as the
check of an application, may choose the web server with a request header.

The load balancer also sheds load. Requests beyond a web server's concurrency limit
wait in a bounded queue, and further ones are rejected with `Retry-After`. The shop's
reads have a backend of their own, with its own limit and queue, so that purchases which
wait for the database cannot stop browsing. A request to the shop is dropped when its
client disconnects. Any route of a user's service may be a write, so all its requests
share one queue, in which those that look like reads yield to the others.

Source: HAProxy 2.8 configuration manual (retry-on, disable-l7-retry, timeout check) and
management guide (add server, del server). "timeout check" limits only the wait for a
health check's response. Connecting is limited by the smaller of "timeout connect" and
"inter".
"""

import asyncio
import contextlib
import json
import signal
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from shlex import quote

from chandlery.central_baseline.addresses import EDGE_HEALTH_PATH, fetch_http_status
from chandlery.central_baseline.servers.binaries import HAPROXY, ThirdPartyServer
from chandlery.central_baseline.servers.patroni import DatabaseNodeConfig
from chandlery.common.ports import LOOPBACK_HOST, SERVER_HEADER
from chandlery.common.processes.children import Command, ProcessStartError

APP_SERVER_BACKEND_NAME = "app"
READ_BACKEND_NAME = "reads"
MAX_BALANCER_CONNECTIONS = 4000
MAX_PROXY_CONNECTIONS = 1000
MAX_THREADS = 64
RESERVED_FILE_DESCRIPTORS = 200
"""Open files that HAProxy may use for its listeners, health checks and threads."""
MAX_REQUESTS_PER_SERVER = 256
"""Default number of concurrent requests that one backend sends to one web server."""
MAX_QUEUED_READS = 256
"""Queue length at which the load balancer starts to reject reads."""
MAX_QUEUED_REQUESTS = 512
"""Queue length at which the load balancer rejects all requests."""
ADMIN_SOCKET_TIMEOUT_S = 2.0
SERVER_STATE_POLL_INTERVAL_S = 0.05
DRAIN_TIMEOUT_S = 10.0
ENTER_ROTATION_TIMEOUT_S = 15.0


class BalancerDown(ProcessStartError):
    """HAProxy does not respond on its admin socket."""


@dataclass(frozen=True)
class HealthCheckTiming:
    """The timing of HAProxy's health checks. After two failed checks, HAProxy stops
    sending requests to a server.

    The timeouts are generous on purpose. A crashed server refuses connections, so it is
    detected without any timeout. A server that is merely slow is probably overloaded,
    and removing it would overload the remaining servers too.
    """

    interval_ms: int = 500
    # Interval between health checks after a check has failed.
    retry_interval_ms: int = 200
    # A check fails if its response takes longer than this.
    response_timeout_ms: int = 2000
    # Timeout for connecting to a backend server when forwarding a client's request.
    # Health checks use the smaller of this timeout and the check interval,
    # `interval_ms`.
    connect_timeout_ms: int = 1000

    @classmethod
    def from_failure_detection_time(
        cls, seconds: float, parts: int
    ) -> HealthCheckTiming:
        """Return health check timings that detect an unresponsive server after the
        given number of seconds.

        The check interval and the check timeout are each `seconds / parts`. Client
        requests get the full `seconds` as their connect timeout. HAProxy also marks a
        server as down when client requests fail, so a shorter connect timeout would
        cause detection too early.
        """
        interval_ms = max(1, int(seconds * 1000 / parts))
        return cls(interval_ms, interval_ms, interval_ms, interval_ms * parts)

    @property
    def haproxy_options(self) -> str:
        """The health check timing as options for an HAProxy `server` line."""
        return (
            f"check inter {self.interval_ms}ms fastinter {self.retry_interval_ms}ms "
            "fall 2"
        )


APP_HEALTH_CHECK_TIMING = HealthCheckTiming()


def haproxy_options_for_app_server(
    checks: HealthCheckTiming, requests_per_server: int | None = None
) -> str:
    """Return the options for a web server's `server` line in haproxy.cfg.

    With these options, HAProxy marks the server as down after failed health checks, and
    also after repeated connection failures on real requests.
    """
    return (
        f"{checks.haproxy_options} downinter 500ms rise 2 observe layer4 error-limit 3 "
        "on-error mark-down on-marked-down shutdown-sessions "
        f"maxconn {requests_per_server or MAX_REQUESTS_PER_SERVER}"
    )


def _format_503_response_config(reason: str, message: str) -> str:
    """Return the haproxy.cfg arguments that make HAProxy send a 503 response. The
    response body has the same JSON format as the shop's own errors.
    """
    body = json.dumps({"error": {"reason": reason, "message": message}})
    return f"status 503 content-type application/json string '{body}' hdr Retry-After 1"


OVERLOADED_RESPONSE = _format_503_response_config(
    "overloaded", "too many requests; this one had no effect"
)
UNAVAILABLE_RESPONSE = _format_503_response_config(
    "unavailable", "no web server answered in time; try again"
)


def _treat_no_server_as_backup(_: str) -> bool:
    return False


# This haproxy.cfg section makes HAProxy resolve host names at run time. HAProxy can
# then follow IP address changes, and can start before a server's name resolves.
RESOLVERS_SECTION = """\
resolvers system
    parse-resolv-conf
    hold valid 1s

"""
RESOLVER_OPTIONS = " resolvers system init-addr none"


@dataclass(frozen=True)
class BalancerSettings:
    """A load balancer's listen address, files and health checks."""

    host: str
    port: int
    state_dir: Path
    log_path: Path
    health_check_timing: HealthCheckTiming = APP_HEALTH_CHECK_TIMING
    # Given a web server's name, returns True if that server is in another region.
    # HAProxy uses such backup servers only when no server in its own region is healthy.
    backup_server_predicate: Callable[[str], bool] = _treat_no_server_as_backup
    thread_count: int = 0  # With 0, HAProxy runs one thread per core.
    # The path of the health check, if the web servers run a user's service.
    custom_app_health_path: str | None = None
    # The concurrency limit of each web server, or None for MAX_REQUESTS_PER_SERVER.
    requests_per_server: int | None = None

    @property
    def backend_names(self) -> tuple[str, ...]:
        """HAProxy's backends, each of which lists all web servers."""
        if self.custom_app_health_path is None:
            return APP_SERVER_BACKEND_NAME, READ_BACKEND_NAME
        return (APP_SERVER_BACKEND_NAME,)

    @property
    def admin_socket_path(self) -> Path:
        # Keep the socket's file name short, because Unix socket paths are limited in
        # length. HAProxy temporarily appends a suffix to the path, which leaves at most
        # 97 bytes.
        return self.state_dir / "ha.sock"


class BalancerServer(ThirdPartyServer):
    """An HAProxy load balancer in front of the web servers."""

    name = "haproxy"
    program = HAPROXY
    # On SIGUSR1, HAProxy finishes open requests and then exits. Its setting
    # `hard-stop-after` limits how long that may take.
    stop_signal = signal.SIGUSR1

    def __init__(self, settings: BalancerSettings, members: Mapping[str, str]) -> None:
        """Create the load balancer.

        `members` maps web server names to host:port. The mapping is read each time
        HAProxy starts, so a restart picks up changes to it.
        """
        # HAProxy needs a log file of its own. HAProxy clears the O_APPEND flag on its
        # output, so in a shared file it would overwrite the lines of other processes.
        super().__init__(
            settings.state_dir, settings.log_path, f"{settings.host}:{settings.port}"
        )
        self._settings = settings
        self._app_addresses = members
        self.runtime_api = HaproxyRuntimeClient(
            settings.admin_socket_path,
            settings.health_check_timing,
            settings.backup_server_predicate,
            settings.requests_per_server,
            settings.backend_names,
        )

    def config_files(self) -> dict[str, str]:
        return {"haproxy.cfg": balancer_config(self._settings, self._app_addresses)}

    def command(self) -> Command:
        return self.build_command("-db", "-f", str(self.state_dir / "haproxy.cfg"))

    async def is_ready(self) -> bool:
        """Return True once a web server responds through the balancer."""
        host = self._settings.host
        port = self._settings.port
        if self._settings.custom_app_health_path is not None:
            # Do not wait for a service, which may still be starting on another host.
            return await fetch_http_status(host, port, EDGE_HEALTH_PATH) is not None
        return await fetch_http_status(host, port, "/health") == 200


def _connection_limit_line(connections: int) -> str:
    """Return the haproxy.cfg line that allows about this many client connections.

    HAProxy refuses to start if a global `maxconn` needs more open files than the system
    allows. With `fd-hard-limit`, it derives `maxconn` from the lower of the two limits.
    """
    return f"fd-hard-limit {2 * connections + RESERVED_FILE_DESCRIPTORS}"


def _thread_limit_line(threads: int) -> str:
    """Return the haproxy.cfg line that limits the threads, or "" for one per core."""
    return f"    nbthread {min(threads, MAX_THREADS)}\n" if threads else ""


SHOP_BACKEND_CONFIG = """\
    # Reuse connections, so that a reconnecting client costs the web server nothing.
    http-reuse always
    # Drop the request of a client that has disconnected.
    option abortonclose
    retries 3
    retry-on conn-failure empty-response response-timeout
    # Never resend a write, because it may have succeeded without a response.
    http-request disable-l7-retry if ! METH_GET ! METH_HEAD
    option httpchk
    http-check send meth GET uri /health
    http-check disable-on-404
    http-check expect status 200
"""
CLIENT_ADDRESS_RULE = """\
    # Wrong passwords are counted per address. Web servers trust this last entry.
    http-request add-header X-Forwarded-For %[src]
"""
CUSTOM_APP_BACKEND_CONFIG = """\
    # The service may close idle connections, and any of its routes may be a write.
    http-reuse safe
    retries 3
    retry-on conn-failure
    option httpchk
    http-check send meth GET uri {path} hdr Host localhost
    http-check expect ! rstatus ^5
"""
SERVER_CHOICE_RULES = f"""\
    # A local client may name a server, which gets the request unless it is down.
    http-request set-var(txn.server) req.hdr({SERVER_HEADER}) if {{ src 127.0.0.0/8 }}
    http-request del-header {SERVER_HEADER}
    acl names_server var(txn.server) -m found
    use-server %[var(txn.server)] if names_server
    http-after-response set-header {SERVER_HEADER} %s if names_server
"""


READ_METHODS_ACL = "    acl is_read method GET HEAD OPTIONS\n"
SHOP_ROUTING_RULES = f"""\
{READ_METHODS_ACL}\
    acl is_read path /api/quote
    use_backend {READ_BACKEND_NAME} if is_read
"""


def _backend_rules(settings: BalancerSettings, backend: str) -> str:
    if backend == READ_BACKEND_NAME:
        return _load_shedding_rule(MAX_QUEUED_READS) + SHOP_BACKEND_CONFIG
    if settings.custom_app_health_path is None:
        shedding = _load_shedding_rule(MAX_QUEUED_REQUESTS)
        return shedding + CLIENT_ADDRESS_RULE + SHOP_BACKEND_CONFIG
    return (
        READ_METHODS_ACL
        + _load_shedding_rule(MAX_QUEUED_READS, "is_read ")
        + _load_shedding_rule(MAX_QUEUED_REQUESTS)
        + "    http-request set-priority-class int(1) if is_read\n"
        + SERVER_CHOICE_RULES
        + CUSTOM_APP_BACKEND_CONFIG.format(path=settings.custom_app_health_path)
    )


def _load_shedding_rule(queue_length: int, condition: str = "") -> str:
    return (
        f"    http-request return {OVERLOADED_RESPONSE} "
        f"if {condition}{{ queue ge {queue_length} }}\n"
    )


def balancer_config(
    place: BalancerSettings, members: Mapping[str, str], names_move: bool = False
) -> str:
    """Return the content of the load balancer's haproxy.cfg.

    `members` maps web server names to host:port. Pass `names_move=True` if the web
    servers' IP addresses can change, so that HAProxy re-resolves their host names.
    """
    resolvers, options = (
        (RESOLVERS_SECTION, RESOLVER_OPTIONS) if names_move else ("", "")
    )
    servers = "".join(
        f"    server {name} {address}"
        f"{' backup' if place.backup_server_predicate(name) else ''}\n"
        for name, address in members.items()
    )
    limits = haproxy_options_for_app_server(
        place.health_check_timing, place.requests_per_server
    )
    routing = SHOP_ROUTING_RULES if READ_BACKEND_NAME in place.backend_names else ""
    backends = "".join(
        f"""
backend {name}
    balance leastconn
    option allbackups
{_backend_rules(place, name)}\
    default-server {limits}{options}
{servers}"""
        for name in place.backend_names
    )
    return f"""\
global
    log stdout format iso local0 notice
    stats socket {quote(str(place.admin_socket_path))} mode 600 level admin
    {_connection_limit_line(MAX_BALANCER_CONNECTIONS)}
{_thread_limit_line(place.thread_count)}    hard-stop-after 5s

{resolvers}defaults
    mode http
    log global
    option redispatch 1
    option dontlognull
    timeout connect {place.health_check_timing.connect_timeout_ms}ms
    timeout client 75s
    timeout server 15s
    timeout tunnel 1h
    timeout queue 1s
    timeout http-request 10s
    timeout http-keep-alive 75s
    timeout check {place.health_check_timing.response_timeout_ms}ms
    http-error {UNAVAILABLE_RESPONSE}

frontend public
    bind {place.host}:{place.port}
    monitor-uri {EDGE_HEALTH_PATH}
    monitor fail if {{ nbsrv({APP_SERVER_BACKEND_NAME}) eq 0 }}
{routing}\
    default_backend {APP_SERVER_BACKEND_NAME}
{backends}"""


class HaproxyRuntimeClient:
    """A client for a running HAProxy's admin socket."""

    def __init__(
        self,
        socket: Path,
        checks: HealthCheckTiming = APP_HEALTH_CHECK_TIMING,
        is_backup: Callable[[str], bool] = _treat_no_server_as_backup,
        requests_per_server: int | None = None,
        backends: Sequence[str] = (APP_SERVER_BACKEND_NAME,),
    ) -> None:
        """Create a client for the HAProxy admin socket at the given path.

        The other parameters apply to web servers added with `add_server`. `checks`
        sets their health check timing. The function `is_backup` decides which of them
        are backup servers. Every server is a member of all `backends`.
        """
        self._backends = backends
        self._backup_server_predicate = is_backup
        self._socket_path = socket
        self._server_options = haproxy_options_for_app_server(
            checks, requests_per_server
        )

    async def send_command(self, command: str) -> str:
        """Send one command and return the response. Raises BalancerDown."""
        try:
            async with asyncio.timeout(ADMIN_SOCKET_TIMEOUT_S):
                reader, writer = await asyncio.open_unix_connection(
                    str(self._socket_path)
                )
                try:
                    writer.write(command.encode() + b"\n")
                    return (await reader.read()).decode()
                finally:
                    writer.close()
        except (OSError, TimeoutError) as error:
            raise BalancerDown(
                f"HAProxy does not answer at {self._socket_path}"
            ) from error

    async def stats(self) -> list[dict[str, str]]:
        """Return HAProxy's statistics: one row per frontend, backend and server."""
        lines = (await self.send_command("show stat")).lstrip("# ").strip().splitlines()
        if not lines:
            raise BalancerDown(f"HAProxy closed the connection at {self._socket_path}")
        columns = lines[0].split(",")
        return [dict(zip(columns, line.split(","), strict=False)) for line in lines[1:]]

    async def add_server(self, name: str, address: str) -> None:
        """Add a server, which receives requests once its health check passes."""
        options = self._server_options + (
            " backup" if self._backup_server_predicate(name) else ""
        )
        for server in self._qualified_names(name):
            command = f"add server {server} {address} {options}"
            if "registered" not in (response := await self.send_command(command)):
                raise ProcessStartError(f"HAProxy refused {name}: {response.strip()}")
            await self.send_command(f"enable health {server}")
            await self.send_command(f"enable server {server}")

    def _qualified_names(self, name: str) -> list[str]:
        return [f"{backend}/{name}" for backend in self._backends]

    async def wait_until_in_rotation(self, name: str) -> None:
        """Wait until HAProxy routes requests to the named server, for at most
        `ENTER_ROTATION_TIMEOUT_S` seconds.

        Return immediately if HAProxy does not know the server or does not respond.
        """
        with contextlib.suppress(ProcessStartError):
            for _ in range(
                int(ENTER_ROTATION_TIMEOUT_S / SERVER_STATE_POLL_INTERVAL_S)
            ):
                if await self._is_in_rotation(name):
                    return
                await asyncio.sleep(SERVER_STATE_POLL_INTERVAL_S)

    async def remove_server(self, name: str) -> None:
        """Let a web server finish its requests, and then remove it from HAProxy.

        HAProxy refuses to delete a server that still has connections, so the deletion
        is retried. HAProxy closes those connections asynchronously, and version 2.8 has
        no command that waits for them (github.com/haproxy/haproxy/issues/2323).
        """
        for server in self._qualified_names(name):
            await self.send_command(f"set server {server} state drain")
        await self._wait_until_idle(name)
        for server in self._qualified_names(name):
            await self._delete_server(server)

    async def _delete_server(self, server: str) -> None:
        await self.send_command(f"set server {server} state maint")
        for _ in range(int(DRAIN_TIMEOUT_S / SERVER_STATE_POLL_INTERVAL_S)):
            response = await self.send_command(f"del server {server}")
            if "still has connections" not in response:
                break
            await asyncio.sleep(SERVER_STATE_POLL_INTERVAL_S)
        if "deleted" not in response:
            raise ProcessStartError(
                f"HAProxy did not remove {server}: {response.strip()}"
            )

    async def _wait_until_idle(self, name: str) -> None:
        """Wait up to `DRAIN_TIMEOUT_S` until the server has no active sessions."""
        for _ in range(int(DRAIN_TIMEOUT_S / SERVER_STATE_POLL_INTERVAL_S)):
            rows = await self._server_stats_rows(name)
            if not any(int(row["scur"] or 0) for row in rows):
                return
            await asyncio.sleep(SERVER_STATE_POLL_INTERVAL_S)

    async def _is_in_rotation(self, name: str) -> bool:
        rows = await self._server_stats_rows(name)
        return all(row["status"].startswith("UP") for row in rows)

    async def _server_stats_rows(self, name: str) -> list[dict[str, str]]:
        return [row for row in await self.stats() if row["svname"] == name]


PRIMARY_HEALTH_CHECK_TIMING = HealthCheckTiming(
    response_timeout_ms=1000, connect_timeout_ms=300
)
BLOCKED_SEND_TIMEOUT_MS = 20_000
"""The proxy resets a connection whose database accepts no data for this long. HAProxy
only half-closes a connection with unsent data when it marks a server down, which a
client that is blocked in a large write does not notice.
"""


class DatabaseProxy(ThirdPartyServer):
    """HAProxy in TCP mode, which forwards connections to the current primary.

    Each web server has its own proxy, so the proxy is not a single point of failure.
    The proxy polls each node's Patroni API to find the primary, sends new connections
    there, and closes connections to a demoted node.
    """

    name = "database-proxy"
    program = HAPROXY

    def __init__(
        self,
        folder: Path,
        log: Path,
        ports: tuple[int, int],
        nodes: Sequence[DatabaseNodeConfig],
        checks: HealthCheckTiming = PRIMARY_HEALTH_CHECK_TIMING,
        threads: int = 0,
        standby_port: int | None = None,
    ) -> None:
        """Create the proxy. `ports` is (database port, health check port)."""
        super().__init__(folder, log, f"{LOOPBACK_HOST}:{ports[0]}")
        self._database_and_health_ports = ports
        self._database_nodes = nodes
        self._thread_count = threads
        self._standby_port = standby_port
        self._health_check_timing = checks

    def config_files(self) -> dict[str, str]:
        return {
            "haproxy.cfg": database_proxy_config(
                self._database_and_health_ports,
                self._database_nodes,
                self._health_check_timing,
                threads=self._thread_count,
                standby_port=self._standby_port,
            )
        }

    def command(self) -> Command:
        return self.build_command("-db", "-f", str(self.state_dir / "haproxy.cfg"))

    async def is_ready(self) -> bool:
        """Return True if the proxy is running, even if there is no primary."""
        return (
            await fetch_http_status(
                LOOPBACK_HOST, self._database_and_health_ports[1], "/health"
            )
            == 200
        )

    async def wait_until_primary_found(self) -> None:
        """Wait until the proxy forwards to exactly one node. HAProxy assumes that all
        nodes are up until it has checked them.
        """
        while True:
            if (
                await fetch_http_status(
                    LOOPBACK_HOST, self._database_and_health_ports[1], "/primary"
                )
                == 200
            ):
                return
            await asyncio.sleep(SERVER_STATE_POLL_INTERVAL_S)


def database_proxy_config(
    ports: tuple[int, int],
    nodes: Sequence[DatabaseNodeConfig],
    checks: HealthCheckTiming = PRIMARY_HEALTH_CHECK_TIMING,
    names_move: bool = False,
    health_host: str = LOOPBACK_HOST,
    threads: int = 0,
    standby_port: int | None = None,
) -> str:
    """Return the content of haproxy.cfg for a proxy to the primary database.

    Pass `names_move=True` if the database nodes' IP addresses can change, so that
    HAProxy re-resolves their host names. The proxy's own health endpoint listens on
    `health_host`. With 0 `threads`, HAProxy runs one per core. Connections to
    `standby_port` go to a standby, or to the primary if there is none.
    """
    port, health_port = ports
    resolvers, options = (
        (RESOLVERS_SECTION, RESOLVER_OPTIONS) if names_move else ("", "")
    )
    # A longer failure detection timeout, which sets the connect timeout, also applies.
    send_timeout_ms = max(BLOCKED_SEND_TIMEOUT_MS, checks.connect_timeout_ms)
    # HAProxy 2.8 ignores `tcp-ut` on a `default-server` line.
    servers = "".join(
        f"    server {node.name} {node.postgres_address} port {node.rest_port} "
        f"tcp-ut {send_timeout_ms}ms\n"
        for node in nodes
    )
    forwarding = f"""\
    # Without this, shutdown-sessions leaves a connection hanging that is still opening.
    option abortonclose
    option clitcpka
    option srvtcpka
    http-check expect status 200
    timeout check {checks.response_timeout_ms}ms
    default-server {checks.haproxy_options} downinter 500ms rise 1 \
on-marked-down shutdown-sessions{options}
{servers}"""
    standbys = f"""
listen standbys
    mode tcp
    bind {LOOPBACK_HOST}:{standby_port}
    balance leastconn
    retries 2
    option redispatch 1
    use_backend primary if {{ nbsrv(standbys) eq 0 }}
    option httpchk OPTIONS /replica
{forwarding}"""
    return f"""\
global
    log stdout format iso local0 notice
    {_connection_limit_line(MAX_PROXY_CONNECTIONS)}
    # A node counts as up until its first check, which must not wait a whole interval.
    max-spread-checks 100ms
{_thread_limit_line(threads)}
{resolvers}defaults
    log global
    timeout connect {checks.connect_timeout_ms}ms
    timeout queue 300ms
    timeout client 1h
    timeout server 1h

frontend health
    mode http
    bind {health_host}:{health_port}
    http-request return status 503 if {{ path /primary }} !{{ nbsrv(primary) eq 1 }}
    http-request return status 200

listen primary
    mode tcp
    bind {LOOPBACK_HOST}:{port}
    retries 0
    option httpchk OPTIONS /primary
{forwarding}\
{standbys if standby_port else ""}"""
