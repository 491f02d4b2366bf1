"""JSON-RPC methods that behave differently on a dev chain than on a regular node."""

import asyncio
from functools import partial
from typing import Any

from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.devchain.chain import MiningChain
from chandlery.node.devchain.cheats import METHOD_PREFIXES
from chandlery.node.rpc.dispatch import Dispatcher, Handler, Methods
from chandlery.node.rpc.errors import invalid_params
from chandlery.node.rpc.methods.transactions import (
    receipt_timeout_error,
    receipt_timeout_ms,
)
from chandlery.node.rpc.params import Params

HARDHAT_COMPAT_MODE = "hardhat"
PRIORITY_FEE_METHOD = "eth_maxPriorityFeePerGas"
HEX_ZERO, EMPTY_HEX = "0x0", "0x"
GAS_LIMIT, METADATA_METHOD = "setBlockGasLimit", "metadata"
METHODS_WITH_NUMERIC_PARAMS = (
    *("setBalance", "setNonce", "setStorageAt", "mine", "setNextBlockBaseFeePerGas"),
    *("setNextBlockTimestamp", "increaseTime", GAS_LIMIT),
)
"""The JSON-RPC methods that have no byte-string parameter. For these methods, the value
"0x" cannot mean empty bytes, so it can safely be read as the number zero.
"""


def add_hardhat_compat(dispatcher: Dispatcher) -> None:
    """Make the JSON-RPC methods accept and return the same values as Hardhat Network.

    For example, Hardhat's network-helpers library sends "0x" for zero. Two further
    differences are handled in cheats.py: mining intervals in milliseconds, and a reset
    that leaves a fork.
    """

    async def with_numbers(name: str, handler: Handler, raw: Any) -> Any:
        if isinstance(raw, list):
            raw = [HEX_ZERO if value == EMPTY_HEX else value for value in raw]
            if name == GAS_LIMIT and raw and raw[0] in (0, HEX_ZERO):
                raise invalid_params("block gas limit must be greater than 0")
        return await handler(raw)

    async def metadata(handler: Handler, raw: Any) -> dict[str, Any]:
        response = await handler(raw)
        return {name: value for name, value in response.items() if value is not None}

    for name in METHODS_WITH_NUMERIC_PARAMS:
        every = dispatcher.handlers([prefix + name for prefix in METHOD_PREFIXES])
        dispatcher.add_handlers(
            {at: partial(with_numbers, name, handler) for at, handler in every.items()}
        )
    every = dispatcher.handlers(
        [prefix + METADATA_METHOD for prefix in METHOD_PREFIXES]
    )
    dispatcher.add_handlers(
        {at: partial(metadata, handler) for at, handler in every.items()}
    )


class DevMethods:
    """JSON-RPC methods that are built on top of the dev chain's other methods."""

    def __init__(self, chain: MiningChain, dispatcher: Dispatcher) -> None:
        self._chain, self._dispatcher = chain, dispatcher
        self._send_transaction, self._get_receipt, self._get_priority_fee = (
            dispatcher.handlers(
                [
                    "eth_sendTransaction",
                    "eth_getTransactionReceipt",
                    PRIORITY_FEE_METHOD,
                ]
            ).values()
        )

    def method_table(self) -> Methods:
        """Return the handlers by method name."""
        return {
            "eth_sendTransactionSync": self.send_transaction_sync,
            "rpc_modules": self.rpc_modules,
            PRIORITY_FEE_METHOD: self.priority_fee,
        }

    async def send_transaction_sync(self, raw: Any) -> Any:
        """Send like eth_sendTransaction, then wait for the receipt and return it."""
        params = Params(raw, 2)
        timeout_ms = receipt_timeout_ms(params)
        sent = await self._send_transaction([params.object(0)])
        mined = asyncio.Event()
        stop = self._chain.heads.subscribe(lambda _: mined.set())
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                while (receipt := await self._get_receipt([sent])) is None:
                    await mined.wait()
                    mined.clear()
        except TimeoutError:
            raise receipt_timeout_error(sent, timeout_ms) from None
        finally:
            stop()
        return receipt

    async def rpc_modules(self, raw: Any) -> dict[str, str]:
        """Return the namespaces of all methods, for `rpc_modules`."""
        Params(raw, 0)
        names = sorted(name.partition("_")[0] for name in self._dispatcher.methods)
        return dict.fromkeys(names, "1.0")

    async def priority_fee(self, raw: Any) -> str:
        """Return the suggested priority fee (tip) per gas.

        Clients compute their fee offer as the latest block's base fee plus this tip. If
        the latest base fee is zero, the offer could be too low for the next block. The
        suggested tip then includes the next block's base fee.
        """
        head, tip = self._chain.head, int(await self._get_priority_fee(raw), 16)
        if not head.base_fee_per_gas:
            tip += self._chain.rules.base_fee_after(head)
        return hex(tip)


