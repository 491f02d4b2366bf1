"""What JSON-RPC methods answer otherwise by a dev chain's settings."""

from functools import partial
from typing import Any

from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.devchain.chain import MiningChain
from chandlery.node.devchain.cheats import PREFIXES
from chandlery.node.rpc.dispatch import Dispatcher, Handler, Methods
from chandlery.node.rpc.errors import invalid_params

HARDHAT = "hardhat"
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
