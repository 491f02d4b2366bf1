"""The shop's workload on a blockchain.

Before the load, each customer gets an account, a delivery address, pre-signed orders,
and money from the funded accounts in the network's folder. No measured latency includes
this preparation; its duration is reported separately.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial

from chandlery.bench.clients.chain import ChainClient, Gateway
from chandlery.bench.clients.interface import (
    AttemptResult,
    CustomerShard,
    ProgressCallback,
    SetupResult,
)
from chandlery.bench.clients.nodes import NodeClient, wait_for_height
from chandlery.bench.clients.racing import first_success
from chandlery.bench.clients.state import (
    NO_BLOCK_HASH,
    largest_agreeing_node_group,
    read_newest_states,
)
from chandlery.bench.clients.transactions import (
    GAS_LIMIT_MARGIN_FACTOR,
    USER_BALANCE_WEI,
    estimate_gas,
    read_fees,
    send_transactions,
)
from chandlery.bench.clients.wallets import (
    Account,
    SignedTransaction,
    UnsignedTransaction,
    Wallets,
)
from chandlery.bench.clients.watcher import BlockWatcher
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.chain import ChainUser, ChainWorkload, ChainWorkloadAdapter
from chandlery.bench.harness.definition import read, write
from chandlery.bench.results.samples import AuditSnapshot, RequestOutcome, StoredOrder
from chandlery.bench.shop import contract as audit
from chandlery.bench.shop.contract import (
    ShopContract,
    order_from_logs,
    total_of_tracked_order,
)
from chandlery.bench.shop.data import (
    CandleDesign,
    add_addresses_to_audit,
    check_same_catalogue,
    make_setup_result,
)
from chandlery.bench.shop.funds import PLACE_ORDER_GAS, customer_budgets_wei
from chandlery.bench.workload.chain_settings import DeclaredNodeLimits
from chandlery.bench.workload.schedule import Session
from chandlery.bench.workload.shop import SHOP_WORKLOAD, fake_encrypted_address

STOREFRONT_PATH = "/shop/"


class ChainShopWorkload(ChainWorkload):
    """The shop's operations. They avoid the ABI encoder, which costs CPU time."""

    def __init__(self, shop: ShopContract, chain: ChainClient | None = None) -> None:
        self.shop = shop
        self._chain = chain

    @read
    async def load_page(self, user: ChainUser) -> None:
        """Load the storefront's HTML from the customer's node."""
        assert self._chain is not None, "the adapter passes its client"
        user.requests += 1
        await self._chain.load_page(user.operation, STOREFRONT_PATH)

    @read
    async def browse(self, user: ChainUser) -> None:
        """Read the whole catalogue in one request, as the storefront does."""
        await user.batch(self.shop.catalogue_request_batch, is_own=False)

    @write
    async def place_order(self, user: ChainUser) -> AttemptResult:
        """Order and pay with one transaction."""
        receipt = await user.send(self.shop.build_call_for_step)
        if (order_info := order_from_logs(receipt.logs)) is None:
            error = "no OrderPlaced"
            return AttemptResult(
                RequestOutcome.FAILED,
                error=error,
                acknowledged_at_ns=receipt.final_at_ns,
            )
        order_id, total = order_info
        return AttemptResult(
            RequestOutcome.OK,
            order_id=str(order_id),
            order_amount=total,
            acknowledged_at_ns=receipt.final_at_ns,
        )

    @read
    async def track(self, user: ChainUser) -> AttemptResult:
        """Read the order that the session has placed, and record its total."""
        order_id = int(user.operation.order_id or 0)
        call = self.shop.build_one_argument_view_call("order", order_id)
        [result] = await user.batch([call])
        total = total_of_tracked_order(result)
        return AttemptResult(RequestOutcome.OK, order_amount=total)

    @read
    async def read_profile(self, user: ChainUser) -> None:
        """Read the customer's delivery address."""
        await user.batch(
            [self.shop.build_one_argument_view_call("profile", int(user.id, 16))]
        )

    @write(audit=False)
    async def change_address(self, user: ChainUser) -> None:
        """Store a new delivery address. It is audited by value, not by key."""
        await user.send(self.shop.build_call_for_step)


