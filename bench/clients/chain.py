"""The benchmark's client for a blockchain, whatever the workload.

A write counts as acknowledged only when a final block contains it and its receipt
reports success. A retry sends the same signed bytes to another node, so it cannot be
applied twice. Reads are either trusted from one node (mode "node") or verified by a
local `chandlery gateway` process (mode "proof").

If the chain has followers, they serve the reads, and validators take the writes. Reads
move to the validators when no follower is up. A customer's own data is read only from
nodes that have announced the block of that customer's last write.
"""

import asyncio
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from chandlery.bench.clients.failover import Health
from chandlery.bench.clients.funds import Funds
from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.interface import Answer, Operation, RequestError
from chandlery.bench.clients.nodes import BATCH_MAX, Nodes, RpcRefusal
from chandlery.bench.clients.transactions import (
    DUPLICATE_ERRORS,
    PERMANENT_ERRORS,
    USED_NONCE,
    says,
)
from chandlery.bench.clients.wallets import Account, Fees, MakeCall, Signed, Wallets
from chandlery.bench.clients.watcher import FinalTransaction, Watcher
from chandlery.bench.results.samples import Outcome
from chandlery.bench.workload.declared import Limits
from chandlery.common.documents import read_json

GATEWAY = "gateway.json"
PERIOD_S = 1.0

# The JSON-RPC method and parameters of a read.
View = tuple[str, tuple[Any, ...]]


@dataclass(frozen=True, slots=True)
class Gateway:
    """The URL and process id of `chandlery gateway`, a client-side JSON-RPC proxy.

    The proxy verifies the nodes' responses and fails over between nodes. Targets such
    as `validators-4-proven` use it. Its CPU time is attributed to the clients, not to
    the shop.
    """

    url: str
    pid: int


def read_gateway(folder: Path) -> Gateway | None:
    """Return the verifying proxy described in `folder`/gateway.json, or None."""
    path = folder / GATEWAY
    return Gateway(**read_json(path)) if path.exists() else None


