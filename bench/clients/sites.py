"""A composite client that wraps a separate client for each geographic site."""

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from chandlery.bench.clients.interface import (
    ALL_CUSTOMERS_SHARD,
    AttemptResult,
    CustomerShard,
    Operation,
    ProgressCallback,
    SetupResult,
    TargetAdapter,
)
from chandlery.bench.results.samples import AuditSnapshot, OperationRecord
from chandlery.bench.workload.schedule import (
    Session,
    count_customers_in_shard,
    global_customer_number,
    renumber_customer_within_shard,
    renumbered_sessions_of_shard,
    shard_of_customer,
)


class MultiSiteClient:
    """A composite client for customers at several geographic sites.

    Each site has its own adapter, and customers are assigned to sites round-robin by
    customer number. A further adapter, `audit_adapter`, has no emulated network delay.
    It is used for the benchmark's own reads, such as checking the stored writes.
    """

    def __init__(
        self, audit_adapter: TargetAdapter, site_adapters: Sequence[TargetAdapter]
    ) -> None:
        self._audit_adapter = audit_adapter
        self._site_adapters = site_adapters
        self.reads = audit_adapter.reads

    async def open(self) -> None:
        """Open the client of every site, and the client that checks stored writes."""
        await self._audit_adapter.open()
        await asyncio.gather(*(adapter.open() for adapter in self._site_adapters))

    async def close(self) -> None:
        """Close all connections."""
        adapters = (*self._site_adapters, self._audit_adapter)
        await asyncio.gather(*(adapter.close() for adapter in adapters))

    async def setup(
        self, users: int, progress: ProgressCallback, earlier: SetupResult | None = None
    ) -> SetupResult:
        """Run the setup without delays, and pass its result to every site."""
        setup = await self._audit_adapter.setup(users, progress, earlier)
        await self.adopt_setup_result(setup, ALL_CUSTOMERS_SHARD)
        return setup

    async def adopt_setup_result(
        self, setup: SetupResult, shard: CustomerShard
    ) -> None:
        """Give every site the result of the setup."""
        assert shard == ALL_CUSTOMERS_SHARD, (
            "a generator of a pool serves only one site"
        )
        shards = [
            CustomerShard(site, len(self._site_adapters))
            for site in range(len(self._site_adapters))
        ]
        sites = zip(self._site_adapters, shards, strict=True)
        await asyncio.gather(
            *(site.adopt_setup_result(setup, site_shard) for site, site_shard in sites)
        )

    async def prepare_for_sessions(
        self, plan: Sequence[Session], progress: ProgressCallback
    ) -> None:
        """Learn the sessions of the whole trial."""
        await self._audit_adapter.prepare_for_sessions(plan, progress)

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
        stats: dict[str, float] = {}
        count = len(self._site_adapters)
        for site, adapter in enumerate(self._site_adapters):
            site_sessions = renumbered_sessions_of_shard(plan, site, count)
            if not site_sessions[:1]:
                continue
            site_customers = count_customers_in_shard(customers, site, count)
            for name, value in (
                await adapter.provision(site_sessions, site_customers, progress)
            ).items():
                stats[name] = stats.get(name, 0.0) + value
        self._audit_adapter.adopt(self.accounts())
        return stats

    def accounts(self) -> dict[str, int]:
        """Map the accounts of all sites to their global customer numbers."""
        count = len(self._site_adapters)
        return {
            name: global_customer_number(local_number, site, count)
            for site, adapter in enumerate(self._site_adapters)
            for name, local_number in adapter.accounts().items()
        }

    def adopt(self, accounts: dict[str, int]) -> None:
        """Use the accounts that other client instances created. `accounts` maps each
        account to its customer number.
        """
        self._audit_adapter.adopt(accounts)

    async def perform(self, operation: Operation) -> AttemptResult:
        """Make one attempt at an operation from the customer's site."""
        count = len(self._site_adapters)
        site = shard_of_customer(operation.session.customer, count)
        site_operation = replace(
            operation, session=renumber_customer_within_shard(operation.session, count)
        )
        try:
            return await self._site_adapters[site].perform(site_operation)
        finally:
            operation.accepted_at_ns, operation.idempotency_key = (
                site_operation.accepted_at_ns,
                site_operation.idempotency_key,
            )

    def adopt_history(self, records: Iterable[OperationRecord]) -> None:
        """Learn what the clients of all sites have sent."""
        self._audit_adapter.adopt_history(records)

    async def audit(self) -> AuditSnapshot:
        """Read back the stored writes."""
        return await self._audit_adapter.audit()

    def observations(self) -> list[dict[str, Any]]:
        """Return the extra data that the clients collected, such as blocks."""
        site_lines = [
            line
            for adapter in self._site_adapters
            for line in adapter.observations()
            # Skip the records that describe blocks, because `self._audit_adapter`
            # already reports every block.
            if "final_ns" not in line
        ]
        return [*self._audit_adapter.observations(), *site_lines]
