"""Assembles a dev chain: genesis, executor, chain and JSON-RPC methods.

`DevNode.open` needs no directory and no socket, because `dispatcher` handles requests
in process. `serve` adds HTTP and WebSocket.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from chandlery.common.redaction import redact_url
from chandlery.contract_testing.devchain.accounts import (
    DEFAULT_BALANCE_WEI,
    initial_balances,
    parse_derivation_path,
)
from chandlery.contract_testing.devchain.blocks import (
    ChainStartingPoint,
    genesis_with_block_number,
)
from chandlery.contract_testing.devchain.chain import (
    VALIDATOR_KEY,
    IntervalMiner,
    MiningChain,
)
from chandlery.contract_testing.devchain.cheats import (
    AnvilResetHandler,
    CheatMethods,
    MiningMethods,
    add_cheat_method_prefixes,
)
from chandlery.contract_testing.devchain.clock import (
    AUTO_CLOCK_MODE,
    CLOCK_MODES,
    VIRTUAL_CLOCK_MODE,
    VIRTUAL_START_TIMESTAMP_S,
    WALL_CLOCK_MODE,
    DevClock,
    clock_starting_at,
    unix_time_s,
)
from chandlery.contract_testing.devchain.compat import (
    HARDHAT_ACCOUNT_COUNT,
    HARDHAT_COMPAT_MODE,
    DevChainRpcMethods,
    EthConfigBeforePrague,
    add_block_tag_resolution,
    add_hardhat_compat_handlers,
)
from chandlery.contract_testing.devchain.dump import MAX_COMPRESSED_DUMP_BYTES
from chandlery.contract_testing.devchain.fees import EthCallHandlersWithFees
from chandlery.contract_testing.devchain.fork_settings import ForkSettings
from chandlery.contract_testing.devchain.hardhat_errors import HardhatFailureReporter
from chandlery.contract_testing.devchain.hardhat_traces import add_hardhat_traces
from chandlery.contract_testing.devchain.history import Snapshots
from chandlery.contract_testing.devchain.journal import ChainJournal
from chandlery.contract_testing.devchain.output import (
    RPC_METHODS_TRACED_ON_FAILURE,
    ChainActivityLogger,
    EthCallLogger,
    print_traces,
)
from chandlery.contract_testing.devchain.transact import ChandleryTransactHandler
from chandlery.contract_testing.devchain.wallet import WalletMethods
from chandlery.contract_testing.sources.registry import ContractRegistry
from chandlery.node.chain.genesis import ConsensusConfig, Genesis, make_genesis
from chandlery.node.chain.hardforks import (
    HARDFORKS,
    MAX_CODE_BYTES,
    ForkActivation,
    Hardfork,
)
from chandlery.node.config import RpcConfig
from chandlery.node.execution.executor import (
    BEACON_ROOTS_CONTRACT,
    BLOCK_HASH_HISTORY_CONTRACT,
    CONSOLIDATION_REQUEST_CONTRACT,
    WITHDRAWAL_REQUEST_CONTRACT,
)
from chandlery.node.execution.select import open_dev_executor
from chandlery.node.networks.mnemonic import (
    DEFAULT_ACCOUNT_COUNT,
    DEFAULT_MNEMONIC,
    derive_accounts,
)
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.rpc.methods.tracing import TracingMethods
from chandlery.node.rpc.service import RpcService

DEFAULT_CHAIN_ID = 31_337
ETH_CONFIG_METHOD = "eth_config"
ETH_GAS_PRICE_METHOD = "eth_gasPrice"
TIMESTAMP_MODE_INCREASING, TIMESTAMP_MODE_ALLOW_EQUAL = "rising", "shared"
"""The two modes for block timestamps. TIMESTAMP_MODE_INCREASING: each is greater than
the parent block's. TIMESTAMP_MODE_ALLOW_EQUAL: a block may have the same timestamp as
its parent.
"""
DEFAULT_BLOCK_GAS_LIMIT = 30_000_000
PRAGUE_SYSTEM_CONTRACTS = (
    BLOCK_HASH_HISTORY_CONTRACT,
    WITHDRAWAL_REQUEST_CONTRACT,
    CONSOLIDATION_REQUEST_CONTRACT,
)
MAX_RPC_BATCH_REQUESTS = 1_000
"""Maximum number of requests in one JSON-RPC batch."""
MAX_LOGS_PER_QUERY = 10_000_000
"""Maximum number of logs in a JSON-RPC response. The limit is generous because a dev
chain serves only the developer who runs it.
"""
UNLIMITED_BLOCK_RANGE = 2**63 - 1
MAX_REQUEST_BODY_BYTES = 2 * MAX_COMPRESSED_DUMP_BYTES + 1_000
"""Maximum size of a request body, large enough to pass any dump to `loadState`."""


def dev_rpc_config(**settings: Any) -> RpcConfig:
    """Return a dev chain's JSON-RPC settings, with limits for one trusted client."""
    limits = {
        "max_batch": MAX_RPC_BATCH_REQUESTS,
        "max_body_bytes": MAX_REQUEST_BODY_BYTES,
        "max_log_blocks": UNLIMITED_BLOCK_RANGE,
        "max_log_results": MAX_LOGS_PER_QUERY,
    }
    return RpcConfig(**{**limits, **settings})


