"""JSON-RPC methods whose responses differ on a dev chain, or with its settings."""

import asyncio
from functools import partial
from typing import Any

from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.devchain.chain import MiningChain
from chandlery.node.devchain.cheats import PREFIXES
from chandlery.node.rpc.dispatch import Dispatcher, Handler, Methods
from chandlery.node.rpc.errors import invalid_params
from chandlery.node.rpc.methods.transactions import not_final, receipt_timeout_ms
from chandlery.node.rpc.params import Params

HARDHAT = "hardhat"
PRIORITY_FEE = "eth_maxPriorityFeePerGas"
ZERO, SHORT_ZERO = "0x0", "0x"
GAS_LIMIT, METADATA = "setBlockGasLimit", "metadata"
OF_NUMBERS = (
    *("setBalance", "setNonce", "setStorageAt", "mine", "setNextBlockBaseFeePerGas"),
    *("setNextBlockTimestamp", "increaseTime", GAS_LIMIT),
)
"""Methods that take no data which may be empty."""


def add_hardhat(dispatcher: Dispatcher) -> None:
    """Have methods take and answer what Hardhat's own chain does, where this one is to
    pass for it: its network-helpers and ethers write zero as 0x00, of which the helpers
    leave 0x. Intervals in milliseconds, and leaving a fork, are in `cheats`."""

    async def with_numbers(name: str, handler: Handler, raw: Any) -> Any:
        if isinstance(raw, list):
            raw = [ZERO if value == SHORT_ZERO else value for value in raw]
            if name == GAS_LIMIT and raw and raw[0] in (0, ZERO):
                raise invalid_params("block gas limit must be greater than 0")
        return await handler(raw)

    async def metadata(handler: Handler, raw: Any) -> dict[str, Any]:
        found = await handler(raw)
        return {name: value for name, value in found.items() if value is not None}

    for name in OF_NUMBERS:
        every = dispatcher.handlers([prefix + name for prefix in PREFIXES])
        dispatcher.extend(
            {at: partial(with_numbers, name, handler) for at, handler in every.items()}
        )
    every = dispatcher.handlers([prefix + METADATA for prefix in PREFIXES])
    dispatcher.extend({at: partial(metadata, handler) for at, handler in every.items()})


class DevMethods:
    """Methods that a dev chain composes from its other methods."""

    def __init__(self, chain: MiningChain, dispatcher: Dispatcher) -> None:
        self._chain, self._dispatcher = chain, dispatcher
        self._send, self._receipt, self._tip = dispatcher.handlers(
            ["eth_sendTransaction", "eth_getTransactionReceipt", PRIORITY_FEE]
        ).values()

    def table(self) -> Methods:
        """Name -> handler."""
        return {
            "eth_sendTransactionSync": self.send_sync,
            "rpc_modules": self.modules,
            PRIORITY_FEE: self.priority_fee,
        }

    async def send_sync(self, raw: Any) -> Any:
        """As eth_sendTransaction, but waits for the receipt and returns it."""
        params = Params(raw, 2)
        timeout_ms = receipt_timeout_ms(params)
        sent = await self._send([params.object(0)])
        mined = asyncio.Event()
        stop = self._chain.heads.subscribe(lambda _: mined.set())
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                while (receipt := await self._receipt([sent])) is None:
                    await mined.wait()
                    mined.clear()
        except TimeoutError:
            raise not_final(sent, timeout_ms) from None
        finally:
            stop()
        return receipt

    async def modules(self, raw: Any) -> dict[str, str]:
        """The namespaces of all methods."""
        Params(raw, 0)
        names = sorted(name.partition("_")[0] for name in self._dispatcher.methods)
        return dict.fromkeys(names, "1.0")

    async def priority_fee(self, raw: Any) -> str:
        """Clients offer the newest block's base fee plus this tip. After a block whose
        base fee was waived, the tip has to cover the next block's base fee too."""
        head, tip = self._chain.head, int(await self._tip(raw), 16)
        if not head.base_fee_per_gas:
            tip += self._chain.rules.base_fee_after(head)
        return hex(tip)


NAMING_BLOCKS = ("eth_", "debug_", "trace_")
EPOCHS = {"safe": 1, "finalized": 2}
"""How many lie above the block."""
EARLIEST = "earliest"


def add_tags(chain: MiningChain, dispatcher: Dispatcher, slots: int) -> None:
    """Have every method that may name a block know what the tags mean here.

    `earliest` is the first block, also where `--number` begins with a later one than 0.
    By itself whatever is in a block is final. With N slots in an epoch the newest safe
    block is N below the newest one, and the newest final one 2 N, as on Ethereum.
    """

    def plain(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: plain(item) for name, item in value.items()}
        if value == EARLIEST and chain.forked is None:  # else it is the origin's
            return hex(chain.sealed.first)
        if not slots or not isinstance(value, str) or value not in EPOCHS:
            return value
        height = chain.head.number - EPOCHS[value] * slots
        return hex(max(chain.sealed.first, height))

    async def answer(handler: Handler, raw: Any) -> Any:
        return await handler(list(map(plain, raw)) if isinstance(raw, list) else raw)

    names = [name for name in dispatcher.methods if name.startswith(NAMING_BLOCKS)]
    handlers = dispatcher.handlers(names)
    dispatcher.extend({name: partial(answer, each) for name, each in handlers.items()})


BEACON_ROOTS = "BEACON_ROOTS_ADDRESS"
KZG = 10
"""The precompile of cancun; those behind it came with prague."""


class HardforkMethods:
    """Describes the hard fork in eth_config (EIP-7910), where it is older than those
    that a node has."""

    def __init__(self, fork: Hardfork, config: Handler) -> None:
        self._fork = fork
        self._config = config

    def table(self) -> Methods:
        """Name -> handler."""
        return {} if self._fork >= Hardfork.PRAGUE else {"eth_config": self.config}

    async def config(self, raw: Any) -> Any:
        answer = await self._config(raw)
        current = answer["current"]
        precompiles, contracts = current["precompiles"], current["systemContracts"]
        last = KZG if self._fork == Hardfork.CANCUN else KZG - 1
        kept = (BEACON_ROOTS,) if self._fork == Hardfork.CANCUN else ()
        changed = {
            "precompiles": {n: a for n, a in precompiles.items() if int(a, 16) <= last},
            "systemContracts": {name: contracts[name] for name in kept},
        }
        return {**answer, "current": {**current, **changed}}
