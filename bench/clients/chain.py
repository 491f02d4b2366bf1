"""The benchmark's client for the shop on a blockchain.

An order counts as acknowledged only when a final block contains it and its receipt
reports success. A retry sends the same signed bytes to another node, so it cannot place
a second order. Reads are either trusted from one node (mode "node") or verified by a
local `chandlery gateway` process (mode "proof").

If the chain has followers, they serve the reads, and validators take the writes. Reads
move to the validators when no follower is up. A customer's own data is read only from
nodes that have announced the block of that customer's last write.

Before the load, each customer gets an account, a delivery address, pre-signed orders,
and money from the funded accounts in the network's folder. No measured latency includes
this preparation; its duration is reported separately.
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

from chandlery.bench.clients import contract as audit
from chandlery.bench.clients.contract import (
    GAS_MARGIN,
    TRANSFER_GAS,
    Account,
    Call,
    Fees,
    Shop,
    Signed,
    View,
    Wallets,
    order_in,
)
from chandlery.bench.clients.failover import Health
from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.interface import (
    SERVED,
    Answer,
    Design,
    Operation,
    Progress,
)
from chandlery.bench.clients.nodes import (
    BATCH_MAX,
    Nodes,
    RpcRefusal,
    all_reach,
    newest_height,
)
from chandlery.bench.clients.watcher import FinalTransaction, Watcher
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import Audit, Outcome
from chandlery.bench.workload.declared import Limits
from chandlery.bench.workload.scenario import WRITES
from chandlery.bench.workload.schedule import Session, sealed_address
from chandlery.common.documents import Unreadable, read_json
from chandlery.common.keystore import private_keys

GATEWAY = "gateway.json"
PERIOD_S = 1.0
# Nodes use these error texts for a transaction that they already have.
DUPLICATE_ERRORS = (
    *("already known", "alreadyknown"),
    *("already imported", "known transaction"),
)
USED_NONCE = ("nonce too low", "nonce is too low", "oldnonce")
PERMANENT_ERRORS = (
    "insufficient funds",
    "intrinsic gas",
    "invalid signature",
    "chain id",
)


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


class ChainAdapter:
    """A client of one chain that uses all of its nodes."""

    def __init__(
        self,
        urls: Sequence[str],
        components: Sequence[str],
        shop: Shop,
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
        # the final check of the orders always query every node directly.
        self._every = direct.patient()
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
        self._components = list(components)
        # Use a separate connection pool for fetching blocks and receipts, so that these
        # requests do not queue behind customers' requests under overload.
        self._followed = self._nodes.apart().patient(is_measured=True)
        self._watcher = Watcher(self._followed)
        self._health = Health(self._followed)
        self._shop = shop
        self._funders = funders
        self._wallets: Wallets | None = None
        self._customers: dict[str, int] = {}
        self._since = 0
        self._orders_before = 0
        self._money_before = 0
        self._stock_before = 0

    async def open(self) -> None:
        """Connect to the nodes and start watching for new blocks."""
        await self._every.open()
        if self._has_gateway:
            await self._nodes.open()
        await self._followed.open()
        self._verifying.open()
        await self._watcher.open()
        self._health.open()

    async def close(self) -> None:
        """Close connections."""
        await self._health.close()
        await self._watcher.close()
        await self._verifying.close()
        await self._followed.close()
        if self._has_gateway:
            await self._nodes.close()
        await self._every.close()

    async def catalogue(self) -> Sequence[Design]:
        """Return the candle designs on sale.

        Also record the contract's current order count, money and stock. `audit` later
        uses these as its starting values.
        """
        height = await newest_height(self._every)
        await all_reach(self._every, height)
        self._since = height + 1
        self._orders_before = await audit.count_orders(self._every, self._shop, height)
        self._money_before = await audit.read_money(self._every, self._shop, height)
        await audit.read_shelves(self._every, self._shop, height)
        self._stock_before = self._shop.stock
        return self._shop.designs

    async def provision(
        self, plan: Sequence[Session], customers: int, progress: Progress
    ) -> dict[str, float]:
        """Fund the customers, set their addresses and pre-sign their orders."""
        # Wait for nodes that still lag from an earlier load, because customers will use
        # every node.
        await all_reach(self._every, await newest_height(self._every))
        fees = await read_fees(self._every)
        seed = self._shop.address + plan[0].steps[0].reference
        accounts = [Account.derived(seed, number) for number in range(customers)]
        wallets = self._wallets = Wallets(accounts, fees)
        self._customers = wallets.numbers
        wallets.start_at(await nonces_of(self._every, accounts))
        chain = Chain(self._every, self._watcher, self._shop)
        await fund(chain, self._funders, wallets, fees, progress)
        await set_profiles(chain, wallets, progress)
        order = first_order(plan)
        if order is not None:
            buyer = accounts[order[0].customer]
            call = self._shop.call_of(*order)
            await estimate_place(chain, buyer, call)
        progress("signing the planned orders")
        wallets.sign_plan(plan, WRITES, self._shop.call_of)
        self._forget_setup()
        return {
            "accounts": float(customers),
            "transactions_signed": float(wallets.signed_count),
            "signing_cpu_s": wallets.signing_cpu_s,
            "gas_limit_of_an_order": float(self._shop.gas["place"]),
        }

    def accounts(self) -> dict[str, int]:
        """Return the customer number of each account address."""
        return dict(self._customers)

    def adopt(self, accounts: dict[str, int]) -> None:
        """Use the accounts that other client instances created, so that `audit`
        recognises their orders. `accounts` maps each account to its customer number.
        """
        self._customers = dict(accounts)
        self._forget_setup()

    def _forget_setup(self) -> None:
        self._watcher.reset()
        self._nodes.hits.take()
        self._hits = None

    def _hits_of_load(self) -> list[dict[str, Any]]:
        """Return the limits that the load hit. The first call ends the counting."""
        if self._hits is None:
            self._hits = self._nodes.hits.take()
        return self._hits

    async def perform(self, operation: Operation) -> Answer:
        """Make one attempt at an operation."""
        is_write = operation.step.operation in WRITES
        home = 0 if self._asks_first else operation.session.customer
        send = partial(self._transact if is_write else self._read, operation)
        try:
            nodes = self._writers if is_write else self._readers_for(operation)
            answer = await nodes.attempt(home, operation.attempt, send)
        except RequestFailed as broken:
            answer = broken.answer(is_write)
        except RpcRefusal as refusal:
            answer = Answer(Outcome.FAILED, retryable=True, error=str(refusal)[:120])
        if is_write and answer.outcome is Outcome.FAILED:
            # No node accepted this transaction, but it may still execute. If the
            # customer has a transaction with a higher nonce, the client resends this
            # one to fill the nonce gap.
            step = operation.session, operation.position
            if self._accounts().is_waited_for(*step):
                return replace(answer, outcome=Outcome.UNKNOWN)
        return answer

    def _readers_for(self, operation: Operation) -> Nodes:
        """Return the nodes whose response to a read includes the customer's writes."""
        if not self._groups or operation.step.operation == "browse":
            return self._readers
        needed = self._written_in.get(operation.session.customer, -1)
        reached = self._watcher.reached
        if min(reached) >= needed:
            return self._readers
        return self._nodes.among(
            *([n for n in group if reached[n] >= needed] for group in self._groups)
        )

    async def _read(self, operation: Operation, node: int) -> Answer:
        shop, step = self._shop, operation.step
        match step.operation:
            case "browse":
                calls: list[View] = shop.look
            case "track":
                calls = [shop.view_of("order", int(operation.order or 0))]
            case _:
                account = self._accounts().accounts[operation.session.customer]
                calls = [shop.view_of("profile", int(account.address, 16))]
        for result in await self._nodes.batch(node, calls):
            if isinstance(result, RpcRefusal):
                raise result
        return SERVED

    async def _transact(self, operation: Operation, node: int) -> Answer:
        """Send a transaction and wait for its final block. The caller cancels this at
        the attempt's timeout.
        """
        wallets, session = self._accounts(), operation.session
        signed = wallets.transaction(session, operation.position, self._shop.call_of)
        future = self._watcher.expect(signed.digest)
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
        return _answer(operation, final)

    def _resolve(self, customer: int, signed: Signed) -> None:
        if (oldest := self._accounts().resolved(customer, signed)) is not None:
            self._watcher.forget(oldest)

    def _missing_at(self, node: int, customer: int, nonce: int) -> list[Signed]:
        """Return the customer's pending transactions that `node` has not accepted yet.

        Only nonces below `nonce` are included. The result is truncated to fit into one
        JSON-RPC batch.
        """
        missing = []
        for earlier in self._accounts().rebroadcast(customer, nonce, node):
            if self._watcher.expect(earlier.digest).done():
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
        wallets = self._accounts()
        try:
            refusals = await self._nodes.send(node, [one.raw for one in transactions])
        except (asyncio.CancelledError, RequestFailed) as broken:
            if not isinstance(broken, RequestFailed) or broken.sent:
                for signed in transactions:
                    wallets.sent(signed)
            raise
        for signed, words in zip(transactions, refusals, strict=True):
            if words is None or _says(words, DUPLICATE_ERRORS + USED_NONCE):
                wallets.sent(signed, node)
        if (words := refusals[-1]) is None or _says(words, DUPLICATE_ERRORS):
            return None
        if _says(words, USED_NONCE):
            with suppress(RequestFailed, RpcRefusal):
                if await self._watcher.look_up(node, transactions[-1].digest):
                    return None
            return Answer(Outcome.UNKNOWN, retryable=True, error=words[:120])
        is_hopeless = _says(words, PERMANENT_ERRORS)
        return Answer(Outcome.FAILED, retryable=not is_hopeless, error=words[:120])

    async def audit(self) -> Audit:
        """Compare all nodes at one block height. Then read the orders, money and stock
        from the largest group of nodes that agree.
        """
        self._hits_of_load()
        height = await audit.read_height(self._every, self._watcher.shown)
        witnesses = await audit.read_witnesses(
            self._every, self._shop, self._components, height
        )
        nodes = audit.agreeing(self._every, witnesses)
        orders = await audit.read_orders(
            nodes,
            self._shop,
            self._customers,
            (self._since, height),
            self._orders_before,
        )
        held = await audit.read_money(nodes, self._shop, height)
        lowest = await audit.read_shelves(nodes, self._shop, height)
        return Audit(
            orders,
            held=held - self._money_before,
            stock_taken=self._stock_before - self._shop.stock,
            stock_lowest=lowest,
            witnesses=witnesses,
        )

    def observations(self) -> list[dict[str, Any]]:
        """Return the blocks seen during the load, the number of transactions that had
        to be signed again, CPU samples of the verifying proxy, and the limits hit.
        """
        anew = 0 if self._wallets is None else self._wallets.signed_anew
        spent = self._verifying.samples
        hits = self._hits_of_load()
        return [*self._watcher.observations(), {"signed_anew": anew}, *spent, *hits]

    def _accounts(self) -> Wallets:
        assert self._wallets is not None, "provision() comes first"
        return self._wallets