@dataclass(frozen=True, slots=True)
class DevSettings:
    """The options of `chandlery dev`, `DevChain` and the pytest fixtures."""

    chain_id: int = DEFAULT_CHAIN_ID
    """The chain id. A fork keeps the upstream's id unless this is set."""
    executor: str = "auto"
    """The EVM implementation: "native", "pyevm", or "auto" for native if it is
    installed.
    """
    block_time_s: float = 0.0
    """The seconds between blocks for interval mining; 0 disables interval mining."""
    automine: bool = True
    """Whether each transaction is mined immediately. If it is False and there is no
    block time, blocks are mined only on request.
    """
    timestamps: str = TIMESTAMP_MODE_INCREASING
    """Either "rising" or "shared". With "shared", a block may have the same timestamp
    as its parent, as on a validator network.
    """
    gas_limit: int = DEFAULT_BLOCK_GAS_LIMIT
    """The block gas limit. By default, a fork keeps the upstream's limit."""
    hardfork: str | None = None
    """The hard fork's name. None selects "osaka". On a forked chain, None selects the
    hard fork of the upstream block.
    """
    code_size_limit: int = MAX_CODE_BYTES
    """Maximum size of a contract's code in bytes. Creation code may be twice as large.
    """
    compat: str = ""
    """The dev chain to imitate, such as "anvil" or "hardhat". The name is prepended to
    the client version, which some tools check.
    """
    mnemonic: str = field(default=DEFAULT_MNEMONIC, repr=False)
    """The BIP-39 mnemonic from which the funded accounts are derived."""
    accounts: int = 0
    """Number of funded accounts. 0 selects ten, or Hardhat's twenty if `compat` is
    "hardhat" and the chain has no `directory`.
    """
    balance: int = DEFAULT_BALANCE_WEI
    """The initial balance of each account, in wei."""
    timestamp: int | None = None
    """The Unix time of the first block; None means now, or 2026-01-01 with a virtual
    clock. The chain's clock continues from this time.
    """
    number: int = 0
    """The number of the first block."""
    base_fee: int | None = None
    """The base fee of the first mined block, in wei per gas; None uses EIP-1559."""
    gas_price: int = 0
    """The minimum price that `eth_gasPrice` suggests, in wei per gas."""
    auto_impersonate: bool = False
    """Whether any account may send transactions without a key."""
    mixed_mining: bool = False
    """Whether transactions are mined immediately even though a block time is set."""
    slots_in_an_epoch: int = 0
    """Number of blocks by which the block tag `safe` lags the head. The tag `finalized`
    lags by twice as many.
    """
    print_traces: bool = False
    """Whether to log the call tree of every transaction."""
    directory: Path | None = None
    """The directory in which the chain is persisted; None keeps it in memory only."""
    fork: ForkSettings | None = None
    """The upstream chain to fork, which the `fork_*` keywords describe; None starts
    from a new genesis.
    """
    sources: ContractRegistry = field(default_factory=ContractRegistry)
    """The contracts whose failures are logged with their source line."""
    rpc: RpcConfig = field(default_factory=lambda: dev_rpc_config())
    """The settings of the JSON-RPC server, as an RpcConfig."""
    enable_tx_gas_limit: bool | None = None
    """Whether Osaka caps the gas per transaction (EIP-7825), as on a real network. None
    selects the cap, unless `compat` is "anvil" and no `hardfork` is named.
    """
    derivation_path: str = ""
    """The derivation path of the accounts' keys; empty selects m/44'/60'/0'/0."""
    clock: str = WALL_CLOCK_MODE
    """With "virtual", time moves only with blocks and on request. With "wall", it also
    follows the wall clock. "auto" is "wall" until the time is set or advanced, and
    "virtual" from then on.
    """

    def __post_init__(self) -> None:
        if not self.accounts:
            # A saved chain has funded ten accounts, whichever mode opens it.
            is_hardhat = self.compat == HARDHAT_COMPAT_MODE and self.directory is None
            count = HARDHAT_ACCOUNT_COUNT if is_hardhat else DEFAULT_ACCOUNT_COUNT
            object.__setattr__(self, "accounts", count)

    @property
    def has_gas_cap(self) -> bool:
        """Whether a new chain caps the gas per transaction (EIP-7825), provided that
        its hard fork includes that EIP.
        """
        if self.enable_tx_gas_limit is not None:
            return self.enable_tx_gas_limit
        # Tools that are made for anvil give a transaction the whole block's gas.
        return self.compat != "anvil" or self.hardfork is not None


