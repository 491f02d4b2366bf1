"""The cheat methods: edit accounts and settings, mine, snapshot, set time and reset.

The methods have anvil's names, under each of the prefixes anvil_, hardhat_ and evm_.

As in anvil, `evm_setIntervalMining` takes seconds and disables automine. In Hardhat
compatibility mode it takes milliseconds, and the two mining modes are independent.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

from chandlery.contract_testing.devchain.blocks import ChainStartingPoint
from chandlery.contract_testing.devchain.chain import IntervalMiner
from chandlery.contract_testing.devchain.clock import TimestampTooEarly
from chandlery.contract_testing.devchain.dump import (
    DumpTooLarge,
    dump_state,
    merge_dump,
    parse_state_dump,
)
from chandlery.contract_testing.devchain.fork_settings import (
    ForkSettings,
    InvalidForkSettings,
    parse_fork_url,
)
from chandlery.contract_testing.devchain.history import Snapshots
from chandlery.contract_testing.devchain.token_storage import override_for_getter
from chandlery.contract_testing.devchain.wallet import WalletMethods
from chandlery.node.driver.heads import PubSubTopic
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.execution.executor import (
    AccountOverride,
    BlockEnv,
    TxError,
)
from chandlery.node.primitives.types import Address, Hash32, hex_data
from chandlery.node.rpc.dispatch import HandlersByMethod, RpcMethodHandler
from chandlery.node.rpc.errors import (
    invalid_params,
    server_error,
    transaction_rejection_error,
)
from chandlery.node.rpc.formats import block_json
from chandlery.node.rpc.params import (
    LATEST_BLOCK,
    MAX_UINT64,
    MAX_UINT256,
    Params,
    parse_hex_bytes,
    parse_quantity,
    parse_storage_word,
)

MAX_TIMESTAMP = 2**43
"""Maximum timestamp that methods such as `evm_setTime` accept. JavaScript clients may
send milliseconds instead of seconds. This limit is in the distant future in both units.
"""
MAX_BLOCK_INTERVAL_S = 365 * 24 * 3600
MAX_REORG_BLOCKS = 10_000
MAX_BLOCKS_MINED_WITH_DETAILS = 100_000
CHEAT_METHOD_PREFIXES = ("anvil_", "hardhat_", "evm_")


def add_cheat_method_prefixes(
    table: dict[str, RpcMethodHandler],
) -> dict[str, RpcMethodHandler]:
    """Return a copy of `table` with each method name prefixed in three ways: anvil_,
    hardhat_ and evm_.
    """
    return {
        p + name: handler
        for name, handler in table.items()
        for p in CHEAT_METHOD_PREFIXES
    }


class MiningMethods:
    """evm_mine, evm_snapshot, evm_increaseTime and related methods."""

    def __init__(
        self, snapshots: Snapshots, interval_miner: IntervalMiner, wallet: WalletMethods
    ) -> None:
        self._chain = snapshots.chain
        self._snapshots = snapshots
        self._wallet = wallet
        self._interval_miner = interval_miner
        self._is_hardhat_compat_mode = snapshots.chain.compat_mode == "hardhat"

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        common: dict[str, RpcMethodHandler] = {
            "getAutomine": self.get_automine,
            "setAutomine": self.set_automine,
            "getIntervalMining": self.get_mining_interval,
            "setIntervalMining": self.set_mining_interval,
            "snapshot": self.snapshot,
            "revert": self.revert,
            "increaseTime": self.increase_time,
            "setNextBlockTimestamp": self.set_next_timestamp,
            "setTime": self.set_time,
            "setBlockTimestampInterval": self.set_timestamp_interval,
            "removeBlockTimestampInterval": self.remove_timestamp_interval,
            "rollback": self.rollback,
            "reorg": self.reorg,
        }
        return {
            **add_cheat_method_prefixes(common),
            "anvil_mine": self.mine,
            "hardhat_mine": self.hardhat_mine,
            "evm_mine": self.evm_mine,
            "evm_mine_detailed": self.mine_and_return_blocks,
            "anvil_mine_detailed": self.mine_and_return_blocks,
        }

    async def mine(self, raw: Any) -> None:
        """Mine blocks. Params: [count, seconds to add to the clock before each].

        More than 1,000 empty blocks are skipped instead of executed. Skipped blocks
        have synthetic hashes, and filters and system contracts do not see them.
        """
        blocks, interval_s = _parse_mine_params(raw)

        # A fixed timestamp interval already adds its seconds to each block.
        step_s = self._chain.clock.state.timestamp_interval_s or 0
        spacing_s = max(interval_s or 0, step_s)

        def advance_clock(_: int) -> None:
            if spacing_s > step_s:
                self._increase_time(spacing_s - step_s)

        await self._chain.mine(blocks, advance_clock, spacing_s=spacing_s)

    async def hardhat_mine(self, raw: Any) -> None:
        """Mine blocks. Params: [count, seconds between blocks].

        The first of the mined blocks gets the current time as its timestamp.
        """
        blocks, interval_s = _parse_mine_params(raw)

        def apply_block_spacing(index: int) -> None:
            if index and interval_s is not None:
                parent_s = self._chain.head.timestamp
                self._chain.clock.set_next_timestamp(
                    parent_s + max(1, interval_s), parent_s
                )

        spacing_s = None if interval_s is None else max(1, interval_s)
        await self._chain.mine(blocks, apply_block_spacing, spacing_s=spacing_s)

    async def evm_mine(self, raw: Any) -> str:
        """Mine blocks and return 0x0. Params: [timestamp] or [{timestamp, blocks}]."""
        await self._mine_with_options(Params(raw, 1))
        return "0x0"

    async def mine_and_return_blocks(self, raw: Any) -> list[dict[str, Any]]:
        """Mine like evm_mine, and return the blocks with their transactions. Unlike in
        anvil, the transactions have no `output`.
        """
        first = self._chain.head.number + 1
        await self._mine_with_options(Params(raw, 1), MAX_BLOCKS_MINED_WITH_DETAILS)
        blocks = []
        for number in range(first, self._chain.head.number + 1):
            block = self._chain.block(number)
            if block is not None:
                senders = self._chain.recover_senders(block.transactions)
                blocks.append(block_json(block, senders))
        return blocks

    async def _mine_with_options(
        self, params: Params, max_blocks: int = MAX_UINT64
    ) -> None:
        options = params.raw_value(0)
        if not isinstance(options, dict):
            options = {"timestamp": options}
        blocks = options.get("blocks")
        timestamp = options.get("timestamp")
        count = 1 if blocks is None else parse_quantity(blocks, "blocks", max_blocks)
        if timestamp is not None:
            self._set_next_block_timestamp(
                parse_quantity(timestamp, "timestamp", MAX_TIMESTAMP)
            )
        await self._chain.mine(count)

    async def get_automine(self, raw: Any) -> bool:
        """Return whether each transaction is mined immediately."""
        Params(raw, 0)
        return self._chain.automine

    async def set_automine(self, raw: Any) -> None:
        """Turn immediate mining of transactions on or off. Params: [enabled]."""
        params = Params(raw, 1)
        params.required(0)
        self._chain.automine = params.flag(0)
        if self._chain.automine:
            if not self._is_hardhat_compat_mode:
                self._interval_miner.set_interval(0)
            await self._chain.mine_pending_transactions()

    async def get_mining_interval(self, raw: Any) -> int | None:
        """Return the mining interval in seconds, or null if there is none."""
        Params(raw, 0)
        return int(self._interval_miner.interval_s) or None

    async def set_mining_interval(self, raw: Any) -> None:
        """Set the mining interval. Params: [seconds], or milliseconds in Hardhat
        compatibility mode; 0 disables interval mining.
        """
        per_second = 1_000 if self._is_hardhat_compat_mode else 1
        seconds = (
            Params(raw, 1).quantity(0, MAX_BLOCK_INTERVAL_S * per_second) / per_second
        )
        self._interval_miner.set_interval(seconds)
        self._chain.automine &= self._is_hardhat_compat_mode

    async def snapshot(self, raw: Any) -> str:
        """Save the chain's state, and return the snapshot's id. A snapshot disappears
        when its block is removed.
        """
        Params(raw, 0)
        return hex(await self._snapshots.snapshot())

    async def revert(self, raw: Any) -> bool:
        """Restore a snapshot, and return whether it existed. Params: [id].

        The coinbase, base fee, gas limit, time and pending transactions are restored
        along with the state.
        """
        was_reverted = await self._snapshots.revert(Params(raw, 1).quantity(0))
        return was_reverted

    async def increase_time(self, raw: Any) -> int:
        """Advance the chain's clock, and return its total offset from real time in
        seconds. Params: [seconds].
        """
        return self._increase_time(Params(raw, 1).quantity(0, MAX_TIMESTAMP))

    def _increase_time(self, seconds: int) -> int:
        return self._chain.clock.increase_time(seconds, self._chain.head.timestamp)

    async def set_next_timestamp(self, raw: Any) -> None:
        """Set the next block's timestamp. Params: [Unix time in seconds]."""
        self._set_next_block_timestamp(Params(raw, 1).quantity(0, MAX_TIMESTAMP))

    def _set_next_block_timestamp(self, timestamp_s: int) -> None:
        try:
            self._chain.clock.set_next_timestamp(
                timestamp_s, self._chain.head.timestamp
            )
        except TimestampTooEarly as error:
            raise invalid_params(str(error)) from None

    async def set_time(self, raw: Any) -> int:
        """Set the clock, and return by how many seconds it advanced.

        Params: [Unix time in seconds, or in milliseconds as in JavaScript].
        """
        timestamp = Params(raw, 1).quantity(0, MAX_TIMESTAMP)
        seconds = timestamp // 1000 if timestamp >= 10**12 else timestamp
        return self._chain.clock.set_time(seconds)

    async def set_timestamp_interval(self, raw: Any) -> None:
        """Make each block's timestamp a fixed time after its parent's. Params:
        [seconds].
        """
        self._chain.clock.set_timestamp_interval(
            Params(raw, 1).quantity(0, MAX_BLOCK_INTERVAL_S)
        )

    async def remove_timestamp_interval(self, raw: Any) -> bool:
        """Remove the fixed timestamp interval, and return whether there was one."""
        Params(raw, 0)
        return self._chain.clock.set_timestamp_interval(None)

    async def rollback(self, raw: Any) -> None:
        """Remove the latest blocks. Params: [depth], which defaults to 1.

        As after a reorg, the time, gas limit and base fee continue from the newest
        remaining block. Pending transactions that have become invalid are dropped.
        """
        params = Params(raw, 1)
        depth = 1 if params.raw_value(0) is None else params.quantity(0)
        await self._snapshots.rollback(depth)

    async def reorg(self, raw: Any) -> None:
        """Replace the latest `depth` blocks with the same number of new ones.

        Params: [depth, [[transaction, block], ...]] or [{depth, txBlockPairs}]. A
        transaction is raw bytes or a request object from one of the accounts, and
        `block` is its index among the new blocks. The old blocks' transactions are
        dropped; pending transactions stay pending.
        """
        params = Params(raw, 2)
        options = params.required(0)
        pairs = params.raw_value(1)
        if isinstance(options, dict):
            pairs = options.get("txBlockPairs", options.get("tx_block_pairs"))
            options = options.get("depth")
        depth = parse_quantity(options, "depth")
        txs_by_block = _group_transactions_by_block(pairs, depth)
        await self._snapshots.rollback(depth)
        with self._chain.set_aside_pending_transactions():
            for transactions in txs_by_block:
                for transaction in transactions:
                    await self._submit_reorg_transaction(transaction)
                await self._chain.mine()

    async def _submit_reorg_transaction(self, transaction: Any) -> None:
        if isinstance(transaction, dict):
            result = await self._wallet.submit_transaction_request(transaction)
        else:
            raw = parse_hex_bytes(transaction, "transaction")
            [result] = await self._chain.submit_allowing_unsigned([raw])
        if isinstance(result, TxError):
            raise transaction_rejection_error(
                result, "; the old blocks were already removed"
            )