class ChainAdapter(ChainWorkloadAdapter):
    """Runs the shop on a chain. It adds pre-signing, and audits money and stock."""

    def __init__(
        self,
        urls: Sequence[str],
        components: Sequence[str],
        shop: ShopContract,
        funders: list[Account],
        client: str,
        gateway: Gateway | None = None,
        asks_first: bool = False,
        limits: DeclaredNodeLimits | None = None,
        followers: Collection[str] = (),
        seed: str | None = None,
    ) -> None:
        """`followers` names those of the `components` that do not validate."""
        chain = ChainClient(
            urls, components, funders, client, gateway, asks_first, limits, followers
        )
        super().__init__(ChainShopWorkload(shop, chain), chain, seed=seed)
        self._shop = shop
        self._first_audited_block = 0
        self._initial_order_count = 0
        self._initial_escrow_wei = 0
        self._initial_stock = 0
        self._distrusted: set[str] = set()

    def distrust(self, components: Collection[str]) -> None:
        """Read no stored orders from these nodes, unless there are no others."""
        self._distrusted.update(components)

    @property
    def _trusted_nodes(self) -> list[int]:
        names = self.client.components
        trusted = [n for n, name in enumerate(names) if name not in self._distrusted]
        return trusted or list(range(len(names)))

    async def setup(
        self, users: int, progress: ProgressCallback, earlier: SetupResult | None = None
    ) -> SetupResult:
        """Read the catalogue of the shop, which was deployed with the target."""
        return make_setup_result(await self.catalogue())

    async def adopt_setup_result(
        self, setup: SetupResult, shard: CustomerShard
    ) -> None:
        """Read the catalogue in another load generator."""
        self.shard = shard
        check_same_catalogue(await self.catalogue(), setup)

    async def catalogue(self) -> Sequence[CandleDesign]:
        """Return the candle designs on sale.

        Also record the contract's current order count, money and stock. `audit` later
        uses these as its starting values.
        """
        nodes = self.client.direct_node_client
        height = await self.wait_for_common_height()
        self._first_audited_block = height + 1
        self._initial_order_count = await audit.count_orders(nodes, self._shop, height)
        self._initial_escrow_wei = await audit.read_escrow_balance(
            nodes, self._shop, height
        )
        await audit.read_catalogue(nodes, self._shop, height)
        self._initial_stock = self._shop.total_stock
        return self._shop.candle_designs

    async def provision(
        self, plan: Sequence[Session], customers: int, progress: ProgressCallback
    ) -> dict[str, float]:
        """Fund the customers, set their addresses and pre-sign their orders."""
        # Wait for nodes that still lag from an earlier load, because customers will use
        # every node.
        await self.wait_for_common_height()
        client = self.client
        self.fees = await read_fees(client.direct_node_client)
        seed = self.seed or self._shop.address + plan[0].steps[0].idempotency_key
        wallets = await self.open_wallets(seed, customers)
        self._customer_by_account = wallets.customer_by_address
        context = CustomerSetupContext(
            client.direct_node_client, client.watcher, self._shop
        )
        # An order can only be estimated once its customer has money and an address.
        self._shop.gas_limit_by_function["place"] = PLACE_ORDER_GAS
        call = self._shop.build_set_profile_call(fake_encrypted_address(0, 0))
        await _estimate_gas_limit(context, "set_profile", wallets.accounts[0], call)
        await self._fund_customers(plan, progress)
        await set_customer_delivery_addresses(context, wallets, progress)
        first_order = find_first_order_step(plan)
        if first_order is not None:
            buyer = wallets.accounts[first_order[0].customer]
            await estimate_order_gas(
                context, buyer, self._shop.build_call_for_step(*first_order)
            )
        if (
            self.seed is not None
            and self._shop.gas_limit_by_function["place"] > PLACE_ORDER_GAS
        ):
            await self._fund_customers(plan, progress)
        progress("signing the planned orders")
        wallets.presign_planned_transactions(
            plan, SHOP_WORKLOAD.write_operation_names, self._shop.build_call_for_step
        )
        client.discard_setup_observations()
        return {
            "accounts": float(customers),
            "transactions_signed": float(wallets.signed_transaction_count),
            "signing_cpu_s": wallets.signing_cpu_s,
            "gas_limit_of_an_order": float(self._shop.gas_limit_by_function["place"]),
        }

    async def _fund_customers(
        self, plan: Sequence[Session], progress: ProgressCallback
    ) -> None:
        """Fund the customers. On the user's chain, they get only what they can need."""
        accounts = self.client.wallets.accounts
        budgets = [USER_BALANCE_WEI] * len(accounts)
        if self.seed is not None:
            budgets = customer_budgets_wei(self._shop, plan, len(accounts), self.fees)
        by_account = dict(zip(accounts, budgets, strict=True))
        await self.client.funding_accounts.top_up(by_account, self.fees, progress)

    async def read_stored_orders(self) -> tuple[StoredOrder, ...]:
        """Read the orders from the first node that has the newest known block. Unlike
        `audit`, this does not compare the nodes, and so waits for none that is down.
        """
        nodes = self.client.direct_node_client
        height = self.client.watcher.highest_seen_height

        async def reach_height(node: int) -> int:
            if problem := await wait_for_height(nodes, node, height):
                raise BenchError(f"{self.client.components[node]} {problem}")
            return node

        node = await first_success(map(reach_height, self._trusted_nodes))
        return await self._read_orders(nodes.restricted_to([node]), height)

    async def _read_orders(
        self, nodes: NodeClient, height: int
    ) -> tuple[StoredOrder, ...]:
        return await audit.read_orders(
            nodes,
            self._shop,
            self._customer_by_account,
            (self._first_audited_block, height),
            self._initial_order_count,
        )

    async def audit(self) -> AuditSnapshot:
        """Compare all nodes at one block height. Then read the orders, money, stock and
        addresses from the largest group of trusted nodes that agree.
        """
        client = self.client
        client.limit_hits_during_load()
        all_nodes = client.direct_node_client
        height, node_states = await read_newest_states(
            all_nodes,
            client.watcher.highest_seen_height,
            partial(audit.read_node_states, all_nodes, self._shop, client.components),
        )
        witnesses = [
            state if n in self._trusted_nodes else replace(state, digest=NO_BLOCK_HASH)
            for n, state in enumerate(node_states)
        ]
        nodes = largest_agreeing_node_group(all_nodes, witnesses)
        has_orders = any(state.order_count > 0 for state in node_states)
        get_code = ("eth_getCode", self._shop.address, hex(height))
        if not has_orders and await nodes.call_any_node(*get_code) == "0x":
            # The chain has lost the contract itself, and every order with it.
            return AuditSnapshot((), None, None, None, node_states)
        orders = await self._read_orders(nodes, height)
        escrow_wei = await audit.read_escrow_balance(nodes, self._shop, height)
        min_stock = await audit.read_catalogue(nodes, self._shop, height)
        snapshot = AuditSnapshot(
            orders,
            total_funds_held=escrow_wei - self._initial_escrow_wei,
            sold_item_count=self._initial_stock - self._shop.total_stock,
            lowest_stock_level=min_stock,
            replica_states=node_states,
        )
        addresses = audit.read_addresses(
            nodes, self._shop, self._customer_by_account, height
        )
        return await add_addresses_to_audit(snapshot, addresses)


