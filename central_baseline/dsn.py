"""Parses PostgreSQL connection URLs with libpq, as psql does, for use with asyncpg.

    admin = Dsn.parse("postgresql://postgres@db.example/postgres?connect_timeout=5")
    shop = admin.with_options(user="shop", password="secret", dbname="shop")
    await asyncpg.connect(**shop.asyncpg_arguments())

asyncpg's own parser differs from libpq's. It sends libpq's client options to the server
as settings, and it prefers the URL's path and authority to its query parameters.

A security option that asyncpg cannot enforce causes an error that names the option, and
is never silently dropped. Errors never echo a value from the URL.

Source: PostgreSQL manual, "Connection Strings" and "The Connection Service File".
"""

import configparser
import os
import re
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

DEFAULT_PORT = 5432

_PASSWORD_ESCAPING_HINT = "/, @ and % in a password are written %2F, %40 and %25"
_SETTING_HINT = "a server setting is written options=-cNAME%3DVALUE"
_ADDRESS_AND_LOGIN_OPTIONS = {"host", "hostaddr", "port", "user", "password", "dbname"}
# asyncpg interprets these URL options the same way as libpq.
_ASYNCPG_SUPPORTED_OPTIONS = {
    "passfile",
    "sslmode",
    "sslcert",
    "sslkey",
    "sslrootcert",
    "sslcrl",
    "sslpassword",
    "sslnegotiation",
    "target_session_attrs",
    "krbsrvname",
    "gsslib",
    "ssl_min_protocol_version",
    "ssl_max_protocol_version",
}
# Users may put these libpq options in a database URL, but the options are removed
# before the URL is passed to asyncpg. The shop configures some of them separately, and
# asyncpg does not use the others.
_LIBPQ_ONLY_OPTIONS = {
    "connect_timeout",
    "client_encoding",
    "fallback_application_name",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_count",
    "tcp_user_timeout",
    "sslcompression",
    "sslsni",
    "sslkeylogfile",
    "gssdelegation",
    "load_balance_hosts",
    "min_protocol_version",
    "max_protocol_version",
}
# asyncpg does not support these libpq options. For each option, this dict lists the
# values that are safe to ignore. Any other value is an error.
_UNSUPPORTED_OPTIONS: Mapping[str, tuple[str, ...]] = {
    "channel_binding": ("disable", "prefer"),
    "gssencmode": ("disable", "prefer"),
    "sslcertmode": ("disable", "allow"),
    "replication": ("0", "false", "off", "no"),
    **dict.fromkeys(("require_auth", "requirepeer", "sslcrldir"), ()),
    **dict.fromkeys(("scram_client_key", "scram_server_key", "oauth_issuer"), ()),
    **dict.fromkeys(("oauth_client_id", "oauth_client_secret", "oauth_scope"), ()),
}
# Environment variables that supply defaults for connection options. PGPASSWORD,
# PGSSLMODE and the rest are not listed, because asyncpg reads those itself.
_ENV_VAR_BY_OPTION = {
    "host": "PGHOST",
    "hostaddr": "PGHOSTADDR",
    "port": "PGPORT",
    "options": "PGOPTIONS",
    "connect_timeout": "PGCONNECT_TIMEOUT",
}


class InvalidDsn(ValueError):
    """A PostgreSQL URL or database name is malformed, or the URL requires a feature
    that asyncpg lacks.
    """