def _says(words: str, phrases: Sequence[str]) -> bool:
    return any(phrase in words for phrase in phrases)


def _answer(operation: Operation, final: FinalTransaction) -> Answer:
    if not final.succeeded:
        return Answer(Outcome.FAILED, error="reverted", final_ns=final.final_ns)
    if operation.step.operation != "place_order":
        return Answer(Outcome.OK, final_ns=final.final_ns)
    placed = order_in(final.logs)
    if placed is None:
        return Answer(Outcome.FAILED, error="no OrderPlaced", final_ns=final.final_ns)
    order, total = placed
    return Answer(Outcome.OK, order=str(order), amount=total, final_ns=final.final_ns)


# The maximum fee is this many times the initial gas price, because the gas price rises
# when blocks are full.
FEE_HEADROOM = 50
PURSE_WEI = 5 * 10**18
FINAL_TIMEOUT_S = 120.0
# Maximum number of setup transactions, such as funding transfers, in flight at a time.
PROVISION_BATCH = 200


@dataclass(frozen=True, slots=True)
class Chain:
    """The nodes, block watcher and contract needed to set up customers."""

    nodes: Nodes
    watcher: Watcher
    shop: Shop


async def read_fees(nodes: Nodes) -> Fees:
    """Return the chain id and a fee limit with headroom for rising gas prices."""
    chain_id = int(await nodes.anywhere("eth_chainId"), 16)
    price = int(await nodes.anywhere("eth_gasPrice"), 16)
    newest = await nodes.anywhere("eth_getBlockByNumber", "latest", False)
    if "baseFeePerGas" not in newest:  # the chain predates the London fork
        return Fees(chain_id, price, None)
    priority = int(await nodes.anywhere("eth_maxPriorityFeePerGas"), 16)
    # Cap the priority fee at the maximum fee. Some nodes suggest a priority fee even
    # when gas is free.
    most = price * FEE_HEADROOM
    return Fees(chain_id, most, min(priority, most))


