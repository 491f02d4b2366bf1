"""Reads and validates the settings of a web server process.

The supervisor writes the settings as JSON and passes the file on the command line. The
file has mode 0600 because it contains passwords. In other deployments, operators edit
it, for example to name an existing database. Invalid settings are therefore rejected at
startup, with an error that names the field but not its value.
"""

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

from chandlery.central_baseline.addresses import (
    PORT_FIELD_CHECK,
    ServerSettingsReader,
    check_dsn,
    is_network_list,
)
from chandlery.central_baseline.errors import UsageError
from chandlery.common.documents import read_json
from chandlery.common.settings import FieldCheck

MAX_DB_POOL_SIZE = 1000
_ORIGIN_PATTERN = re.compile(r"https?://(\[[0-9a-f:.]+\]|[a-z0-9_.-]+)(:[0-9]{1,5})?")


def _is_valid_db_pool_size(value: object) -> bool:
    return type(value) is int and 1 <= value <= MAX_DB_POOL_SIZE


def _is_valid_duration(value: object) -> bool:
    if isinstance(value, bool) or not isinstance(value, int | float):
        return False
    return 0 <= value <= 3600


def _is_dsn(value: object) -> bool:
    try:
        check_dsn(value if isinstance(value, str) else "")
    except UsageError:
        return False
    return True


def _is_storefront_config(value: object) -> bool:
    origins = value.get("entrances", []) if isinstance(value, dict) else None
    return isinstance(origins, list) and all(
        isinstance(origin, str) and _ORIGIN_PATTERN.fullmatch(origin)
        for origin in origins
    )


_DSN_EXAMPLE = "postgresql://NAME:PASSWORD@HOST:5432/shop (%40 for an @, %2F for a /)"
DSN_FIELD_CHECK = FieldCheck(_is_dsn, _DSN_EXAMPLE)
DSN_LIST_FIELD_CHECK = FieldCheck(
    lambda value: isinstance(value, list | tuple) and all(map(_is_dsn, value)),
    f"a list of {_DSN_EXAMPLE}",
)
POOL_SIZE_FIELD_CHECK = FieldCheck(
    _is_valid_db_pool_size, f"a number from 1 to {MAX_DB_POOL_SIZE}"
)
DURATION_FIELD_CHECK = FieldCheck(_is_valid_duration, "0 to 3600 seconds")
SECRET_FIELD_CHECK = FieldCheck(
    lambda value: isinstance(value, str) and value != "", "a secret"
)
CACHE_ADDRESS_FIELD_CHECK = FieldCheck(
    lambda value: isinstance(value, str),
    "a socket's path, valkey://:PASSWORD@HOST:PORT or null",
)
NETWORKS_FIELD_CHECK = FieldCheck(is_network_list, "a list of addresses or CIDR ranges")
STOREFRONT_CONFIG_FIELD_CHECK = FieldCheck(
    _is_storefront_config, "an object; its entrances are a list of https://HOST"
)


@dataclass(frozen=True, repr=False)
class WebSettings:
    """The addresses, databases and limits of one web server."""

    name: str
    host: str
    port: Annotated[int, PORT_FIELD_CHECK]
    admin_host: str
    admin_port: Annotated[int, PORT_FIELD_CHECK]
    admin_token: Annotated[str, SECRET_FIELD_CHECK]
    primary_dsn: Annotated[str, DSN_FIELD_CHECK]
    # Size of the connection pool for writes to the primary database. The pool for each
    # replica has the same size.
    connections: Annotated[int, POOL_SIZE_FIELD_CHECK] = 16
    # Size of the connection pool for reads from the primary database.
    reading_connections: Annotated[int, POOL_SIZE_FIELD_CHECK] = 8
    # Seconds for which a stopping server keeps serving while it returns 404 on /health.
    # This gives the load balancer time to stop routing to it. Use 0 if there is no load
    # balancer.
    drain_s: Annotated[float, DURATION_FIELD_CHECK] = 0.0
    # True if only load balancers reach the port. They append to X-Forwarded-For.
    is_behind_balancer: bool = False
    # The operator's proxies in front of the shop, which append to it too.
    trusted_proxies: Annotated[tuple[str, ...], NETWORKS_FIELD_CHECK] = ()
    # The accounts up to this id have been copied to another shop. Unless it is 0, they
    # can only read, and nobody can register.
    last_moved_account: int = 0
    share_port: bool = False  # True if several worker processes share the port.
    replica_dsns: Annotated[tuple[str, ...], DSN_LIST_FIELD_CHECK] = ()
    cache_address: Annotated[str, CACHE_ADDRESS_FIELD_CHECK] | None = None
    log_reads: bool = False  # True if successful reads are logged too.
    # This is the content of the storefront's config.json.
    page: Annotated[dict[str, Any], STOREFRONT_CONFIG_FIELD_CHECK] = field(
        default_factory=dict
    )
    metrics_need_token: bool = False  # True if the admin port is open to other hosts.
    # If this is set, every request except a health check must send it in the header
    # X-Access-Key. The benchmark sets it for a temporary shop on several hosts.
    access_key: Annotated[str, SECRET_FIELD_CHECK] | None = None


class _WebSettingsReader(ServerSettingsReader):
    def _invalid_value_error(
        self, name: str, expected: str, value: object
    ) -> Exception:
        """Build the error for an invalid field. It omits the value, which may be
        secret.
        """
        is_quoted = isinstance(value, str) and expected in (
            PORT_FIELD_CHECK.valid_value_description,
            POOL_SIZE_FIELD_CHECK.valid_value_description,
        )
        hint = ", without quotes" if is_quoted else ""
        return UsageError(f"{self.table_name}: {name}: {expected} is needed{hint}")


def load_settings(path: Path) -> WebSettings:
    """Read settings from a file.

    Raises UnreadableInputError, or UsageError for invalid ones.
    """
    return _WebSettingsReader(read_json(path), str(path)).read_dataclass(WebSettings)
