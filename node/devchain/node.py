"""Assembles a dev chain: genesis, executor, chain, methods, JSON-RPC.

`DevNode.open` needs no directory and no socket: `dispatcher` answers requests within
the process. `serve` adds HTTP and WebSocket.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from chandlery.common.showing import shown_url
from chandlery.node.chain.genesis import ConsensusConfig, Genesis, make_genesis
from chandlery.node.chain.hardforks import HARDFORKS, MAX_CODE_BYTES, ForkAt, Hardfork
from chandlery.node.config import RpcConfig
from chandlery.node.devchain.accounts import (
    ACCOUNTS,
    BALANCE_WEI,
    MNEMONIC,
    balances_of,
    derive_accounts,
    parse_path,
)
from chandlery.node.devchain.blocks import ForkBase, numbered
from chandlery.node.devchain.chain import VALIDATOR, MiningChain, Sealer
from chandlery.node.devchain.cheats import (
    CheatMethods,
    MiningMethods,
    Resetting,
    under_all_names,
)
from chandlery.node.devchain.clock import DevClock, clock_from, wall_s
from chandlery.node.devchain.compat import (
    HARDHAT,
    DevMethods,
    HardforkMethods,
    add_hardhat,
    add_tags,
)
from chandlery.node.devchain.dump import MAX_PACKED_BYTES
from chandlery.node.devchain.fork_settings import ForkSettings
from chandlery.node.devchain.history import Snapshots
from chandlery.node.devchain.journal import Journal
from chandlery.node.devchain.output import (
    EXPLAINED,
    TRACE,
    ChainLog,
    ExplainedCalls,
    print_traces,
)
from chandlery.node.devchain.sources.project import Sources
from chandlery.node.devchain.transact import AnySenderMethods
from chandlery.node.devchain.wallet import WalletMethods
from chandlery.node.execution.executor import (
    BEACON_ROOTS,
    CONSOLIDATIONS,
    HISTORY,
    WITHDRAWALS,
)
from chandlery.node.execution.select import open_dev_executor
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.rpc.methods.tracing import TracingMethods
from chandlery.node.rpc.service import RpcService

CHAIN_ID = 31_337
CONFIG, GAS_PRICE = "eth_config", "eth_gasPrice"
RISING, SHARED = "rising", "shared"
"""How the timestamps of blocks follow each other."""
GAS_LIMIT = 30_000_000
SINCE_PRAGUE = (HISTORY, WITHDRAWALS, CONSOLIDATIONS)
MAX_BATCH = 1_000
"""Requests in one body."""
MAX_LOGS = 10_000_000
"""Maximum number of logs in a response. The only client is the chain's owner."""
ALL_BLOCKS = 2**63 - 1
MAX_BODY_BYTES = 2 * MAX_PACKED_BYTES + 1_000
"""`loadState` takes every dump that there is."""


def dev_rpc(**settings: Any) -> RpcConfig:
    """JSON-RPC settings for a dev chain, with limits for a single trusted client."""
    limits = {
        "max_batch": MAX_BATCH,
        "max_body_bytes": MAX_BODY_BYTES,
        "max_log_blocks": ALL_BLOCKS,
        "max_log_results": MAX_LOGS,
    }
    return RpcConfig(**{**limits, **settings})


@dataclass(frozen=True, slots=True)
class DevSettings:
    """The options of `chandlery dev` and the fixtures."""

    chain_id: int = CHAIN_ID
    executor: str = "auto"
    block_time_s: float = 0.0
    """0 seals at once."""
    automine: bool = True
    """False, without a block time: only `evm_mine` seals."""
    timestamps: str = RISING
    """SHARED lets a block have its parent's, as on a network."""
    gas_limit: int = GAS_LIMIT
    hardfork: str | None = None
    """None is osaka, or for a fork the rules of the forked block."""
    code_size_limit: int = MAX_CODE_BYTES
    """Bytes of a contract; its creation may have twice as many."""
    compat: str = ""
    """What the client version begins with, for tools that look at it: "anvil"."""
    mnemonic: str = field(default=MNEMONIC, repr=False)
    accounts: int = ACCOUNTS
    balance: int = BALANCE_WEI
    """What each account has, in wei."""
    timestamp: int | None = None
    """Time of the first block, which goes on from there; None is now."""
    number: int = 0
    """Number of the first block."""
    base_fee: int | None = None
    """Base fee of the next block."""
    gas_price: int = 0
    """The least that `eth_gasPrice` suggests."""
    auto_impersonate: bool = False
    mixed_mining: bool = False
    """With a block time, transactions are in a block at once as well."""
    slots_in_an_epoch: int = 0
    """How far `safe` is behind; 0 makes all final."""
    print_traces: bool = False
    directory: Path | None = None
    """Where the chain lives on; None forgets it."""
    fork: ForkSettings | None = None
    """The chain that this one goes on from."""
    sources: Sources = field(default_factory=Sources)
    """Contracts whose failures are logged with their line."""
    rpc: RpcConfig = field(default_factory=lambda: dev_rpc())
    enable_tx_gas_limit: bool = False
    """Cap the gas of a transaction (EIP-7825), as naming osaka explicitly does."""
    derivation_path: str = ""
    """The path of the accounts' keys; empty is m/44'/60'/0'/0."""

    @property
    def has_gas_cap(self) -> bool:
        """Whether a new chain enforces EIP-7825, if its hard fork has it."""
        return self.enable_tx_gas_limit or self.hardfork is not None


