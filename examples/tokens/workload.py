"""Token transfers on a chain and on a service with PostgreSQL (docs/workloads.md)."""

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


class OnChain(ChainWorkload):
    async def setup(self, chain: Chain) -> None:
        self.token = await chain.deploy("Token.json")

    async def setup_user(self, user: ChainUser) -> None:
        await user.transact(self.token.mint(10**9))

    @write(weight=1)
    async def transfer(self, user: ChainUser) -> None:
        to = user.random.choice(self.users)
        await user.transact(self.token.transfer(to, 1, user.key))

    @read(weight=3)
    async def balance(self, user: ChainUser) -> None:
        await user.call(self.token.balanceOf(user.id))

    async def read_back(self, chain: Chain) -> list[bytes]:
        return [event["key"] for event in await chain.events(self.token, "Transfer")]


class OnService(ServiceWorkload):
    command = "python service.py"

    async def setup(self, service: Service) -> None:
        await service.post("/accounts", json={"names": self.users, "balance": 10**9})

    @write(weight=1)
    async def transfer(self, user: ServiceUser) -> None:
        to = user.random.choice(self.users)
        body = {"key": user.key, "from": user.id, "to": to, "amount": 1}
        await user.post("/transfers", json=body)

    @read(weight=3)
    async def balance(self, user: ServiceUser) -> None:
        await user.get(f"/accounts/{user.id}")

    async def read_back(self, service: Service) -> list[str]:
        return [row["key"] for row in await service.get("/transfers")]