class GatewayMeter:
    """Records the CPU time of the `chandlery gateway` process every second."""

    def __init__(self, gateway: Gateway | None) -> None:
        self._gateway = gateway
        self._task: asyncio.Task[None] | None = None
        self.samples: list[dict[str, Any]] = []

    def open(self) -> None:
        """Start sampling CPU time, if the target uses a verifying proxy."""
        if self._gateway is not None:
            self._task = asyncio.create_task(self._sample(self._gateway.pid))

    async def close(self) -> None:
        """Stop sampling."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _sample(self, pid: int) -> None:
        with suppress(psutil.Error):  # the gateway is remote or has exited
            process = psutil.Process(pid)
            while True:
                spent = process.cpu_times()
                line = {"verifying_cpu_s": spent.user + spent.system}
                self.samples.append({"at_ns": time.monotonic_ns(), **line})
                await asyncio.sleep(PERIOD_S)


class ChainClient:
    """A client of one chain that uses all of its nodes."""

    def __init__(
        self,
        urls: Sequence[str],
        components: Sequence[str],
        funders: list[Account],
        client: str,
        gateway: Gateway | None = None,
        asks_first: bool = False,
        limits: Limits | None = None,
        followers: Collection[str] = (),
    ) -> None:
        """`followers` names those of the `components` that do not validate."""
        self._asks_first = asks_first
        direct = Nodes(urls, client, limits)
        # Customers' requests go through the verifying proxy, if there is one. Setup and
        # the audit always query every node directly.
        self.every = direct.patient()
        self._nodes = direct if gateway is None else Nodes([gateway.url], client)
        self._has_gateway = gateway is not None
        self._groups: tuple[list[int], ...] = ()
        self._readers = self._writers = self._nodes
        if followers and gateway is None:
            reading = [n for n, name in enumerate(components) if name in followers]
            writing = [n for n in range(len(urls)) if n not in reading]
            self._groups = reading, writing
            self._readers, self._writers = (
                direct.among(*self._groups),
                direct.among(writing),
            )
        self._written_in: dict[int, int] = {}
        """The block of each customer's last acknowledged write."""
        self._hits: list[dict[str, Any]] | None = None
        self.reads = "node" if gateway is None else "proof"
        self._verifying = GatewayMeter(gateway)
        self.components = list(components)
        # Use a separate connection pool for fetching blocks and receipts, so that these
        # requests do not queue behind customers' requests under overload.
        self._followed = self._nodes.apart().patient(is_measured=True)
        self.watcher = Watcher(self._followed)
        self._health = Health(self._followed)
        self.funds = Funds(self.every, self.watcher, funders)
        self.wallets = Wallets((), Fees(0, 0, None))
        """The accounts of this client's users, which are set before the load."""

    async def open(self) -> None:
        """Connect to the nodes and start watching for new blocks."""
        await self.every.open()
        if self._has_gateway:
            await self._nodes.open()
        await self._followed.open()
        self._verifying.open()
        await self.watcher.open()
        self._health.open()

    async def close(self) -> None:
        """Close connections."""
        await self._health.close()
        await self.watcher.close()
        await self._verifying.close()
        await self._followed.close()
        if self._has_gateway:
            await self._nodes.close()
        await self.every.close()

    def forget_setup(self) -> None:
        """Discard the blocks and the hits of limits that precede the load."""
        self.watcher.reset()
        self._nodes.hits.take()
        self._hits = None

    def hits_of_load(self) -> list[dict[str, Any]]:
        """Return the limits that the load hit. The first call ends the counting."""
        if self._hits is None:
            self._hits = self._nodes.hits.take()
        return self._hits

    def observations(self) -> list[dict[str, Any]]:
        """Return the blocks seen during the load, the number of transactions that had
        to be signed again, CPU samples of the verifying proxy, and the limits hit.
        """
        anew = {"signed_anew": self.wallets.signed_anew}
        spent = self._verifying.samples
        return [*self.watcher.observations(), anew, *spent, *self.hits_of_load()]

    async def read(
        self, operation: Operation, calls: Sequence[View], is_own: bool = True
    ) -> list[Any]:
        """Send reads to one node, in one request if it allows that, and return their
        results or refusals. With `is_own`, the node has the customer's writes. Raises
        RequestError if no response arrives.
        """
        customer = operation.session.customer
        nodes = self._readers_for(customer) if is_own else self._readers
        send = partial(self._nodes.batch, calls=calls)
        try:
            return await nodes.attempt(self._home(customer), operation.attempt, send)
        except RequestFailed as broken:
            raise RequestError(broken.answer(is_write=False)) from None

    def _home(self, customer: int) -> int:
        return 0 if self._asks_first else customer

    def _readers_for(self, customer: int) -> Nodes:
        """Return the nodes whose response to a read includes the customer's writes."""
        if not self._groups:
            return self._readers
        needed = self._written_in.get(customer, -1)
        reached = self.watcher.reached
        if min(reached) >= needed:
            return self._readers
        return self._nodes.among(
            *([n for n in group if reached[n] >= needed] for group in self._groups)
        )

    async def transact(
        self, operation: Operation, slot: int, make_call: MakeCall
    ) -> FinalTransaction:
        """Send a transaction and wait for its final block, or raise RequestError. The
        caller cancels this at the attempt's timeout.

        `slot` identifies the transaction within its session, so that a retry sends the
        same bytes. `make_call` is called if the transaction is not signed yet.
        """
        session = operation.session
        send = partial(self._transact, operation, slot, make_call)
        try:
            result = await self._writers.attempt(
                self._home(session.customer), operation.attempt, send
            )
        except RequestFailed as broken:
            result = broken.answer(is_write=True)
        if isinstance(result, FinalTransaction):
            return result
        # No node accepted this transaction, but it may still execute. If the customer
        # has a transaction with a higher nonce, the client resends this one to fill the
        # nonce gap.
        if self.wallets.is_waited_for(session, slot):
            result = replace(result, outcome=Outcome.UNKNOWN)
        raise RequestError(result)

    async def _transact(
        self, operation: Operation, slot: int, make_call: MakeCall, node: int
    ) -> FinalTransaction | Answer:
        wallets, session = self.wallets, operation.session
        signed = wallets.transaction(session, slot, make_call)
        future = self.watcher.expect(signed.digest)
        with wallets.attempt(signed):
            if not future.done():
                earlier = self._missing_at(node, session.customer, signed.nonce)
                refused = await self._send(node, [*earlier, signed])
                if refused is not None and not future.done():
                    return refused
                if operation.accepted_ns is None:
                    operation.accepted_ns = time.monotonic_ns()
            # Shield the future from this attempt's timeout, because the next attempt
            # awaits it too.
            final = await asyncio.shield(future)
        self._resolve(session.customer, signed)
        before = self._written_in.get(session.customer, -1)
        self._written_in[session.customer] = max(before, final.block)
        return final

    def _resolve(self, customer: int, signed: Signed) -> None:
        if (oldest := self.wallets.resolved(customer, signed)) is not None:
            self.watcher.forget(oldest)

    def _missing_at(self, node: int, customer: int, nonce: int) -> list[Signed]:
        """Return the customer's pending transactions that `node` has not accepted yet.

        Only nonces below `nonce` are included. The result is truncated to fit into one
        JSON-RPC batch.
        """
        missing = []
        for earlier in self.wallets.rebroadcast(customer, nonce, node):
            if self.watcher.expect(earlier.digest).done():
                self._resolve(customer, earlier)
            else:
                missing.append(earlier)
        return missing[: BATCH_MAX - 1]

    async def _send(self, node: int, transactions: list[Signed]) -> Answer | None:
        """Send a customer's transactions to a node in one request, to save round trips.

        The last item of `transactions` belongs to the current operation; the others
        fill nonce gaps. Return an error if the node refused the last transaction, and
        otherwise None.
        """
        wallets = self.wallets
        try:
            refusals = await self._nodes.send(node, [one.raw for one in transactions])
        except (asyncio.CancelledError, RequestFailed) as broken:
            if not isinstance(broken, RequestFailed) or broken.sent:
                for signed in transactions:
                    wallets.sent(signed)
            raise
        for signed, words in zip(transactions, refusals, strict=True):
            if words is None or says(words, DUPLICATE_ERRORS + USED_NONCE):
                wallets.sent(signed, node)
        if (words := refusals[-1]) is None or says(words, DUPLICATE_ERRORS):
            return None
        if says(words, USED_NONCE):
            with suppress(RequestFailed, RpcRefusal):
                if await self.watcher.look_up(node, transactions[-1].digest):
                    return None
            return Answer(Outcome.UNKNOWN, retryable=True, error=words[:120])
        is_hopeless = says(words, PERMANENT_ERRORS)
        return Answer(Outcome.FAILED, retryable=not is_hopeless, error=words[:120])
