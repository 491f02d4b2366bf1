"""Keeps the user's environment variables from configuring the shop's own servers."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager

from chandlery.central_baseline.config import DirectoryLayout

LIBPQ_VARIABLES = re.compile(r"PG[A-Z]+|PGCONNECT_TIMEOUT")
"""These describe some other database. Names such as PGRST_DB_URI do not match, because
they may belong to a user's service.
"""
OWN_DATABASE_VARIABLES = {"PGSSLMODE": "disable"}
"""In any other mode, clients would load the certificates in ~/.postgresql."""
SERVER_VARIABLES = re.compile(
    r"PG.*|PATRONI_.*|ETCD_.*|HAPROXY_.*|NGINX|NOTIFY_SOCKET|LANG|LANGUAGE|LC_.*|TZ"
)
"""PostgreSQL, Patroni, etcd, HAProxy, nginx or Valkey read these."""
ETCD_LOGIN_VARIABLES = re.compile(
    r"PATRONI_ETCD3_(PROTOCOL|USERNAME|PASSWORD|CACERT|CERT|KEY)"
)


def exported(pattern: re.Pattern[str]) -> frozenset[str]:
    """Return the names of the environment variables that match."""
    return frozenset(filter(pattern.fullmatch, os.environ))


def client_environment(layout: DirectoryLayout) -> dict[str, str]:
    """Return the environment for a client of a deployment's database. The user's
    variables apply only to the user's own server.
    """
    if not any(layout.folder.glob("*/data")):
        return dict(os.environ)
    hidden = exported(LIBPQ_VARIABLES)
    kept = {name: value for name, value in os.environ.items() if name not in hidden}
    return kept | OWN_DATABASE_VARIABLES


@contextmanager
def using_own_database() -> Iterator[None]:
    """Hide the user's libpq variables from this process and its children. asyncpg has
    no option to ignore them.
    """
    hidden = {name: os.environ.pop(name) for name in exported(LIBPQ_VARIABLES)}
    os.environ.update(OWN_DATABASE_VARIABLES)
    try:
        yield
    finally:
        for name in exported(LIBPQ_VARIABLES):
            del os.environ[name]
        os.environ.update(hidden)