class DevChainExposed(Exception):
    """It would listen beyond this machine without a token."""

    exit_code = 3


class DevNode:
    """A running dev chain; create it with `open` on its event loop."""

    def __init__(
        self, chain: MiningChain, keys: list[PrivateKey], settings: DevSettings
    ) -> None:
        self.chain = chain
        self.keys = keys
        self._host = settings.rpc.host
        self._has_token = bool(settings.rpc.token)
        self.snapshots = Snapshots(chain)
        self.sealer = Sealer(chain)
        self._cheats = cheats = CheatMethods(self.snapshots)
        self.report = ChainLog(self.chain, cheats, settings.sources)
        self.rpc = RpcService(self.chain, settings.rpc)
        self.dispatcher = self.rpc.dispatcher
        wallet = WalletMethods(self.chain, keys, settings.rpc.call_gas_cap)
        for table in (
            wallet.table(),
            MiningMethods(self.snapshots, self.sealer, wallet).table(),
            cheats.table(),
            AnySenderMethods(
                self.chain, keys, wallet, settings.rpc.call_gas_cap
            ).table(),
        ):
            self.dispatcher.extend(table)
        fork, asked = chain.genesis.consensus.rules.fork, settings.rpc
        if fork < Hardfork.SHANGHAI:
            limits = asked.call_gas_cap, asked.call_timeout_ms
            traces = TracingMethods(self.chain, *limits, fork)
            self.dispatcher.extend(traces.table())
        handlers = self.dispatcher.handlers((*EXPLAINED, TRACE, CONFIG))
        self.dispatcher.extend(HardforkMethods(fork, handlers[CONFIG]).table())
        first = "0x" + keys[0].address.hex()
        calls = ExplainedCalls(self.report, handlers, first)
        self.dispatcher.extend(calls.table())
        self.dispatcher.extend(DevMethods(self.chain, self.dispatcher).table())
        self._add_forking(settings)
        self._begin(settings)
        if settings.block_time_s:
            chain.automine = settings.mixed_mining
            self.sealer.set_interval(settings.block_time_s)

    def _begin(self, settings: DevSettings) -> None:
        """What is asked of the first moment, and of some methods."""
        chain, dispatcher = self.chain, self.dispatcher
        chain.impersonates_at_first = settings.auto_impersonate
        chain.impersonates_all = settings.auto_impersonate
        if settings.base_fee is not None:
            chain.environment = replace(
                chain.environment, next_base_fee=settings.base_fee
            )
            chain.first_environment = chain.environment
        if settings.gas_price:
            [price] = dispatcher.handlers([GAS_PRICE]).values()

            async def suggest(raw: Any) -> str:
                return hex(max(settings.gas_price, int(await price(raw), 16)))

            dispatcher.extend({GAS_PRICE: suggest})
        if settings.slots_in_an_epoch or chain.genesis.header.number:
            add_tags(chain, dispatcher, settings.slots_in_an_epoch)
        if settings.compat == HARDHAT:
            add_hardhat(dispatcher)
        if settings.print_traces:
            print_traces(self.chain, self.report.explainer, settings.sources)

    def _add_forking(self, settings: DevSettings) -> None:
        """Wrapped, the methods cost a little: only once there is a fork."""
        self._has_history = False

        def open_fork(fork: ForkSettings) -> Awaitable[ForkBase]:
            return fork_for(settings, self.keys, fork)

        resetting = Resetting(self.snapshots, settings.fork, open_fork)
        resetting.is_kept = settings.directory is not None
        if settings.compat == HARDHAT:
            resetting.plain = partial(plain_base, settings, self.keys)
        self.dispatcher.extend(under_all_names({"reset": resetting}))
        resetting.on_forked.subscribe(self._on_forked)
        if settings.fork is not None:
            self._on_forked(settings.fork)

    def _on_forked(self, fork: ForkSettings) -> None:
        self._cheats.fork_url = shown_url(fork.url)
        if not self._has_history:
            from chandlery.node.devchain.fork_history import ForkHistory

            ForkHistory(self.chain, self.dispatcher)
            self._has_history = True

    @classmethod
    async def open(cls, settings: DevSettings) -> "DevNode":
        """A chain at genesis, or restored from its directory. Raises JournalError and
        ExecutorUnavailable."""
        if settings.timestamps not in (RISING, SHARED):
            raise ValueError(f"timestamps are {RISING!r} or {SHARED!r}")
        if settings.hardfork not in (None, *HARDFORKS):
            raise ValueError(f"hardfork is one of {', '.join(HARDFORKS)}")
        path = parse_path(settings.derivation_path)
        keys = derive_accounts(settings.mnemonic, settings.accounts, path)
        is_shared = settings.timestamps == SHARED
        clock = DevClock(clock_from(settings.timestamp), is_shared)
        journal = Journal.open(settings.directory) if settings.directory else None
        forks = journal.fork_settings(settings.fork) if journal else settings.fork
        genesis = journal.genesis if journal else None
        if journal is not None and journal.has_gas_cap is not None:
            cap = journal.has_gas_cap  # a stored chain keeps its rules
            settings = replace(settings, hardfork=None, enable_tx_gas_limit=cap)
        if forks is not None:
            ahead = journal.number_ahead if journal else None
            base = await fork_for(settings, keys, forks, genesis, ahead)
        else:
            base = plain_base(settings, keys, genesis)
        chain = MiningChain(base, clock, settings.automine, settings.compat)
        if journal is not None:
            await asyncio.to_thread(journal.restore, chain, settings.has_gas_cap)
        return cls(chain, keys, settings)

    async def serve(self) -> str:
        """Listen; returns the URL. Raises RpcAddressTaken, DevChainExposed and
        TokenTooShort."""
        # Imported here, because in-process chains need no HTTP.
        from chandlery.node.rpc.access import is_loopback

        if not (is_loopback(self._host) or self._has_token):
            raise DevChainExposed(
                f"a dev chain obeys everyone who reaches {self._host}: set [rpc] token"
            )
        await self.rpc.start()
        host = f"[{self._host}]" if ":" in self._host else self._host
        return f"http://{host}:{self.rpc.port}"

    async def close(self) -> None:
        """Stop mining and answering."""
        self.sealer.stop()
        self.report.stop()
        await self.rpc.stop()
        self.chain.close()