def _parse_mine_params(raw: Any) -> tuple[int, int | None]:
    params = Params(raw, 2)
    blocks = 1 if params.raw_value(0) is None else params.quantity(0)
    interval = (
        None
        if params.raw_value(1) is None
        else params.quantity(1, MAX_BLOCK_INTERVAL_S)
    )
    return blocks, interval


def _group_transactions_by_block(pairs: Any, depth: int) -> list[list[Any]]:
    """Group [transaction, block] pairs by block index. Raises RpcError."""
    txs_by_block: list[list[Any]] = [[] for _ in range(min(depth, MAX_REORG_BLOCKS))]
    if depth > MAX_REORG_BLOCKS:
        raise invalid_params(f"at most {MAX_REORG_BLOCKS} blocks can be replaced")
    if not isinstance(pairs, list | None):
        raise invalid_params("invalid transactions: expected a list of pairs")
    for pair in pairs or ():
        if not isinstance(pair, list) or len(pair) != 2:
            raise invalid_params("invalid transactions: expected [transaction, block]")
        index = parse_quantity(pair[1], "block")
        if index >= depth:
            message = (
                f"block {index} is not one of the {depth} new blocks, counted from 0"
            )
            raise invalid_params(message)
        txs_by_block[index].append(pair[0])
    return txs_by_block


