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

from chandlery.central_baseline.addresses import PORT, SettingsFields, check_dsn
from chandlery.central_baseline.errors import UsageError
from chandlery.common.documents import read_json
from chandlery.common.settings import Form

MAX_CONNECTIONS = 1000
_ORIGIN = re.compile(r"https?://(\[[0-9a-f:.]+\]|[a-z0-9_.-]+)(:[0-9]{1,5})?")


def _is_count(value: object) -> bool:
    return type(value) is int and 1 <= value <= MAX_CONNECTIONS


def _is_wait(value: object) -> bool:
    if isinstance(value, bool) or not isinstance(value, int | float):
        return False
    return 0 <= value <= 3600


def _is_dsn(value: object) -> bool:
    try:
        check_dsn(value if isinstance(value, str) else "")
    except UsageError:
        return False
    return True


def _is_page(value: object) -> bool:
    origins = value.get("entrances", []) if isinstance(value, dict) else None
    return isinstance(origins, list) and all(
        isinstance(origin, str) and _ORIGIN.fullmatch(origin) for origin in origins
    )


_A_DSN = "postgresql://NAME:PASSWORD@HOST:5432/shop (%40 for an @, %2F for a /)"
DSN = Form(_is_dsn, _A_DSN)
DSNS = Form(
    lambda value: isinstance(value, list | tuple) and all(map(_is_dsn, value)),
    f"a list of {_A_DSN}",
)
COUNT = Form(_is_count, f"a number from 1 to {MAX_CONNECTIONS}")
WAIT = Form(_is_wait, "0 to 3600 seconds")
SECRET = Form(lambda value: isinstance(value, str) and value != "", "a secret")
CACHE = Form(
    lambda value: isinstance(value, str),
    "a socket's path, valkey://:PASSWORD@HOST:PORT or null",
)
PAGE = Form(_is_page, "an object; its entrances are a list of https://HOST")


@dataclass(frozen=True, repr=False)
class WebSettings:
    """The addresses, databases and limits of one web server."""

    name: str
    host: str
    port: Annotated[int, PORT]
    admin_host: str
    admin_port: Annotated[int, PORT]
    admin_token: Annotated[str, SECRET]
    primary_dsn: Annotated[str, DSN]
    # Size of the connection pool for writes to the primary database. The pool for each
    # replica has the same size.
    connections: Annotated[int, COUNT] = 16
    # Size of the connection pool for reads from the primary database.
    reading_connections: Annotated[int, COUNT] = 8
    # Seconds for which a stopping server keeps serving while it returns 404 on /health.
    # This gives the load balancer time to stop routing to it. Use 0 if there is no load
    # balancer.
    drain_s: Annotated[float, WAIT] = 0.0
    share_port: bool = False  # True if several worker processes share the port.
    replica_dsns: Annotated[tuple[str, ...], DSNS] = ()
    cache_address: Annotated[str, CACHE] | None = None
    log_reads: bool = False  # True if successful reads are logged too.
    # This is the content of the storefront's config.json.
    page: Annotated[dict[str, Any], PAGE] = field(default_factory=dict)
    metrics_need_token: bool = False  # True if the admin port is open to other hosts.
    # If this is set, every request except a health check must send it in the header
    # X-Access-Key. The benchmark sets it for a temporary shop on several hosts.
    access_key: Annotated[str, SECRET] | None = None


class _WebFields(SettingsFields):
    def _wrong(self, name: str, wanted: str, value: object) -> Exception:
        """Build the error for an invalid field. It omits the value, which may be
        secret.
        """
        is_quoted = isinstance(value, str) and wanted in (PORT.wanted, COUNT.wanted)
        hint = ", without quotes" if is_quoted else ""
        return UsageError(f"{self.where}: {name}: {wanted} is needed{hint}")


def load_settings(path: Path) -> WebSettings:
    """Read settings from a file. Raises Unreadable, or UsageError for invalid ones."""
    return _WebFields(read_json(path), str(path)).record(WebSettings)