@dataclass(frozen=True, repr=False)
class Dsn:
    """A parsed PostgreSQL connection URL, stored as a mapping of libpq keywords to
    values.
    """

    options: Mapping[str, str]

    @classmethod
    def parse(cls, url: str) -> Dsn:
        """Parse a PostgreSQL URL. Raises InvalidDsn if the URL is invalid.

        If the URL has a `service` option, defaults are read from libpq's service file.
        """
        options = _parse_with_libpq(url.strip())
        service = options.pop("service", None)
        dsn = cls(
            {**_read_libpq_service_options(service), **options} if service else options
        )
        dsn._validate()
        return dsn

    def with_env_defaults(self) -> Dsn:
        """Return a copy with defaults from PGSERVICE, PGHOST, PGHOSTADDR, PGPORT,
        PGOPTIONS and PGCONNECT_TIMEOUT. Raises InvalidDsn.
        """
        service = os.environ.get("PGSERVICE")
        defaults = {
            name: value
            for name, variable in _ENV_VAR_BY_OPTION.items()
            if (value := os.environ.get(variable))
        }
        merged = Dsn(
            defaults
            | (_read_libpq_service_options(service) if service else {})
            | {**self.options}
        )
        merged._validate()
        return merged

    def with_options(self, **changes: str) -> Dsn:
        """Return a copy with changed options. An empty value removes an option."""
        merged = {**self.options, **changes}
        return Dsn({name: value for name, value in merged.items() if value})

    @property
    def host_port_pairs(self) -> list[tuple[str, int]]:
        """The (host, port) pairs. A host may be a socket directory, or "" for the
        default socket.
        """
        return self._parse_host_port_pairs(
            self.options.get("hostaddr") or self._option_or_empty("host")
        )

    @property
    def display_address(self) -> str:
        """The hosts and ports as text that is safe to show, with no password."""
        return ",".join(
            f"{_bracket_ipv6(host) or 'localhost'}:{port}"
            for host, port in self.host_port_pairs
        )

    @property
    def url(self) -> str:
        """The options formatted as a URL, including the password."""
        params = {name: quote(value, safe="") for name, value in self.options.items()}
        login = params.pop("user", "")
        if "password" in params:
            login += f":{params.pop('password')}"
        servers = ""
        if "host" in params:
            servers = ",".join(
                f"{_bracket_ipv6(quote(host, safe=':'))}:{port}"
                for host, port in self._parse_host_port_pairs(
                    self._option_or_empty("host")
                )
            )
            params = {
                name: params[name] for name in params if name not in ("host", "port")
            }
        path = f"{login}{'@' if login else ''}{servers}/{params.pop('dbname', '')}"
        query = "&".join(f"{name}={value}" for name, value in params.items())
        return f"postgresql://{path}{'?' if query else ''}{query}"

    def asyncpg_arguments(self) -> dict[str, Any]:
        """Return the keyword arguments for `asyncpg.connect`."""
        options = self.options
        params = {
            name: options[name] for name in _ASYNCPG_SUPPORTED_OPTIONS & options.keys()
        }
        if params.get("sslrootcert") == "system":
            params["sslrootcert"] = ssl.get_default_verify_paths().cafile or "system"
            params.setdefault("sslmode", "verify-full")
        known_options = {
            *_ADDRESS_AND_LOGIN_OPTIONS,
            *_ASYNCPG_SUPPORTED_OPTIONS,
            *_LIBPQ_ONLY_OPTIONS,
            *_UNSUPPORTED_OPTIONS,
        }
        hosts, ports = zip(*self.host_port_pairs, strict=True)
        arguments = {
            "dsn": f"postgresql://?{urlencode(params)}",
            "host": [host or "localhost" for host in hosts] if any(hosts) else None,
            "port": list(ports),
            "user": options.get("user"),
            "password": options.get("password"),
            "database": options.get("dbname"),
            "server_settings": {
                n: v for n, v in options.items() if n not in known_options
            },
        }
        if (timeout_s := int(options.get("connect_timeout", "0"))) > 0:
            return {**arguments, "timeout": timeout_s}
        return arguments

    def _option_or_empty(self, name: str) -> str:
        return self.options.get(name, "")

    def _parse_host_port_pairs(self, host_list: str) -> list[tuple[str, int]]:
        hosts = host_list.split(",")
        ports = [
            int(port or DEFAULT_PORT)
            for port in self._option_or_empty("port").split(",")
        ]
        if len(ports) == 1:
            ports *= len(hosts)
        return list(zip(hosts, ports, strict=False))

    def _validate(self) -> None:
        ports = self._option_or_empty("port").split(",")
        if not all(_is_port(port) for port in ports if port):
            raise InvalidDsn(
                f"a port is not a number from 1 to 65535; {_PASSWORD_ESCAPING_HINT}"
            )
        if len(ports) not in (1, len(self.host_port_pairs)):
            raise InvalidDsn("the numbers of hosts and ports differ")
        if not re.fullmatch(
            r"(-?[0-9]{1,9})?", self._option_or_empty("connect_timeout")
        ):
            raise InvalidDsn("connect_timeout is not a whole number of seconds")
        for name, safe_values in _UNSUPPORTED_OPTIONS.items():
            if name in self.options and self.options[name] not in safe_values:
                raise InvalidDsn(
                    f"the shop's driver, asyncpg, does not support {name}; remove it "
                    "(sslmode=verify-full authenticates the server)"
                )
        if (
            self._option_or_empty("sslmode") == "verify-full"
            and "hostaddr" in self.options
        ):
            raise InvalidDsn(
                "the shop's driver, asyncpg, does not support hostaddr together with "
                "sslmode=verify-full; name the host only"
            )