BALANCE_OF_SELECTOR, ALLOWANCE_SELECTOR = (
    bytes.fromhex("70a08231"),
    bytes.fromhex("dd62ed3e"),
)
"""The ERC-20 selectors of `balanceOf(address)` and `allowance(address,address)`."""
MAX_GAS_LIMIT = 2**53 - 1
MAX_CHAIN_ID = 2**53 - 1
MAX_DEV_CODE_BYTES = 1_000_000
"""Maximum code size that `anvil_setCode` accepts. It is far above the EIP-170 limit, so
that tests can install oversized contracts.
"""


class CheatMethods:
    """anvil_setBalance, anvil_impersonateAccount and related methods."""

    def __init__(self, snapshots: Snapshots) -> None:
        self._chain = snapshots.chain
        self._snapshots = snapshots
        self.is_logging_enabled = True
        self.fork_url: str | None = None
        """The upstream node's URL, with its secrets removed."""

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        handlers: dict[str, RpcMethodHandler] = {
            "setBalance": self.set_balance,
            "addBalance": self.add_balance,
            "setCode": self.set_code,
            "setNonce": self.set_nonce,
            "setAccountNonce": self.set_nonce,
            "setStorageAt": self.set_storage_at,
            "dealERC20": self.set_token_balance,
            "setERC20Balance": self.set_token_balance,
            "setERC20Allowance": self.set_allowance,
            "setCoinbase": self.set_coinbase,
            "setChainId": self.set_chain_id,
            "setBlockGasLimit": self.set_block_gas_limit,
            "setNextBlockBaseFeePerGas": self.set_next_base_fee,
            "setPrevRandao": self.set_prev_randao,
            "setNextBlockPrevRandao": self.set_prev_randao,
            "setMinGasPrice": self.set_min_gas_price,
            "setLoggingEnabled": self.set_logging_enabled,
            "impersonateAccount": self.impersonate,
            "stopImpersonatingAccount": self.stop_impersonating,
            "autoImpersonateAccount": self.auto_impersonate,
            "dropTransaction": self.drop_transaction,
            "dropAllTransactions": self.drop_all_transactions,
            "removePoolTransactions": self.drop_sender_transactions,
            "dumpState": self.dump_state,
            "loadState": self.load_state,
            "metadata": self.node_metadata,
            "nodeInfo": self.node_info,
            "getGenesisTime": self.genesis_time,
        }
        hardhat_only: dict[str, RpcMethodHandler] = {
            "hardhat_dropTransaction": self.hardhat_drop_transaction
        }
        return {**add_cheat_method_prefixes(handlers), **hardhat_only}

    # -- accounts

    async def set_balance(self, raw: Any) -> None:
        """Set an account's balance. Params: [address, wei]."""
        params = Params(raw, 2)
        await self._apply_account_override(
            params.address(0), AccountOverride(balance=params.quantity(1))
        )

    async def add_balance(self, raw: Any) -> None:
        """Add to an account's balance. Params: [address, wei]."""
        params = Params(raw, 2)
        address = params.address(0)
        amount = params.quantity(1)
        balance = await self._chain.read_state(
            LATEST_BLOCK, lambda view: view.balance(address)
        )
        await self._apply_account_override(
            address, AccountOverride(balance=min(balance + amount, MAX_UINT256))
        )

    async def set_code(self, raw: Any) -> None:
        """Replace an account's code. Params: [address, code]."""
        params = Params(raw, 2)
        code = params.hex_bytes(1)
        if len(code) > MAX_DEV_CODE_BYTES:
            raise invalid_params(f"code may have at most {MAX_DEV_CODE_BYTES} bytes")
        await self._apply_account_override(
            params.address(0), AccountOverride(code=code)
        )

    async def set_nonce(self, raw: Any) -> None:
        """Set an account's nonce. Params: [address, nonce]."""
        params = Params(raw, 2)
        nonce = params.quantity(1, MAX_UINT64 - 1)
        await self._apply_account_override(
            params.address(0), AccountOverride(nonce=nonce)
        )

    async def set_storage_at(self, raw: Any) -> bool:
        """Write a storage slot and return true. Params: [address, slot, value]."""
        params = Params(raw, 3)
        slot = parse_storage_word(params.required(1), "slot")
        value = parse_storage_word(params.required(2), "value")
        change = AccountOverride(state_diff={slot: value})
        await self._apply_account_override(params.address(0), change)
        return True

    async def set_token_balance(self, raw: Any) -> None:
        """Set an ERC-20 balance. Params: [account, token, balance]."""
        params = Params(raw, 3)
        data = BALANCE_OF_SELECTOR + params.address(0).rjust(32, b"\0")
        await self._find_and_set_token_storage_slot(
            params.address(1), data, params.quantity(2)
        )

    async def set_allowance(self, raw: Any) -> None:
        """Set an ERC-20 allowance. Params: [owner, spender, token, amount]."""
        params = Params(raw, 4)
        address_words = (params.address(i).rjust(32, b"\0") for i in (0, 1))
        data = ALLOWANCE_SELECTOR + b"".join(address_words)
        await self._find_and_set_token_storage_slot(
            params.address(2), data, params.quantity(3)
        )

    async def _find_and_set_token_storage_slot(
        self, token: Address, data: bytes, value: int
    ) -> None:
        """Make a token's getter, such as `balanceOf`, return `value`.

        This method finds the storage slot behind the getter and overwrites it. `data`
        is the getter's call data. Raises RpcError if changing a single slot is not
        enough.
        """
        header, view = await self._chain.state_at(LATEST_BLOCK)
        env = BlockEnv.from_header(header)
        change = await self._chain.run_blocking(
            lambda: override_for_getter(view, env, token, data, value)
        )
        if change is None:
            raise server_error(
                f"0x{token.hex()} does not store this value in a single slot"
            )
        if change:
            await self._chain.apply_account_overrides(change)

    async def _apply_account_override(
        self, address: Address, change: AccountOverride
    ) -> None:
        await self._chain.apply_account_overrides({address: change})

    # -- block environment

    async def set_coinbase(self, raw: Any) -> None:
        """Set the fee recipient of future blocks. Params: [address]."""
        self._update_block_settings(coinbase=Params(raw, 1).address(0))

    async def set_chain_id(self, raw: Any) -> None:
        """Change the chain id. Params: [id]."""
        chain_id = Params(raw, 1).quantity(0, MAX_CHAIN_ID)
        await self._chain.set_chain_id(chain_id)

    async def set_block_gas_limit(self, raw: Any) -> bool:
        """Set the gas limit of future blocks and return true. Params: [gas]."""
        await self._chain.set_gas_limit(Params(raw, 1).quantity(0, MAX_GAS_LIMIT))
        return True

    async def set_next_base_fee(self, raw: Any) -> None:
        """Set the next block's base fee. Params: [wei per gas]."""
        fee = Params(raw, 1).quantity(0, 2**128 - 1)
        if self._chain.block_settings.waived_base_fee is None:
            self._update_block_settings(next_base_fee=fee)
        else:  # A pending zero-fee transaction keeps the next block's base fee at zero.
            self._update_block_settings(waived_base_fee=fee)

    async def set_prev_randao(self, raw: Any) -> None:
        """Set the next block's prevRandao. Params: [32 bytes]."""
        number = parse_storage_word(Params(raw, 1).required(0), "prevRandao")
        self._update_block_settings(next_prev_randao=Hash32(number.to_bytes(32, "big")))

    async def set_min_gas_price(self, raw: Any) -> None:
        """Always return an error, as anvil does: EIP-1559 has no minimum gas price."""
        Params(raw, 1).quantity(0)
        raise server_error(
            "anvil_setMinGasPrice is not supported when EIP-1559 is active: use "
            "anvil_setNextBlockBaseFeePerGas"
        )

    async def set_logging_enabled(self, raw: Any) -> None:
        """Turn the logging of transactions on or off. Params: [enabled]."""
        params = Params(raw, 1)
        params.required(0)
        self.is_logging_enabled = params.flag(0)

    def _update_block_settings(self, **changes: Any) -> None:
        self._chain.block_settings = replace(self._chain.block_settings, **changes)

    # -- impersonation and the pool

    async def impersonate(self, raw: Any) -> None:
        """Let an account send transactions without its key. Params: [address]."""
        self._chain.impersonated_accounts |= {Params(raw, 1).address(0)}

    async def stop_impersonating(self, raw: Any) -> None:
        """Stop impersonating an account. Params: [address]."""
        self._chain.impersonated_accounts -= {Params(raw, 1).address(0)}

    async def auto_impersonate(self, raw: Any) -> None:
        """Turn the impersonation of all accounts on or off. Params: [enabled]."""
        params = Params(raw, 1)
        params.required(0)
        self._chain.impersonates_all_accounts = params.flag(0)

    async def drop_transaction(self, raw: Any) -> str | None:
        """Drop a pending transaction, and return its hash, or null if it is not
        pending. Params: [hash]. A transaction that waits behind a missing nonce counts
        as pending.
        """
        dropped = self._chain.remove_from_pool([Params(raw, 1).hash(0)])
        return hex_data(dropped[0]) if dropped else None

    async def hardhat_drop_transaction(self, raw: Any) -> bool:
        """Drop a pending transaction, and return whether it was pending, as Hardhat
        does.
        """
        return await self.drop_transaction(raw) is not None

    async def drop_all_transactions(self, raw: Any) -> None:
        """Drop all pending transactions."""
        Params(raw, 0)
        self._chain.remove_from_pool(
            [e.summary.hash for e in self._chain.pool_content()]
        )

    async def drop_sender_transactions(self, raw: Any) -> None:
        """Drop one sender's pending transactions. Params: [address]."""
        sender = Params(raw, 1).address(0)
        content = self._chain.pool_content()
        self._chain.remove_from_pool(
            [e.summary.hash for e in content if e.summary.sender == sender]
        )

    # -- state dumps and metadata

    async def dump_state(self, raw: Any) -> str:
        """Return the accounts of the latest state, in anvil's dump format.

        A dump holds at most 256 MB of JSON. On a fork, it contains only the state that
        has changed since the forked block.
        """
        Params(raw, 1)
        try:
            return hex_data(
                await self._chain.run_blocking(lambda: dump_state(self._chain))
            )
        except DumpTooLarge as error:
            raise server_error(str(error)) from None

    async def load_state(self, raw: Any) -> bool:
        """Merge the accounts of a state dump into the latest state, and return true.
        The dump may come from chandlery or from anvil. Params: [dump].

        If the dump is at most 10,000 blocks ahead, empty blocks are mined up to its
        height. Its own blocks are never imported, and no nonce is lowered.
        """
        data = Params(raw, 1).hex_bytes(0)
        try:
            dump = await asyncio.to_thread(parse_state_dump, data)
        except ValueError as error:
            raise invalid_params(f"not a state dump: {error}") from None
        await merge_dump(self._chain, dump)
        return True

    async def node_metadata(self, raw: Any) -> dict[str, Any]:
        """Return {clientVersion, chainId, instanceId, latestBlockNumber,
        latestBlockHash, forkedNetwork, snapshots}.
        """
        Params(raw, 0)
        head = self._chain.head
        return {
            "clientVersion": self._chain.client_version,
            "chainId": self._chain.chain_id,
            "instanceId": hex_data(self._chain.genesis.digest),
            "latestBlockNumber": head.number,
            "latestBlockHash": hex_data(head.digest),
            "forkedNetwork": self._forked_network_metadata(),
            "snapshots": {
                hex(number): [snapshot.height, self._block_hash_at(snapshot.height)]
                for number, snapshot in self._snapshots.snapshots_by_number.items()
            },
        }

    def _forked_network_metadata(self) -> dict[str, Any] | None:
        fork_header = self._chain.forked_block_header
        chain = self._chain
        if fork_header is None:
            return None
        return {
            "chainId": chain.initial_restore_point.chain_id,
            "forkBlockNumber": fork_header.number,
            "forkBlockHash": hex_data(fork_header.digest),
        }

    def _block_hash_at(self, height: int) -> str:
        sealed = self._chain.mined_blocks.block_at(height)
        return hex_data(sealed.block.digest) if sealed else "0x"

    async def node_info(self, raw: Any) -> dict[str, Any]:
        """Return {currentBlockNumber, currentBlockTimestamp, currentBlockHash,
        hardFork, transactionOrder, environment, forkConfig}.
        """
        Params(raw, 0)
        head = self._chain.head
        base_fee = self._chain.header_rules.base_fee_after(head)
        return {
            "currentBlockNumber": hex(head.number),
            "currentBlockTimestamp": head.timestamp,
            "currentBlockHash": hex_data(head.digest),
            "hardFork": (
                self._chain.genesis.consensus.initial_evm_rules.fork.lowercase_name.title()
            ),
            "transactionOrder": "fees",
            "environment": {
                "baseFee": hex(base_fee),
                "chainId": self._chain.chain_id,
                "gasLimit": hex(self._chain.block_settings.gas_limit),
                "gasPrice": hex(base_fee),
            },
            "forkConfig": self._fork_config(),
        }

    async def genesis_time(self, raw: Any) -> int:
        """Return the first block's timestamp as a JSON number."""
        Params(raw, 0)
        return self._chain.mined_blocks[0].header.timestamp

    def _fork_config(self) -> dict[str, Any]:
        fork_header = self._chain.forked_block_header
        if fork_header is None:
            return {"forkUrl": None, "forkBlockNumber": None}
        return {"forkUrl": self.fork_url, "forkBlockNumber": fork_header.number}


