"""JSON-RPC methods that behave differently on a dev chain than on a regular node."""

from functools import partial
from typing import Any

from chandlery.contract_testing.devchain.chain import MiningChain
from chandlery.contract_testing.devchain.cheats import CHEAT_METHOD_PREFIXES
from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.primitives.types import hex_data
from chandlery.node.rpc.dispatch import Dispatcher, HandlersByMethod, RpcMethodHandler
from chandlery.node.rpc.errors import invalid_params
from chandlery.node.rpc.methods.transactions import (
    TransactionMethods,
    parse_receipt_timeout_ms,
)
from chandlery.node.rpc.params import Params, parse_hash

HARDHAT_COMPAT_MODE = "hardhat"
HARDHAT_ACCOUNT_COUNT = 20
PRIORITY_FEE_METHOD = "eth_maxPriorityFeePerGas"
HEX_ZERO = "0x0"
EMPTY_HEX = "0x"
SET_GAS_LIMIT_METHOD = "setBlockGasLimit"
NODE_METADATA_METHOD = "metadata"
METHODS_WITH_NUMERIC_PARAMS = (
    "setBalance",
    "setNonce",
    "setStorageAt",
    "mine",
    "setNextBlockBaseFeePerGas",
    "setNextBlockTimestamp",
    "increaseTime",
    SET_GAS_LIMIT_METHOD,
)
"""The JSON-RPC methods that have no byte-string parameter. For these methods, the value
"0x" cannot mean empty bytes, so it can safely be read as the number zero.
"""


def add_hardhat_compat_handlers(dispatcher: Dispatcher) -> None:
    """Make the JSON-RPC methods accept and return the same values as Hardhat Network.

    For example, Hardhat's network-helpers library sends "0x" for zero. Two further
    differences are handled in cheats.py: mining intervals in milliseconds, and a reset
    that leaves a fork.
    """

    async def handle_numeric(name: str, handler: RpcMethodHandler, raw: Any) -> Any:
        if isinstance(raw, list):
            raw = [HEX_ZERO if value == EMPTY_HEX else value for value in raw]
            if name == SET_GAS_LIMIT_METHOD and raw and raw[0] in (0, HEX_ZERO):
                raise invalid_params("block gas limit must be greater than 0")
        return await handler(raw)

    async def metadata(handler: RpcMethodHandler, raw: Any) -> dict[str, Any]:
        response = await handler(raw)
        return {name: value for name, value in response.items() if value is not None}

    for name in METHODS_WITH_NUMERIC_PARAMS:
        handlers = dispatcher.handlers(
            [prefix + name for prefix in CHEAT_METHOD_PREFIXES]
        )
        dispatcher.add_handlers(
            {
                method: partial(handle_numeric, name, handler)
                for method, handler in handlers.items()
            }
        )
    handlers = dispatcher.handlers(
        [prefix + NODE_METADATA_METHOD for prefix in CHEAT_METHOD_PREFIXES]
    )
    dispatcher.add_handlers(
        {method: partial(metadata, handler) for method, handler in handlers.items()}
    )


class DevChainRpcMethods:
    """JSON-RPC methods that are built on top of the dev chain's other methods."""

    def __init__(self, chain: MiningChain, dispatcher: Dispatcher) -> None:
        self._chain = chain
        self._dispatcher = dispatcher
        self._send_transaction, get_receipt, self._get_priority_fee = (
            dispatcher.handlers(
                [
                    "eth_sendTransaction",
                    "eth_getTransactionReceipt",
                    PRIORITY_FEE_METHOD,
                ]
            ).values()
        )
        self._wait_for_receipt = TransactionMethods(
            chain, lambda tx_hash: get_receipt([hex_data(tx_hash)])
        ).wait_for_receipt

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {
            "eth_sendTransactionSync": self.send_transaction_sync,
            "rpc_modules": self.rpc_modules,
            PRIORITY_FEE_METHOD: self.priority_fee,
        }

    async def send_transaction_sync(self, raw: Any) -> Any:
        """Send like eth_sendTransaction, then wait for the receipt and return it."""
        params = Params(raw, 2)
        timeout_ms = parse_receipt_timeout_ms(params)
        tx_hash = await self._send_transaction([params.object(0)])
        return await self._wait_for_receipt(parse_hash(tx_hash, "hash"), timeout_ms)

    async def rpc_modules(self, raw: Any) -> dict[str, str]:
        """Return the namespaces of all methods, for `rpc_modules`."""
        Params(raw, 0)
        names = sorted(name.partition("_")[0] for name in self._dispatcher.method_names)
        return dict.fromkeys(names, "1.0")

    async def priority_fee(self, raw: Any) -> str:
        """Return the suggested priority fee (tip) per gas.

        Clients compute their fee offer as the latest block's base fee plus this tip. If
        the latest base fee is zero, the offer could be too low for the next block. The
        suggested tip then includes the next block's base fee.
        """
        head = self._chain.head
        tip = int(await self._get_priority_fee(raw), 16)
        if not head.base_fee_per_gas:
            tip += self._chain.header_rules.base_fee_after(head)
        return hex(tip)


NAMESPACES_ACCEPTING_BLOCK_TAGS = ("eth_", "debug_", "trace_")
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
            return hex(chain.mined_blocks.first_height)
        if (
            not slots
            or not isinstance(value, str)
            or value not in EPOCHS_BEHIND_HEAD_BY_TAG
        ):
            return value
        height = chain.head.number - EPOCHS_BEHIND_HEAD_BY_TAG[value] * slots
        return hex(max(chain.mined_blocks.first_height, height))

    async def handle(handler: RpcMethodHandler, raw: Any) -> Any:
        return await handler(
            list(map(resolve_tags, raw)) if isinstance(raw, list) else raw
        )

    names = [
        name
        for name in dispatcher.method_names
        if name.startswith(NAMESPACES_ACCEPTING_BLOCK_TAGS)
    ]
    handlers = dispatcher.handlers(names)
    dispatcher.add_handlers(
        {name: partial(handle, handler) for name, handler in handlers.items()}
    )


BEACON_ROOTS_CONFIG_KEY = "BEACON_ROOTS_ADDRESS"
KZG_PRECOMPILE_ADDRESS = 10
"""The address of the KZG precompile, from the Cancun hard fork. Precompiles at higher
addresses come from later hard forks.
"""


class EthConfigBeforePrague:
    """Adjusts the eth_config response (EIP-7910) for hard forks before Prague."""

    def __init__(self, fork: Hardfork, config: RpcMethodHandler) -> None:
        self._hardfork = fork
        self._eth_config_handler = config

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return (
            {} if self._hardfork >= Hardfork.PRAGUE else {"eth_config": self.eth_config}
        )

    async def eth_config(self, raw: Any) -> Any:
        response = await self._eth_config_handler(raw)
        current = response["current"]
        precompiles = current["precompiles"]
        contracts = current["systemContracts"]
        last = (
            KZG_PRECOMPILE_ADDRESS
            if self._hardfork == Hardfork.CANCUN
            else KZG_PRECOMPILE_ADDRESS - 1
        )
        system_contracts = (
            (BEACON_ROOTS_CONFIG_KEY,) if self._hardfork == Hardfork.CANCUN else ()
        )
        overrides = {
            "precompiles": {n: a for n, a in precompiles.items() if int(a, 16) <= last},
            "systemContracts": {name: contracts[name] for name in system_contracts},
        }
        return {**response, "current": {**current, **overrides}}
