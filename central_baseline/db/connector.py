"""Connects to the first suitable host of a PostgreSQL URL, as libpq does.

In libpq, `connect_timeout` applies to each host. asyncpg's timeout covers the whole
list, so a silent first host would hide the others.

Source: PostgreSQL manual, "Specifying Multiple Hosts", `connect_timeout` and
`target_session_attrs`.
"""

import os
from contextlib import suppress
from typing import Any

import asyncpg

from chandlery.central_baseline.dsn import Dsn

# The next host is tried after these errors, which include timeouts. As in libpq, a
# rejected login ends the search.
_HOST_UNUSABLE_ERRORS = (
    OSError,
    asyncpg.CannotConnectNowError,
    asyncpg.ConnectionDoesNotExistError,
    asyncpg.TargetServerAttributeNotMatched,
)


class MultiHostConnector:
    """Opens connections. A host that has failed is tried last from then on, so that it
    does not delay every new connection of a pool.
    """

    def __init__(self, timeout_s: float) -> None:
        """`timeout_s` is the timeout per host for URLs without `connect_timeout`."""
        self._connect_timeout_s = timeout_s
        self._failed_hosts: set[tuple[str | None, int]] = set()

    async def connect(self, dsn: Dsn, statement_cache: int = 0) -> asyncpg.Connection:
        """Return a new connection, or raise the error of the last host. If any host
        answered but had the wrong role, raise TargetServerAttributeNotMatched instead.
        """
        arguments = {"timeout": self._connect_timeout_s, **dsn.asyncpg_arguments()}
        arguments["statement_cache_size"] = statement_cache
        default = os.environ.get("PGTARGETSESSIONATTRS")
        if dsn.options.get("target_session_attrs", default) == "prefer-standby":
            with suppress(*_HOST_UNUSABLE_ERRORS):
                return await self._connect_to_first_usable_host(
                    **arguments, target_session_attrs="standby"
                )
        return await self._connect_to_first_usable_host(**arguments)

    async def _connect_to_first_usable_host(
        self, host: list[str] | None, port: list[int], **arguments: Any
    ) -> asyncpg.Connection:
        servers = [(host[n] if host else None, number) for n, number in enumerate(port)]
        failure: Exception = ConnectionError("the URL names no host")
        for server in sorted(servers, key=lambda server: server in self._failed_hosts):
            try:
                return await self._connect_to_host(server, arguments)
            except _HOST_UNUSABLE_ERRORS as error:
                if not isinstance(failure, asyncpg.TargetServerAttributeNotMatched):
                    failure = error
        raise failure

    async def _connect_to_host(
        self, server: tuple[str | None, int], arguments: dict[str, Any]
    ) -> asyncpg.Connection:
        host, port = server
        try:
            connection = await asyncpg.connect(
                host=[host] if host else None, port=[port], **arguments
            )
        except _HOST_UNUSABLE_ERRORS:
            self._failed_hosts.add(server)
            raise
        self._failed_hosts.discard(server)
        return connection
