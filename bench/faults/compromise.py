"""The fault `compromise`: a server's operator in a test deployment turns dishonest.

    deeds = Deeds()
    async with compromised(folder, control, ["node1"], account, deeds):
        ...
    print(deeds.describe())  # The counts are complete once the block has ended.

The operator has that server's credentials and no others, and tries the same on both
backends: to double the total of the newest acknowledged order, to report doubled totals
for other orders, and to confirm one customer's orders without keeping them.

A validator does this in `contract_testing.testing.dishonest`, and also signs
conflicting messages. Several validators cooperate to fork the chain. A database's
operator uses SQL: one UPDATE, and a trigger that doubles or deletes each new order as
it commits. When the fault ends, the trigger's doubled totals are put back, so that they
count as false answers rather than as changed orders.
"""

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass
from functools import partial
from importlib.resources import files
from itertools import takewhile
from pathlib import Path
from typing import Any

from chandlery.bench.clients.control import SupervisorClient, SupervisorRequestError
from chandlery.bench.clients.nodes import NodeClient
from chandlery.bench.clients.superuser import database_addresses, superuser_session
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.processes import (
    COMPONENT_STATE_POLL_INTERVAL_S,
    RESTART_TIMEOUT_S,
)
from chandlery.bench.faults.storage import DATABASE_ROLES
from chandlery.bench.results.descriptor import (
    Component,
    TargetDescriptor,
    load_descriptor,
)
from chandlery.bench.results.document import format_count
from chandlery.bench.results.folder import read_json
from chandlery.bench.shop.factory import shop_address
from chandlery.bench.workload.schedule import Session

SQL_TIMEOUT_S = 30.0
SHOP_ONLY_REASON = "this fault needs the built-in shop, and not a user's workload"
NO_ORDER_REASON = "the shop has no order to change yet"
IS_COMPROMISED_SQL = "SELECT to_regnamespace('dishonest') IS NOT NULL"
END_SQL = "SELECT * FROM dishonest.end_fault()"
CLEAN_UP_SQL = "DROP SCHEMA dishonest CASCADE"
ACCOUNT_NUMBER_PATTERN = re.compile(r"[0-9]{1,18}")
ADDRESS_PATTERN = re.compile(r"0x[0-9a-fA-F]{40}")


@dataclass(slots=True)
class Deeds:
    """What the dishonest operators did, whether or not it fooled anybody."""

    change_attempts: int = 0
    """Orders that a database updated, or proposed blocks with a changed order."""
    false_answers_sent: int = 0
    """A validator's false responses, or the orders that a database misreported."""
    dropped_orders: int = 0
    conflicting_messages: int = 0
    conflicting_blocks: int = 0
    """Heights at which verifying clients or nodes accepted different blocks."""
    by_validators: bool = False

    @property
    def counts(self) -> dict[str, int]:
        """The counts by name."""
        return {k: n for k, n in asdict(self).items() if k != "by_validators"}

    def add(self, counts: dict[str, int]) -> None:
        """Add one operator's counts."""
        self.change_attempts += counts.get("change_attempts", 0)
        self.false_answers_sent += counts.get("false_answers_sent", 0)
        self.conflicting_messages += counts.get("conflicting_messages", 0)
        self.conflicting_blocks += counts.get("conflicting_blocks", 0)
        # Several operators drop the same orders.
        self.dropped_orders = max(self.dropped_orders, counts.get("dropped_orders", 0))

    def describe(self) -> str:
        """Return a sentence with the counts, or "" if the operator did nothing."""
        if not any(self.counts.values()):
            return ""
        dropped = f"{format_count(self.dropped_orders, 'order')} of one customer"
        if not self.by_validators:
            return (
                f"changed {format_count(self.change_attempts, 'acknowledged order')}, "
                f"misreported {format_count(self.false_answers_sent, 'order')} and "
                f"deleted {dropped}"
            )
        blocks = (
            "made two different blocks final at one height"
            if self.conflicting_blocks
            else f"proposed {format_count(self.change_attempts, 'block')} with a "
            "changed order"
        )
        return (
            f"{blocks}, "
            f"sent {format_count(self.false_answers_sent, 'false response')}, "
            f"refused {dropped} and signed "
            f"{format_count(self.conflicting_messages, 'conflicting message')}"
        )