class MissingAccessTokenError(Exception):
    """The dev chain would listen on a non-loopback address without an access token."""

    exit_code = 3


class DevNode:
    """A running dev chain; create it with `open` on its event loop."""

    def __init__(
        self, chain: MiningChain, keys: list[PrivateKey], settings: DevSettings
    ) -> None:
        self.chain = chain
        self.account_private_keys = keys
        self._host = settings.rpc.host
        self._has_rpc_token = bool(settings.rpc.token)
        self.snapshots = Snapshots(chain)
        self.interval_miner = IntervalMiner(chain)
        self._cheat_methods = cheats = CheatMethods(self.snapshots)
        self.activity_logger = ChainActivityLogger(self.chain, cheats, settings.sources)
        self.rpc_service = RpcService(self.chain, settings.rpc)
        self.dispatcher = self.rpc_service.dispatcher
        wallet = WalletMethods(self.chain, keys, settings.rpc.call_gas_cap)
        limits = settings.rpc.call_gas_cap, settings.rpc.call_timeout_ms
        self.eth_call_methods = EthCallHandlersWithFees(chain, *limits)
        self.transact_rpc_methods = ChandleryTransactHandler(
            chain, keys, wallet, limits[0]
        )
        for table in (
            {"eth_estimateGas": self.eth_call_methods.estimate_gas},
            wallet.method_table(),
            MiningMethods(self.snapshots, self.interval_miner, wallet).method_table(),
            cheats.method_table(),
            self.transact_rpc_methods.method_table(),
        ):
            self.dispatcher.add_handlers(table)
        fork = chain.genesis.consensus.initial_evm_rules.fork
        if fork < Hardfork.SHANGHAI:
            traces = TracingMethods(self.chain, *limits, fork)
            self.dispatcher.add_handlers(traces.method_table())
        handlers = self.dispatcher.handlers(
            (*RPC_METHODS_TRACED_ON_FAILURE, ETH_CONFIG_METHOD)
        )
        self.dispatcher.add_handlers(
            EthConfigBeforePrague(fork, handlers[ETH_CONFIG_METHOD]).method_table()
        )
        calls = EthCallLogger(self.activity_logger, handlers, self.eth_call_methods)
        self.dispatcher.add_handlers(calls.method_table())
        self.dispatcher.add_handlers(
            DevChainRpcMethods(self.chain, self.dispatcher).method_table()
        )
        self._register_reset_method(settings)
        self._apply_initial_settings(settings)
        if settings.block_time_s:
            chain.automine = settings.mixed_mining
            self.interval_miner.set_interval(settings.block_time_s)

    def _apply_initial_settings(self, settings: DevSettings) -> None:
        """Apply the initial chain settings and install the optional method wrappers."""
        chain = self.chain
        dispatcher = self.dispatcher
        chain.impersonates_all_by_default = settings.auto_impersonate
        chain.impersonates_all_accounts = settings.auto_impersonate
        if settings.base_fee is not None:
            chain.block_settings = replace(
                chain.block_settings, next_base_fee=settings.base_fee
            )
            chain.initial_block_settings = chain.block_settings
        if settings.gas_price:
            [handler] = dispatcher.handlers([ETH_GAS_PRICE_METHOD]).values()

            async def suggest_gas_price(params: Any) -> str:
                return hex(max(settings.gas_price, int(await handler(params), 16)))

            dispatcher.add_handlers({ETH_GAS_PRICE_METHOD: suggest_gas_price})
        if settings.slots_in_an_epoch or chain.genesis.header.number:
            add_block_tag_resolution(chain, dispatcher, settings.slots_in_an_epoch)
        if settings.compat == HARDHAT_COMPAT_MODE:
            add_hardhat_compat_handlers(dispatcher)
            add_hardhat_traces(chain, dispatcher)
            HardhatFailureReporter(chain, settings.sources).wrap_handlers(dispatcher)
        if settings.print_traces:
            print_traces(self.chain, self.activity_logger.explainer, settings.sources)

    def _register_reset_method(self, settings: DevSettings) -> None:
        """Register the `anvil_reset` method, which can turn the chain into a fork.

        A fork needs handlers that forward requests to the upstream node. Those handlers
        slow down every request, so they are installed only when the chain becomes a
        fork.
        """
        self._has_upstream_rpc_handlers = False

        def open_fork(fork: ForkSettings) -> Awaitable[ChainStartingPoint]:
            return starting_point_from_fork(settings, self.account_private_keys, fork)

        reset = AnvilResetHandler(self.snapshots, settings.fork, open_fork)
        reset.is_chain_persistent = settings.directory is not None
        if settings.compat == HARDHAT_COMPAT_MODE:
            reset.unforked_chain_factory = partial(
                starting_point_from_genesis, settings, self.account_private_keys
            )
        self.dispatcher.add_handlers(add_cheat_method_prefixes({"reset": reset}))
        reset.fork_opened_topic.subscribe(self._on_forked)
        if settings.fork is not None:
            self._on_forked(settings.fork)

    def _on_forked(self, fork: ForkSettings) -> None:
        self._cheat_methods.fork_url = redact_url(fork.url)
        if not self._has_upstream_rpc_handlers:
            from chandlery.contract_testing.devchain.fork_history import (
                PreForkRequestRouter,
            )

            PreForkRequestRouter(self.chain, self.dispatcher)
            self._has_upstream_rpc_handlers = True

    @classmethod
    async def open(cls, settings: DevSettings) -> DevNode:
        """Start a chain at its genesis, or restore it from its directory.

        Raises JournalError or ExecutorUnavailable.
        """
        if settings.timestamps not in (
            TIMESTAMP_MODE_INCREASING,
            TIMESTAMP_MODE_ALLOW_EQUAL,
        ):
            raise ValueError(
                f"timestamps must be {TIMESTAMP_MODE_INCREASING!r} or "
                f"{TIMESTAMP_MODE_ALLOW_EQUAL!r}"
            )
        if settings.hardfork not in (None, *HARDFORKS):
            raise ValueError(f"hardfork must be one of {', '.join(HARDFORKS)}")
        path = parse_derivation_path(settings.derivation_path)
        keys = derive_accounts(settings.mnemonic, settings.accounts, path)
        settings = _resolve_clock_settings(settings)
        is_shared = settings.timestamps == TIMESTAMP_MODE_ALLOW_EQUAL
        clock = DevClock(
            clock_starting_at(settings.timestamp), is_shared, settings.clock
        )
        journal = ChainJournal.open(settings.directory) if settings.directory else None
        fork = journal.fork_settings(settings.fork) if journal else settings.fork
        genesis = journal.genesis if journal else None
        if journal is not None and journal.has_gas_cap is not None:
            # A saved chain keeps the hard fork and gas cap that it was created with.
            has_cap = journal.has_gas_cap
            settings = replace(settings, hardfork=None, enable_tx_gas_limit=has_cap)
        if fork is not None:
            offset = journal.l1_block_number_offset if journal else None
            base = await starting_point_from_fork(settings, keys, fork, genesis, offset)
        else:
            base = starting_point_from_genesis(settings, keys, genesis)
        chain = MiningChain(base, clock, settings.automine, settings.compat)
        if journal is not None:
            await asyncio.to_thread(
                journal.replay_and_start_recording, chain, settings.has_gas_cap
            )
        return cls(chain, keys, settings)

    async def serve(self) -> str:
        """Start the JSON-RPC server and return its URL.

        Raises RpcPortUnavailableError, MissingAccessTokenError or BearerTokenTooShort.
        """
        # Imported here, because in-process chains need no HTTP.
        from chandlery.node.config import is_loopback_host

        if not (is_loopback_host(self._host) or self._has_rpc_token):
            raise MissingAccessTokenError(
                f"anyone who can reach {self._host} could control this dev chain: set "
                "[rpc] token"
            )
        await self.rpc_service.start()
        host = f"[{self._host}]" if ":" in self._host else self._host
        return f"http://{host}:{self.rpc_service.port}"

    async def close(self) -> None:
        """Stop mining, stop the server and close the chain."""
        self.interval_miner.stop()
        self.activity_logger.stop()
        await self.rpc_service.stop()
        self.chain.close()


