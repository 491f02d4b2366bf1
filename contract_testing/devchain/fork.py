"""Opens a dev chain as a fork of another chain."""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, cast

from chandlery.contract_testing.devchain.blocks import ChainStartingPoint
from chandlery.contract_testing.devchain.fork_client import ForkClient
from chandlery.contract_testing.devchain.fork_executor import LazyForkExecutor
from chandlery.contract_testing.devchain.fork_origin import UpstreamChain
from chandlery.contract_testing.devchain.fork_settings import ForkSettings
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.execution.executor import (
    AccountOverride,
)
from chandlery.node.execution.select import open_forked_executor
from chandlery.node.primitives.types import Address

if TYPE_CHECKING:
    from chandlery.node.execution.dev import (
        DevExecutor,
    )

MIN_GAS_LIMIT = 21_000
MAX_GAS_LIMIT = 2**53 - 1

GenesisFactory = Callable[[int, int, Callable[[], Hardfork]], Genesis]
"""A function that builds the fork's genesis from a chain id, a gas limit and a callback
that returns the upstream's hard fork.
"""


async def open_fork(
    settings: ForkSettings,
    kind: str,
    make_genesis: GenesisFactory,
    accounts: Mapping[Address, int],
    number_ahead: int | None = None,
    has_gas_cap: bool = True,
) -> ChainStartingPoint:
    """Open a fork of an upstream chain, and return its starting block and executor.

    `accounts` maps addresses to the balances in wei that they get on the fork. They
    keep their nonces. Their EIP-7702 delegations are removed, because their keys are
    public and anyone may have set a delegation. `number_ahead` is the offset added to
    `block.number` as contracts see it; it defaults to the upstream chain's offset.
    Raises RemoteChainError, InvalidForkSettings or ExecutorUnavailable.
    """
    client = ForkClient(settings)
    work = partial(
        _open_fork_with_client,
        client,
        kind,
        make_genesis,
        accounts,
        number_ahead,
        has_gas_cap,
    )
    try:
        return await asyncio.to_thread(work)
    except BaseException:
        client.close()  # Unblock the worker thread if it is waiting for a response.
        raise


def _open_fork_with_client(
    client: ForkClient,
    kind: str,
    make_genesis: GenesisFactory,
    accounts: Mapping[Address, int],
    number_offset: int | None,
    has_gas_cap: bool,
) -> ChainStartingPoint:
    upstream = UpstreamChain.open(client)
    try:
        header = upstream.fork_block_header
        chain_id = client.settings.own_chain_id or upstream.chain_id
        gas_limit = min(max(header.gas_limit, MIN_GAS_LIMIT), MAX_GAS_LIMIT)
        genesis = make_genesis(chain_id, gas_limit, upstream.detect_hardfork)
        offset = (
            upstream.l1_block_number_offset if number_offset is None else number_offset
        )
        inner = open_forked_executor(kind, genesis, header, offset, has_gas_cap)
        executor = LazyForkExecutor(inner, upstream)
        executor.prefetch_accounts((*accounts, genesis.validators.addresses[0]))
        overrides = {
            address: AccountOverride(balance=wei, code=b"")
            for address, wei in accounts.items()
        }
        executor.edit(overrides)
        replayed = upstream.replay_block_up_to_fork_point(executor)
        if replayed is not None:
            executor.set_chain_id(genesis.chain_id)
    except BaseException:
        upstream.close()
        raise
    return ChainStartingPoint.create(
        genesis, cast("DevExecutor", executor), header, replayed
    )