@dataclass(frozen=True)
class DatabaseAndRoleNames:
    """The shop's database name, and the PostgreSQL role names derived from it."""

    database: str = "shop"

    def __post_init__(self) -> None:
        # PostgreSQL truncates names to 63 bytes. The database name may have only 55,
        # because a role name is formed by appending "_auditor" to it. The prefix pg_ is
        # rejected because PostgreSQL reserves it for system roles.
        is_plain = re.fullmatch(r"(?!pg_)[a-z_][a-z0-9_-]{0,54}", self.database)
        if not is_plain or self.database in ("auditor", "public", "none"):
            raise InvalidDsn(
                "use up to 55 lower-case letters, digits, _ and -, beginning with a "
                "letter; auditor, public, none and the prefix pg_ are reserved"
            )

    @property
    def web_role(self) -> str:
        """The PostgreSQL role that the web servers use to read and write rows."""
        return self.database

    @property
    def auditor_role(self) -> str:
        """The read-only role for audits."""
        return "auditor" if self.database == "shop" else f"{self.database}_auditor"

    @property
    def roles(self) -> tuple[str, str]:
        return self.web_role, self.auditor_role

    def login_dsn(self, server: Dsn, role: str, password: str) -> Dsn:
        """Return the DSN that logs `role` in to the shop's database on `server`."""
        return server.with_options(user=role, password=password, dbname=self.database)


DEFAULT_DATABASE_NAMES = DatabaseAndRoleNames()


def _is_port(text: str) -> bool:
    return bool(re.fullmatch(r"[0-9]{1,5}", text)) and 1 <= int(text) <= 65_535


def _bracket_ipv6(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _parse_with_libpq(url: str) -> dict[str, str]:
    # The import takes 50 ms, and most commands parse no URL.
    from psycopg import ProgrammingError
    from psycopg.conninfo import conninfo_to_dict

    if not url.startswith(("postgresql://", "postgres://")):
        raise InvalidDsn("it does not begin with postgresql://")
    try:
        options = {k: str(v) for k, v in conninfo_to_dict(url).items() if v}
    except UnicodeError:
        raise InvalidDsn("it is not UTF-8") from None
    except ProgrammingError as error:
        # The rest of libpq's message quotes the URL.
        cause = str(error).partition('"')[0].strip(": \n")
        hint = _SETTING_HINT if "query parameter" in cause else _PASSWORD_ESCAPING_HINT
        raise InvalidDsn(f"{cause}; {hint}") from None
    # libpq would take the rest of such a password for the host or the database.
    if re.match(r"[^/]*//([^/?]*/|[^/@]*@)[^?]*@", url):
        raise InvalidDsn(_PASSWORD_ESCAPING_HINT)
    return options


def _read_libpq_service_options(name: str) -> dict[str, str]:
    """Return the connection options of a named libpq service. The user's service file
    (~/.pg_service.conf) is searched first, and then the system-wide file.
    """
    paths = [Path(os.environ.get("PGSERVICEFILE") or Path.home() / ".pg_service.conf")]
    if folder := os.environ.get("PGSYSCONFDIR"):
        paths.append(Path(folder) / "pg_service.conf")
    for path in paths:
        services = configparser.ConfigParser(interpolation=None, strict=False)
        try:
            services.read(path, encoding="utf-8-sig")
        except configparser.Error, UnicodeError:
            raise InvalidDsn(f"{path} is not a valid service file") from None
        if services.has_section(name):
            return dict(services[name])
    raise InvalidDsn(f"its service is not defined in {paths[0]}")
