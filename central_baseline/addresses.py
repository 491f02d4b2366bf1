"""Validates ports and database URLs, and probes HTTP health endpoints.

The validation lets a command report bad arguments before it starts any server.
"""

import asyncio
import errno
import hmac
import ipaddress
import re
import socket
from collections.abc import Sequence

from chandlery.central_baseline.dsn import (
    DEFAULT_DATABASE_NAMES,
    DatabaseAndRoleNames,
    Dsn,
    InvalidDsn,
)
from chandlery.central_baseline.errors import UnsafeOperationError, UsageError
from chandlery.common.ports import LOOPBACK_HOST, find_bind_error, find_free_ports
from chandlery.common.settings import FieldCheck, FieldReader

MAX_HOSTNAME_LENGTH = 253  # This is the length limit of a DNS name.
EDGE_KEY_HEADER = "X-Edge-Key"


def choose_free_port(port: int | None, host: str = LOOPBACK_HOST) -> int:
    """Return `port` after checking that it is free, or any free port if it is None."""
    if port is None:
        return find_free_ports(1, host)[0]
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        # The servers set SO_REUSEADDR, so this test socket sets it too. Without the
        # option, a connection in TIME_WAIT would make the port look taken.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OverflowError as error:
            raise UsageError(f"port {port} is not between 1 and 65535") from error
        except OSError as error:
            raise UnsafeOperationError(
                _describe_bind_failure(error, host, port)
            ) from error
    return port


def _describe_bind_failure(error: OSError, host: str, port: int) -> str:
    if error.errno == errno.EADDRINUSE:
        return (
            f"port {port} on {host} is taken by another program; choose another with "
            "--port, or omit --port"
        )
    return f"port {port} on {host} cannot be used: {error.strerror}"


def check_host(host: str) -> None:
    """Raise UsageError unless a server on this machine can listen on `host`."""
    is_valid = re.fullmatch(r"([a-z0-9-]{1,63}\.)*[a-z0-9-]{1,63}", host)
    if not is_valid or len(host) > MAX_HOSTNAME_LENGTH or find_bind_error(host, 0):
        raise UsageError(
            "--host must be an IPv4 address or a name of this machine, without a port, "
            "or 0.0.0.0 for all of its addresses"
        )


def is_network_list(value: object) -> bool:
    """Return whether a value is a list of IP addresses and CIDR ranges."""
    try:
        return isinstance(value, list | tuple) and all(
            isinstance(entry, str) and ipaddress.ip_network(entry) for entry in value
        )
    except ValueError:
        return False


def check_trusted_proxies(proxies: Sequence[str]) -> None:
    """Raise UsageError unless these values of `--trusted-proxy` are valid."""
    if not is_network_list(proxies):
        raise UsageError(
            "--trusted-proxy must be an IP address or a CIDR range, such as 10.0.0.0/8"
        )


def derive_edge_key(admin_token: str) -> str:
    """Return the key with which a shop's edges identify themselves to its servers."""
    return hmac.digest(admin_token.encode(), b"edge", "sha256").hex()


def is_port(value: object) -> bool:
    return type(value) is int and 1 <= value <= 65_535


PORT_FIELD_CHECK = FieldCheck(is_port, "a port from 1 to 65535")


class ServerSettingsReader(FieldReader):
    """Reads a server's settings file. An invalid field raises UsageError."""

    error = UsageError


def check_dsn(dsn: str) -> None:
    """Raise UsageError if `dsn` is not a usable PostgreSQL URL.

    The error message does not include the URL, which may contain a password.
    """
    try:
        Dsn.parse(dsn)
    except InvalidDsn as error:
        raise UsageError(
            f"--database-dsn: {error}. Give the URL of a user with CREATEDB and "
            "CREATEROLE, such as "
            "postgresql://postgres:PASSWORD@HOST:5432/postgres"
        ) from None


def parse_database_names(name: str | None, dsn: str | None) -> DatabaseAndRoleNames:
    """Return the names of the shop's database and roles, derived from the option
    `--database-name`. Raises UsageError if the option is invalid.
    """
    if name is None:
        return DEFAULT_DATABASE_NAMES
    if dsn is None:
        raise UsageError("--database-name needs --database-dsn")
    try:
        return DatabaseAndRoleNames(name)
    except InvalidDsn as error:
        raise UsageError(f"--database-name: {error}") from None


EDGE_HEALTH_PATH = "/edge-health"
HEALTH_PROBE_TIMEOUT_S = 1.0
CUSTOM_APP_PROBE_TIMEOUT_S = 2.0  # The load balancer waits equally long.
MAX_RESPONSE_HEAD_BYTES = 4096


async def is_custom_app_healthy(host: str, port: int, path: str) -> bool:
    """Return True if a GET request gets a status below 500. A user's service therefore
    passes without implementing the route.
    """
    status = await fetch_http_status(host, port, path, CUSTOM_APP_PROBE_TIMEOUT_S)
    return status is not None and status < 500


async def fetch_http_status(
    host: str, port: int, path: str, patience_s: float = HEALTH_PROBE_TIMEOUT_S
) -> int | None:
    """Send a GET request and return its status, or None if no valid response arrives in
    time.
    """
    try:
        async with asyncio.timeout(patience_s):
            reader, writer = await asyncio.open_connection(host, port)
            try:
                request = f"GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n"
                writer.write(request.encode())
                head = await reader.read(MAX_RESPONSE_HEAD_BYTES)
            finally:
                writer.close()
    except OSError, TimeoutError:
        return None
    status_parts = head.split(b" ", 2)
    if len(status_parts) < 3 or not status_parts[1].isdigit():
        return None
    return int(status_parts[1])
