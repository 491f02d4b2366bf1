"""Swaps tokens on Uniswap v2, whose contracts come unchanged from npm."""

from asyncio import gather

from chandlery.workload import ChainWorkload, read, write

CORE = "node_modules/@uniswap/v2-core/build/"
PERIPHERY = "node_modules/@uniswap/v2-periphery/build/"


class Uniswap(ChainWorkload):
    async def setup(self, chain):
        self.sold, bought, weth, factory = await gather(
            chain.deploy(CORE + "ERC20.json", 10**30),
            chain.deploy(CORE + "ERC20.json", 10**30),
            chain.deploy(PERIPHERY + "WETH9.json"),
            chain.deploy(CORE + "UniswapV2Factory.json", chain.owner),
        )
        router = await chain.deploy(PERIPHERY + "UniswapV2Router02.json", factory, weth)
        self.router = router
        self.path = [self.sold.address, bought.address]
        calls = [self.sold.transfer(user, 10**24) for user in self.users]
        calls += [token.approve(router, 10**27) for token in (self.sold, bought)]
        pool = router.addLiquidity(*self.path, 10**27, 10**27, 0, 0, chain.owner, 2**63)
        await gather(*map(chain.transact, [*calls, pool]))

    @write
    async def swap(self, user):
        if await user.call(self.sold.allowance(user.id, self.router)) < 10**18:
            await user.transact(self.sold.approve(self.router, 10**24))
        swap = self.router.swapExactTokensForTokens
        await user.transact(swap(10**18, 1, self.path, user.id, 2**63))

    @read
    async def quote(self, user):
        await user.call(self.router.getAmountsOut(10**18, self.path))