def choose_censored_customer(
    sessions: Sequence[Session],
    period_s: tuple[float, float],
    descriptor: TargetDescriptor,
    component: str,
) -> int | None:
    """Return the customer who starts the most purchases in the middle half of a period,
    or None if nobody does. Those who prefer the component's endpoint come first,
    because its operator can drop only the requests that reach it.
    """
    start_s, end_s = period_s
    margin_s = (end_s - start_s) / 4
    purchases: Counter[int] = Counter()
    for session in takewhile(lambda s: s.start_s < end_s - margin_s, sessions):
        if session.start_s >= start_s + margin_s:
            steps = [step.operation for step in session.steps]
            purchases[session.customer] += steps.count("place_order")
    endpoints = [endpoint.component for endpoint in descriptor.endpoints]
    return max(
        +purchases,
        key=lambda n: (endpoints[n % len(endpoints)] == component, purchases[n]),
        default=None,
    )


def own_deployment(folder: Path, *, needs_shop: bool) -> TargetDescriptor:
    """Return the descriptor of a local deployment whose data a fault may change. Raises
    BenchError for any other.
    """
    descriptor = load_descriptor(folder / "descriptor.json")
    if descriptor.world != "chain" and descriptor.has_external_database:
        raise BenchError("chandlery did not start this database, and leaves it alone")
    if needs_shop and not runs_built_in_shop(folder, descriptor):
        raise BenchError(SHOP_ONLY_REASON)
    return descriptor


def runs_built_in_shop(folder: Path, descriptor: TargetDescriptor) -> bool:
    """Return whether a local deployment runs the shop, and not a user's workload."""
    if descriptor.world == "chain":
        return (folder / "shop.json").is_file()
    return not read_json(folder / "admin.json").get("service")


@asynccontextmanager
async def compromised(
    folder: Path,
    control: SupervisorClient,
    components: Sequence[str],
    account: str,
    deeds: Deeds,
    victims: Sequence[Component] = (),
) -> AsyncIterator[None]:
    """Make the operators of some components dishonest while the block runs.

    `folder` is the directory of a local deployment. `account` is the shop's name for
    the customer whose orders are dropped; "" selects the buyer of the newest order.
    With `victims`, validators cooperate to fork the chain, which the caller repairs.
    Raises BenchError if the deployment or a component is not suitable.
    """
    descriptor = own_deployment(folder, needs_shop=True)
    is_chain = descriptor.world == "chain"
    roles = {component.name: component.role for component in descriptor.components}
    for name in components:
        if name not in roles:
            raise BenchError(f"there is no '{name[:40]}'; there are {', '.join(roles)}")
        if roles[name] not in ("validator", *DATABASE_ROLES):
            raise BenchError(f"{name} is neither a validator nor a database")
    deeds.by_validators = is_chain
    async with AsyncExitStack() as stack:
        if is_chain:
            plan = await _plan_for_validators(folder, descriptor, account)
            if victims:
                urls = {one.component: one.url for one in descriptor.endpoints}
                plan |= {
                    "coalition": components,
                    "victims": [victim.address for victim in victims],
                    "honest_urls": [urls[n] for n in urls if n not in components],
                }
            await _corrupt_validators(folder, control, components, plan, deeds, stack)
        else:
            for name in components:
                operator = _dishonest_database(folder, descriptor, name, account, deeds)
                await stack.enter_async_context(operator)
        yield


# Validators