def _resolve_clock_settings(settings: DevSettings) -> DevSettings:
    """Resolve the kind of clock and its start. Raises ValueError."""
    if settings.clock not in CLOCK_MODES:
        raise ValueError(f"clock must be one of {', '.join(CLOCK_MODES)}")
    if settings.clock == AUTO_CLOCK_MODE and settings.timestamp is not None:
        return replace(settings, clock=VIRTUAL_CLOCK_MODE)
    if settings.clock == VIRTUAL_CLOCK_MODE and settings.timestamp is None:
        return replace(settings, timestamp=VIRTUAL_START_TIMESTAMP_S)
    return settings


def starting_point_from_genesis(
    settings: DevSettings, keys: list[PrivateKey], genesis: Genesis | None = None
) -> ChainStartingPoint:
    """Create the starting block and executor of a chain that is not a fork.

    Pass `genesis` to resume a saved chain. Raises ExecutorUnavailable.
    """
    genesis = genesis or dev_genesis(settings, keys)
    executor = open_dev_executor(settings.executor, genesis, settings.has_gas_cap)
    return ChainStartingPoint.create(genesis, executor)


def starting_point_from_fork(
    settings: DevSettings,
    keys: list[PrivateKey],
    fork: ForkSettings,
    genesis: Genesis | None = None,
    number_ahead: int | None = None,
) -> Awaitable[ChainStartingPoint]:
    """Open a fork with these settings. Raises RemoteChainError or InvalidForkSettings.

    Pass `genesis` and `number_ahead` to resume a stored fork.
    """
    from chandlery.contract_testing.devchain.fork import open_fork

    def make_fork_genesis(
        chain_id: int, gas_limit: int, remote_hardfork: Callable[[], Hardfork]
    ) -> Genesis:
        if genesis is not None:
            return genesis
        if settings.gas_limit != DEFAULT_BLOCK_GAS_LIMIT:
            gas_limit = settings.gas_limit
        resolved = replace(settings, chain_id=chain_id, gas_limit=gas_limit)
        hardfork = settings.hardfork or remote_hardfork().lowercase_name
        return dev_genesis(replace(resolved, hardfork=hardfork), keys)

    balances = initial_balances(keys, settings.balance)
    return open_fork(
        fork,
        settings.executor,
        make_fork_genesis,
        balances,
        number_ahead,
        settings.has_gas_cap,
    )