BLOCK_TAG_METHOD_PREFIXES = ("eth_", "debug_", "trace_")
EPOCHS_BEHIND_HEAD_BY_TAG = {"safe": 1, "finalized": 2}
"""Number of epochs by which each block tag lags the head."""
EARLIEST_BLOCK_TAG = "earliest"


def add_block_tag_resolution(
    chain: MiningChain, dispatcher: Dispatcher, slots: int
) -> None:
    """Wrap the JSON-RPC methods to resolve the block tags `earliest`, `safe` and
    `finalized`.

    `earliest` is the first block, even if `--number` starts the chain above 0. The
    argument `slots` is the number of blocks per epoch. As on Ethereum, `safe` is one
    epoch behind the head and `finalized` is two epochs behind. If `slots` is 0, every
    block is final.
    """

    def resolve_tags(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: resolve_tags(item) for name, item in value.items()}
        # On a fork, leave "earliest" for the upstream node to resolve.
        if value == EARLIEST_BLOCK_TAG and chain.forked_block_header is None:
            return hex(chain.mined_blocks.first)
        if (
            not slots
            or not isinstance(value, str)
            or value not in EPOCHS_BEHIND_HEAD_BY_TAG
        ):
            return value
        height = chain.head.number - EPOCHS_BEHIND_HEAD_BY_TAG[value] * slots
        return hex(max(chain.mined_blocks.first, height))

    async def handle(handler: Handler, raw: Any) -> Any:
        return await handler(
            list(map(resolve_tags, raw)) if isinstance(raw, list) else raw
        )

    names = [
        name
        for name in dispatcher.methods
        if name.startswith(BLOCK_TAG_METHOD_PREFIXES)
    ]
    handlers = dispatcher.handlers(names)
    dispatcher.add_handlers(
        {name: partial(handle, each) for name, each in handlers.items()}
    )


BEACON_ROOTS_CONFIG_KEY = "BEACON_ROOTS_ADDRESS"
KZG_PRECOMPILE = 10
"""The address of the KZG precompile, from the Cancun hard fork. Precompiles at higher
addresses come from later hard forks.
"""


class HardforkMethods:
    """Adjusts the eth_config response (EIP-7910) for hard forks before Prague."""

    def __init__(self, fork: Hardfork, config: Handler) -> None:
        self._fork = fork
        self._eth_config_handler = config

    def method_table(self) -> Methods:
        """Return the handlers by method name."""
        return {} if self._fork >= Hardfork.PRAGUE else {"eth_config": self.config}

    async def config(self, raw: Any) -> Any:
        answer = await self._eth_config_handler(raw)
        current = answer["current"]
        precompiles, contracts = current["precompiles"], current["systemContracts"]
        last = KZG_PRECOMPILE if self._fork == Hardfork.CANCUN else KZG_PRECOMPILE - 1
        system_contracts = (
            (BEACON_ROOTS_CONFIG_KEY,) if self._fork == Hardfork.CANCUN else ()
        )
        changed = {
            "precompiles": {n: a for n, a in precompiles.items() if int(a, 16) <= last},
            "systemContracts": {name: contracts[name] for name in system_contracts},
        }
        return {**answer, "current": {**current, **changed}}