def read_funders(path: Path) -> list[Account]:
    """Read the funded accounts from a file in any of the common formats."""
    try:
        return [Account(key) for key in private_keys(read_json(path), str(path))]
    except Unreadable as error:
        raise BenchError(str(error)) from None


async def nonces_of(nodes: Nodes, accounts: Sequence[Account]) -> list[int]:
    """Return the next nonce of each account."""
    calls: list[tuple[str, tuple[Any, ...]]] = [
        ("eth_getTransactionCount", (account.address, "pending"))
        for account in accounts
    ]
    results = await nodes.batch(0, calls)
    for result in results:
        if isinstance(result, RpcRefusal):
            raise result
    return [int(result, 16) for result in results]


async def fund(
    chain: Chain,
    funders: list[Account],
    wallets: Wallets,
    fees: Fees,
    progress: Progress,
) -> None:
    """Send money to every customer, from the funded accounts in turn."""
    nonces = await nonces_of(chain.nodes, funders)
    # Some chains charge more than TRANSFER_GAS for a transfer that creates an account.
    first = Call(wallets.accounts[0].address_bytes, PURSE_WEI, b"", TRANSFER_GAS)
    await _estimate(chain, "transfer", funders[0], first)
    transfers = []
    for number, customer in enumerate(wallets.accounts):
        funder = number % len(funders)
        call = Call(customer.address_bytes, PURSE_WEI, b"", chain.shop.gas["transfer"])
        transfers.append(funders[funder].sign(fees, nonces[funder], call))
        nonces[funder] += 1
    await send_all(chain, transfers, "customers funded", progress)