def dev_genesis(settings: DevSettings, keys: list[PrivateKey]) -> Genesis:
    """Return a genesis with the funded accounts, the hard fork's system contracts and
    the CREATE2 deployer.
    """
    size = settings.code_size_limit
    consensus = ConsensusConfig(
        gas_limit=settings.gas_limit,
        allow_unprotected_txs=True,
        fork_schedule=(
            ForkActivation(0, settings.hardfork or Hardfork.OSAKA.lowercase_name),
        ),
        max_code_bytes=0 if size == MAX_CODE_BYTES else size,
    )
    genesis = make_genesis(
        chain_id=settings.chain_id,
        validators=[VALIDATOR_KEY.address],
        balances=initial_balances(keys, settings.balance),
        consensus=consensus,
        timestamp=unix_time_s() if settings.timestamp is None else settings.timestamp,
        exact_predeploys=True,
    )
    inactive_contracts = {
        *(
            ()
            if consensus.initial_evm_rules.fork >= Hardfork.CANCUN
            else (BEACON_ROOTS_CONTRACT,)
        ),
        *(
            ()
            if consensus.initial_evm_rules.fork >= Hardfork.PRAGUE
            else PRAGUE_SYSTEM_CONTRACTS
        ),
    }
    if inactive_contracts:
        alloc = {
            address: account
            for address, account in genesis.alloc.items()
            if address not in inactive_contracts
        }
        genesis = replace(genesis, alloc=alloc)
    return (
        genesis_with_block_number(genesis, settings.number)
        if settings.number
        else genesis
    )
