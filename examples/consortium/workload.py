"""A retailer and three suppliers order, ship and settle (docs/workloads.md)."""

from collections.abc import Mapping, Sequence
from itertools import batched, cycle

from chandlery.workload import (
    Chain,
    ChainUser,
    ChainWorkload,
    Service,
    ServiceUser,
    ServiceWorkload,
    read,
    write,
)

ROLES = {"retailer": 1, "supplier": 3}
RETAILER, SUPPLIERS = 1, (2, 3, 4)
COMPANIES = (RETAILER, *SUPPLIERS)
ITEMS = [(2, 10**9), (3, 10**9), (4, 10**9), (2, 5)]
"""Each item's supplier and supply. The last one sells out."""
DEPOSIT = 10**12
"""The retailer's money, which is wei on the chain."""


def employers(users_by_role: Mapping[str, Sequence[str]]) -> dict[str, int]:
    """Return the company of each user."""
    staff = dict.fromkeys(users_by_role["retailer"], RETAILER)
    return staff | dict(zip(users_by_role["supplier"], cycle(SUPPLIERS)))


class OnChain(ChainWorkload):
    roles = ROLES

    async def setup(self, chain: Chain) -> None:
        self.employer = employers(self.users_by_role)
        staff = [[u for u in self.users if self.employer[u] == c] for c in COMPANIES]
        members = [users[0] for users in staff]
        items = [(supplier, supply, 0) for supplier, supply in ITEMS]
        self.ledger = await chain.deploy(
            "Consortium.json", members, items, value=DEPOSIT
        )
        for company, users in zip(COMPANIES, staff, strict=True):
            for batch in batched(users, 100, strict=False):
                await chain.transact(self.ledger.enrol(batch, company))
        await chain.transact(self.ledger.open())

    @write(weight=5, role="retailer")
    async def order(self, user: ChainUser) -> None:
        item = user.random.randrange(len(ITEMS))
        await user.transact(self.ledger.order(item, user.key), expect="sold out")

    @write(weight=3, role="supplier")
    async def ship(self, user: ChainUser) -> None:
        await user.transact(self.ledger.ship(user.key), expect="no open order")

    @write(weight=2, role="retailer")
    async def settle(self, user: ChainUser) -> None:
        await user.transact(self.ledger.settle(user.key), expect="no open order")

    @read(weight=5)
    async def balance(self, user: ChainUser) -> None:
        await user.call(self.ledger.balances(self.employer[user.id]))

    async def read_back(self, chain: Chain) -> list[bytes]:
        return [event["key"] for event in await chain.events(self.ledger, "Traded")]

    async def oversold_items(self, chain: Chain) -> list[object]:
        items = [await chain.call(self.ledger.items(n)) for n in range(len(ITEMS))]
        return [item for item in items if item.sold > item.supply]

    async def wrong_total(self, chain: Chain) -> list[int]:
        total = sum([await chain.call(self.ledger.balances(c)) for c in COMPANIES])
        return [] if total == DEPOSIT else [total]

    invariants = {
        "nothing is oversold": oversold_items,
        "money is conserved": wrong_total,
    }


class OnService(ServiceWorkload):
    roles = ROLES
    command = "python service.py"
    read_back = """
        SELECT key FROM orders, unnest(ARRAY[ordered, shipped, settled]) key
        WHERE key IS NOT NULL
    """
    invariants = {
        "nothing is oversold": """
            SELECT item, count(*), supply FROM orders JOIN items ON item = items.id
            GROUP BY item, supply HAVING count(*) > supply
        """,
        "money is conserved": f"""
            SELECT sum(balance) FROM companies HAVING sum(balance) <> {DEPOSIT}
        """,
    }

    async def setup(self, service: Service) -> None:
        staff = employers(self.users_by_role)
        await service.post(
            "/found", json={"deposit": DEPOSIT, "items": ITEMS, "staff": staff}
        )

    async def setup_user(self, user: ServiceUser) -> None:
        user.headers["X-User"] = user.id

    @write(weight=5, role="retailer")
    async def order(self, user: ServiceUser) -> None:
        body = {"key": user.key, "item": user.random.randrange(len(ITEMS))}
        await user.post("/order", json=body, expect=(201, 409))

    @write(weight=3, role="supplier")
    async def ship(self, user: ServiceUser) -> None:
        await user.post("/ship", json={"key": user.key}, expect=(201, 409))

    @write(weight=2, role="retailer")
    async def settle(self, user: ServiceUser) -> None:
        await user.post("/settle", json={"key": user.key}, expect=(201, 409))

    @read(weight=5)
    async def balance(self, user: ServiceUser) -> None:
        await user.get("/balance")
