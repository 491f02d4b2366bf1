"""A composite client that wraps a separate client for each geographic site."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from chandlery.bench.clients.interface import (
    WHOLE_LOAD_SHARD,
    Adapter,
    AttemptResult,
    Operation,
    ProgressCallback,
    SetupResult,
    Shard,
)
from chandlery.bench.results.samples import Audit
from chandlery.bench.workload.schedule import (
    Session,
    global_customer_number,
    renumbered_sessions_of_shard,
    shard_customer_count,
    shard_of,
    with_shard_local_customer,
)


class MultiSiteClient:
    """A composite client for customers at several geographic sites.

    Each site has its own adapter, and customers are assigned to sites round-robin by
    customer number. A further adapter, `auditor`, has no emulated network delay. It is
    used for the benchmark's own reads, such as checking the stored writes.
    """

    def __init__(self, auditor: Adapter, places: Sequence[Adapter]) -> None:
        self._audit_adapter = auditor
        self._site_adapters = places
        self.reads = auditor.reads

    async def open(self) -> None:
        """Open the client of every site, and the client that checks stored writes."""
        await self._audit_adapter.open()
        await asyncio.gather(*(place.open() for place in self._site_adapters))

    async def close(self) -> None:
        """Close all connections."""
        adapters = (*self._site_adapters, self._audit_adapter)
        await asyncio.gather(*(one.close() for one in adapters))

    async def setup(
        self, users: int, progress: ProgressCallback, earlier: SetupResult | None = None
    ) -> SetupResult:
        """Run the setup without delays, and pass its result to every site."""
        setup = await self._audit_adapter.setup(users, progress, earlier)
        await self.join(setup, WHOLE_LOAD_SHARD)
        return setup

    async def join(self, setup: SetupResult, shard: Shard) -> None:
        """Give every site the result of the setup."""
        assert shard == WHOLE_LOAD_SHARD, "a generator of a pool serves only one site"
        shards = [
            Shard(site, len(self._site_adapters))
            for site in range(len(self._site_adapters))
        ]
        sites = zip(self._site_adapters, shards, strict=True)
        await asyncio.gather(*(site.join(setup, own) for site, own in sites))

    async def announce(
        self, plan: Sequence[Session], progress: ProgressCallback
    ) -> None:
        """Learn the sessions of the whole trial."""
        await self._audit_adapter.announce(plan, progress)

    async def catalogue(self) -> Sequence[Any]:
        """Load the shop's catalogue in every client, and return the designs on sale."""
        clients: list[Any] = [self._audit_adapter, *self._site_adapters]
        catalogues = await asyncio.gather(*(client.catalogue() for client in clients))
        return list(catalogues[0])

    async def provision(
        self, plan: Sequence[Session], customers: int, progress: ProgressCallback
    ) -> dict[str, float]:
        """Create each site's customers, one site after another. Doing so concurrently
        would cause nonce conflicts, because all sites are funded from the same
        accounts.
        """
        figures: dict[str, float] = {}
        count = len(self._site_adapters)
        for site, adapter in enumerate(self._site_adapters):
            site_sessions = renumbered_sessions_of_shard(plan, site, count)
            if not site_sessions[:1]:
                continue
            site_customers = shard_customer_count(customers, site, count)
            for name, value in (
                await adapter.provision(site_sessions, site_customers, progress)
            ).items():
                figures[name] = figures.get(name, 0.0) + value
        self._audit_adapter.adopt(self.accounts())
        return figures

    def accounts(self) -> dict[str, int]:
        """Map the accounts of all sites to their global customer numbers."""
        count = len(self._site_adapters)
        return {
            name: global_customer_number(inside, site, count)
            for site, place in enumerate(self._site_adapters)
            for name, inside in place.accounts().items()
        }

    def adopt(self, accounts: dict[str, int]) -> None:
        """Use the accounts that other client instances created. `accounts` maps each
        account to its customer number.
        """
        self._audit_adapter.adopt(accounts)

    async def perform(self, operation: Operation) -> AttemptResult:
        """Make one attempt at an operation from the customer's site."""
        count = len(self._site_adapters)
        site = shard_of(operation.session.customer, count)
        site_operation = replace(
            operation, session=with_shard_local_customer(operation.session, count)
        )
        try:
            return await self._site_adapters[site].perform(site_operation)
        finally:
            operation.accepted_at_ns, operation.key = (
                site_operation.accepted_at_ns,
                site_operation.key,
            )

    async def audit(self) -> Audit:
        """Read back the stored writes."""
        return await self._audit_adapter.audit()

    def observations(self) -> list[dict[str, Any]]:
        """Return the extra data that the clients collected, such as blocks."""
        site_lines = [
            line
            for place in self._site_adapters
            for line in place.observations()
            # Skip the records that describe blocks, because `self._audit_adapter`
            # already reports every block.
            if "final_ns" not in line
        ]
        return [*self._audit_adapter.observations(), *site_lines]