async def set_profiles(chain: Chain, wallets: Wallets, progress: Progress) -> None:
    """Set a delivery address for every customer."""
    account = wallets.accounts[0]
    call = chain.shop.profile_call(sealed_address(0, 0))
    await _estimate(chain, "set_profile", account, call)
    signed = [
        wallets.sign_next(number, chain.shop.profile_call(sealed_address(number, 0)))
        for number in range(len(wallets.accounts))
    ]
    await send_all(chain, signed, "addresses set", progress)


def first_order(plan: Sequence[Session]) -> tuple[Session, int] | None:
    """Return the session and step index of a plan's first order, or None."""
    for session in plan:
        for position, step in enumerate(session.steps):
            if step.operation == "place_order":
                return session, position
    return None


async def estimate_place(chain: Chain, account: Account, call: Call) -> None:
    """Estimate the gas limit of an order on this chain."""
    await _estimate(chain, "place", account, call)


async def _estimate(chain: Chain, function: str, account: Account, call: Call) -> None:
    request = {
        "from": account.address,
        "to": "0x" + call.to.hex(),
        "value": hex(call.value),
        "data": "0x" + call.data.hex(),
    }
    used = int(await chain.nodes.anywhere("eth_estimateGas", request), 16)
    chain.shop.gas[function] = int(used * GAS_MARGIN)


async def send_all(
    chain: Chain, transactions: Sequence[Signed], what: str, progress: Progress
) -> None:
    """Send transactions and wait until every node has them in a final block. Raises
    BenchError if one is refused, reverts or times out. The senders must take turns in
    `transactions`.
    """
    senders = len({signed.sender for signed in transactions}) or 1
    pending = chain.nodes.limits.pending_per_account or PROVISION_BATCH
    size = min(PROVISION_BATCH, pending * senders)
    for first in range(0, len(transactions), size):
        chunk = transactions[first : first + size]
        waiting = [chain.watcher.expect(signed.digest) for signed in chunk]
        calls: list[tuple[str, tuple[Any, ...]]] = [
            ("eth_sendRawTransaction", (signed.raw,)) for signed in chunk
        ]
        for signed, result in zip(
            chunk, await chain.nodes.batch(0, calls), strict=True
        ):
            # A transaction is sent twice if the node cut off its answer to the batch.
            if isinstance(result, RpcRefusal) and not (
                _says(str(result).lower(), DUPLICATE_ERRORS)
                or await chain.watcher.look_up(0, signed.digest)
            ):
                raise BenchError(f"the chain refuses a transaction: {result}")
        try:
            async with asyncio.timeout(FINAL_TIMEOUT_S):
                finals = await asyncio.gather(*waiting)
        except TimeoutError:
            raise BenchError(
                f"transactions are not final after {FINAL_TIMEOUT_S:g} s; "
                "does the chain make blocks? See: chandlery doctor. If its pool drops "
                "transactions, declare limits.pending_per_account in the scenario"
            ) from None
        if not all(final.succeeded for final in finals):
            raise BenchError(f"a transaction reverted while {what}")
        await all_reach(chain.nodes, max(final.block for final in finals))
        progress(f"{first + len(chunk)} of {len(transactions)} {what}")