def victims_of_fork(folder: Path, dishonest: Sequence[str]) -> list[Component]:
    """Return the half of the honest validators that the dishonest ones can lead to a
    conflicting block. There are none unless that half and they together are a quorum.
    """
    components = load_descriptor(folder / "descriptor.json").components
    validators = [one for one in components if one.role == "validator"]
    honest = [one for one in validators if one.name not in dishonest]
    victims = honest[: len(honest) // 2]
    has_quorum = 3 * (len(dishonest) + len(victims)) >= 2 * len(validators)
    return victims if has_quorum and len(dishonest) > 1 else []


async def install_dishonest_node(
    folder: Path, control: SupervisorClient, name: str
) -> None:
    """Restart a validator with the program that can turn dishonest, unless it already
    runs that. Raises BenchError.

    The program keeps running after the fault, and is then honest. After a restart, the
    node would learn of its forged signatures and not sign at their height, so that two
    such nodes would never make a halted chain continue.
    """
    if await _has_operator(folder, name):
        return
    await control.request("restart", component=name, dishonest=True)
    try:
        async with asyncio.timeout(RESTART_TIMEOUT_S):
            while not await _has_operator(folder, name):  # noqa: ASYNC110
                await asyncio.sleep(COMPONENT_STATE_POLL_INTERVAL_S)
    except TimeoutError:
        await control.restart(name)
        raise BenchError(f"{name} did not start as a dishonest validator") from None


async def _has_operator(folder: Path, name: str) -> bool:
    try:
        await _ask_operator(folder, name, "status")
    except SupervisorRequestError:
        return False
    return True


async def _ask_operator(
    folder: Path, name: str, op: str, **fields: object
) -> dict[str, int]:
    client = SupervisorClient(folder / f"{name}.sock")
    try:
        counts: dict[str, int] = (await client.request(op, **fields))["counts"]
    finally:
        await client.close()
    return counts


async def _corrupt_validators(
    folder: Path,
    control: SupervisorClient,
    names: Sequence[str],
    plan: dict[str, Any],
    deeds: Deeds,
    stack: AsyncExitStack,
) -> None:
    async def end(name: str) -> None:
        deeds.add(await _ask_operator(folder, name, "end"))

    for name in names:
        await install_dishonest_node(folder, control, name)
    for name in reversed(names):  # The first leads a fork once the others are ready.
        await _ask_operator(folder, name, "begin", plan=plan)
        stack.push_async_callback(end, name)


async def _plan_for_validators(
    folder: Path, descriptor: TargetDescriptor, account: str
) -> dict[str, Any]:
    """Return the fields of `contract_testing.testing.dishonest.Plan`."""
    # These imports are deferred because the signing libraries load slowly.
    from chandlery.bench.shop import contract
    from chandlery.shop_contract.artifact import load_artifact

    if account and not ADDRESS_PATTERN.fullmatch(account):
        raise BenchError("a customer of the chain is an address, such as 0x1234...")
    shop = contract.ShopContract(shop_address(folder))
    nodes = NodeClient(
        [endpoint.url for endpoint in descriptor.endpoints]
    ).with_retry_on_limits()
    await nodes.open()
    try:
        order_id = await contract.call_view(nodes, shop, "order_count")
        newest = await contract.call_view(nodes, shop, "order", order_id)
    finally:
        await nodes.close()
    if not order_id:
        raise BenchError(NO_ORDER_REASON)
    return {
        "shop": shop.address,
        "customer": account or newest["buyer"],
        "order_id": order_id,
        "totals_slot": load_artifact().storage_layout["_terms_word"],
        "order_selector": contract.SELECTOR_BY_VIEW_FUNCTION["order"],
        "place_selector": contract.PLACE_ORDER_CALL_TEMPLATE[:4].hex(),
        "order_placed_topic": contract.ORDER_PLACED_TOPIC,
    }


# Databases


@asynccontextmanager
async def _dishonest_database(
    folder: Path, descriptor: TargetDescriptor, name: str, account: str, deeds: Deeds
) -> AsyncIterator[None]:
    if account and not ACCOUNT_NUMBER_PATTERN.fullmatch(account):
        raise BenchError("a customer of this shop is an account number, such as 7")
    addresses = database_addresses(folder)
    connect = partial(superuser_session, folder, statement_timeout_s=SQL_TIMEOUT_S)
    names = [c.name for c in descriptor.components if c.role in DATABASE_ROLES]
    script = (files("chandlery.bench.faults") / "compromise.sql").read_text("utf-8")
    async with connect([addresses[names.index(name)]]) as database:
        if await database.fetchval("SELECT pg_is_in_recovery()"):
            raise BenchError(f"{name} is a standby, whose operator cannot write")
        async with database.transaction():
            if await database.fetchval(IS_COMPROMISED_SQL):
                raise BenchError(
                    f"{name} is already compromised; if that fault was killed, end it "
                    f"with the SQL `{END_SQL}; {CLEAN_UP_SQL}`"
                )
            await database.execute(script)
            begin = "SELECT dishonest.begin_fault($1)"
            if not await database.fetchval(begin, int(account) if account else None):
                raise BenchError(NO_ORDER_REASON)
    try:
        yield
    finally:
        # The standbys have copied the trigger, and one may be the primary by now.
        async with (
            connect(addresses, to_primary=True) as database,
            database.transaction(),
        ):
            deeds.add(dict(await database.fetch(END_SQL)))
            await database.execute(CLEAN_UP_SQL)