def plain_base(
    settings: DevSettings, keys: list[PrivateKey], genesis: Genesis | None = None
) -> ForkBase:
    """The base of a chain that is no fork, with the genesis of one that goes on, if
    any. Raises ExecutorUnavailable."""
    genesis = genesis or dev_genesis(settings, keys)
    executor = open_dev_executor(settings.executor, genesis, settings.has_gas_cap)
    return ForkBase.of(genesis, executor)


def fork_for(
    settings: DevSettings,
    keys: list[PrivateKey],
    fork: ForkSettings,
    genesis: Genesis | None = None,
    number_ahead: int | None = None,
) -> Awaitable[ForkBase]:
    """Open a fork with these settings, or with the genesis and the numbers of one that
    goes on. Raises RemoteFailed and ForkRefused."""
    from chandlery.node.devchain.fork import open_fork

    def make(chain_id: int, gas_limit: int, theirs: Callable[[], Hardfork]) -> Genesis:
        if genesis is not None:
            return genesis
        if settings.gas_limit != GAS_LIMIT:
            gas_limit = settings.gas_limit
        chosen = replace(settings, chain_id=chain_id, gas_limit=gas_limit)
        hardfork = settings.hardfork or theirs().label
        return dev_genesis(replace(chosen, hardfork=hardfork), keys)

    rich = balances_of(keys, settings.balance)
    return open_fork(
        fork, settings.executor, make, rich, number_ahead, settings.has_gas_cap
    )


def dev_genesis(settings: DevSettings, keys: list[PrivateKey]) -> Genesis:
    """Block 0: the accounts, the system contracts of the hard fork, and the CREATE2
    deployer."""
    size = settings.code_size_limit
    consensus = ConsensusConfig(
        gas_limit=settings.gas_limit,
        allow_unprotected_txs=True,
        fork_schedule=(ForkAt(0, settings.hardfork or Hardfork.OSAKA.label),),
        max_code_bytes=0 if size == MAX_CODE_BYTES else size,
    )
    genesis = make_genesis(
        chain_id=settings.chain_id,
        validators=[VALIDATOR.address],
        balances=balances_of(keys, settings.balance),
        consensus=consensus,
        timestamp=wall_s() if settings.timestamp is None else settings.timestamp,
    )
    later = {
        *(() if consensus.rules.fork >= Hardfork.CANCUN else (BEACON_ROOTS,)),
        *(() if consensus.rules.fork >= Hardfork.PRAGUE else SINCE_PRAGUE),
    }
    if later:
        alloc = {at: found for at, found in genesis.alloc.items() if at not in later}
        genesis = replace(genesis, alloc=alloc)
    return numbered(genesis, settings.number) if settings.number else genesis