@dataclass(frozen=True, slots=True)
class CustomerSetupContext:
    """The nodes, block watcher and contract needed to set up customers."""

    node_client: NodeClient
    block_watcher: BlockWatcher
    shop: ShopContract


async def set_customer_delivery_addresses(
    chain: CustomerSetupContext, wallets: Wallets, progress: ProgressCallback
) -> None:
    """Set a delivery address for every customer."""
    account = wallets.accounts[0]
    call = chain.shop.build_set_profile_call(fake_encrypted_address(0, 0))
    await _estimate_gas_limit(chain, "set_profile", account, call)
    transactions = [
        wallets.sign_with_next_nonce(
            number, chain.shop.build_set_profile_call(fake_encrypted_address(number, 0))
        )
        for number in range(len(wallets.accounts))
    ]
    await send_all_transactions(chain, transactions, "addresses set", progress)


def find_first_order_step(plan: Sequence[Session]) -> tuple[Session, int] | None:
    """Return the session and step index of a plan's first order, or None."""
    for session in plan:
        for step_index, step in enumerate(session.steps):
            if step.operation == "place_order":
                return session, step_index
    return None


async def estimate_order_gas(
    chain: CustomerSetupContext, account: Account, call: UnsignedTransaction
) -> None:
    """Estimate the gas limit of an order on this chain."""
    await _estimate_gas_limit(chain, "place", account, call)


async def _estimate_gas_limit(
    context: CustomerSetupContext,
    function: str,
    account: Account,
    call: UnsignedTransaction,
) -> None:
    gas_used = await estimate_gas(context.node_client, account, call)
    context.shop.gas_limit_by_function[function] = int(
        gas_used * GAS_LIMIT_MARGIN_FACTOR
    )


async def send_all_transactions(
    chain: CustomerSetupContext,
    transactions: Sequence[SignedTransaction],
    what: str,
    progress: ProgressCallback,
) -> None:
    """Send transactions and wait until every node has them in a final block."""
    await send_transactions(
        chain.node_client, chain.block_watcher, transactions, what, progress
    )