ForkOpener = Callable[[ForkSettings], Awaitable[ChainStartingPoint]]


class AnvilResetHandler:
    """Handles `anvil_reset`, which returns to the first block or starts a new fork.

        {"forking": {"jsonRpcUrl": URL, "blockNumber": N}}

    Pass `transactionHash` instead of `blockNumber` to fork at a transaction. If the URL
    is omitted, the current upstream node is used. If only a URL is given, its latest
    block is forked. If all three are omitted, the current fork's settings are reused.

    Without `forking`, a forked chain returns to the forked block, but in Hardhat
    compatibility mode it stops being a fork. A reset also restores the coinbase, base
    fee, gas limit and time.
    """

    def __init__(
        self,
        snapshots: Snapshots,
        settings: ForkSettings | None,
        open_fork: ForkOpener,
    ) -> None:
        self._chain = snapshots.chain
        self._snapshots = snapshots
        self._fork_settings = settings
        self._open_fork = open_fork
        self.fork_opened_topic = PubSubTopic[ForkSettings]()
        self.is_chain_persistent = False
        """Whether the chain is saved on disk (`--dir`). A saved chain cannot be reset
        to a new fork.
        """
        self.unforked_chain_factory: Callable[[], ChainStartingPoint] | None = None
        """An optional function that creates a fresh chain that is not a fork.

        It is used when a forked chain gets a reset request without the `forking`
        parameter. The fresh chain then replaces the fork, as in Hardhat. Without this
        function, the chain remains a fork.
        """

    async def __call__(self, raw: Any) -> None:
        forking = Params(raw, 1).object(0, optional=True).get("forking")
        if not forking:
            if (
                self.unforked_chain_factory
                and self._chain.forked_block_header
                and not self.is_chain_persistent
            ):
                await self._snapshots.reset_chain_to_starting_point(
                    self.unforked_chain_factory()
                )
            else:
                await self._snapshots.reset()
            return
        if not isinstance(forking, dict):
            raise invalid_params("forking must be {jsonRpcUrl, blockNumber}")
        if self.is_chain_persistent:
            raise server_error("a chain with --dir cannot be reset to a new fork")
        new_settings = self._requested_fork_settings(forking)
        try:
            base = await self._open_fork(new_settings)
        except (RemoteChainError, InvalidForkSettings) as error:
            raise server_error(str(error)) from None
        await self._snapshots.reset_chain_to_starting_point(base)
        self._fork_settings = new_settings
        self.fork_opened_topic.publish(new_settings)

    def _requested_fork_settings(self, forking: dict[str, Any]) -> ForkSettings:
        current = self._fork_settings
        url = forking.get("jsonRpcUrl")
        number = forking.get("blockNumber")
        tx_hash = forking.get("transactionHash")
        fork_point: dict[str, Any] = {}
        if number is not None:
            fork_point["block"] = parse_quantity(number, "block", MAX_UINT64)
        if tx_hash is not None:
            fork_point["transaction_hash"] = str(tx_hash)
        if url is None and current is None:
            raise invalid_params("forking needs a jsonRpcUrl: this chain is not a fork")
        try:
            if url is None and current is not None:
                return current.with_fork_point(fork_point) if fork_point else current
            url, url_block = parse_fork_url(str(url))
            fork_point = fork_point or {"block": url_block}
            if current is not None and current.url == url:
                return current.with_fork_point(fork_point)
            return ForkSettings(url, **fork_point)
        except InvalidForkSettings as error:
            raise invalid_params(str(error)) from None
