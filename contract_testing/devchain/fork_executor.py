"""The executor of a fork, which builds and edits blocks on another chain's state."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from chandlery.node.chain.block import Block, Header
from chandlery.node.execution.dev import MissingRemoteState
from chandlery.node.execution.executor import (
    BEACON_ROOTS_CONTRACT,
    BLOCK_HASH_HISTORY_CONTRACT,
    CONSOLIDATION_REQUEST_CONTRACT,
    WITHDRAWAL_REQUEST_CONTRACT,
    AccountOverride,
    BlockEnv,
    BuildLimits,
    BuiltBlock,
    ExecutionResult,
)
from chandlery.node.primitives.types import Address
from chandlery.node.upstream.state import LazyExecutor, RemoteStateSource

EIP7685_REQUEST_CONTRACTS = (
    WITHDRAWAL_REQUEST_CONTRACT,
    CONSOLIDATION_REQUEST_CONTRACT,
)
EIP7685_CONTRACT_STORAGE_SLOTS = range(4)


class LazyForkExecutor[SourceT: RemoteStateSource](LazyExecutor[SourceT]):
    """A `DevExecutor` that fetches missing state and retries."""

    def prefetch_accounts(self, accounts: Sequence[Address]) -> None:
        """Fetch `accounts` and the system contracts. Blocks on network I/O."""
        addresses = dict.fromkeys(
            (
                *accounts,
                BEACON_ROOTS_CONTRACT,
                BLOCK_HASH_HISTORY_CONTRACT,
                *EIP7685_REQUEST_CONTRACTS,
            )
        )
        slots = tuple(
            (contract, slot)
            for contract in EIP7685_REQUEST_CONTRACTS
            for slot in EIP7685_CONTRACT_STORAGE_SLOTS
        )
        self._fetch_missing_state(MissingRemoteState(tuple(addresses), slots))

    def build_without_fetch(
        self, number: int, timestamp: int, build: Callable[[], BuiltBlock]
    ) -> BuiltBlock | None:
        """Build a block without fetching; return None if state is missing."""
        self.prefill_system_contract_slots(number, timestamp)
        inline_result = self.try_without_fetch(build, self._discard_built_block)
        return inline_result[0] if inline_result else None

    def _discard_built_block(self, built: BuiltBlock) -> None:
        self._wrapped_executor.discard(built.execution_result.digest)

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> BuiltBlock:
        self.prefill_system_contract_slots(env.number, env.timestamp)
        return self.run_and_fetch_missing_state(
            lambda: self._wrapped_executor.build(parent, env, raws, limits),
            lambda: self.transactions_to_calls(raws),
            undo=self._discard_built_block,
        )

    def execute(self, block: bytes, time_ms: int | None = None) -> ExecutionResult:
        decoded = Block.decode(block)
        header = decoded.header
        self.prefill_system_contract_slots(header.number, header.timestamp)
        return self.run_and_fetch_missing_state(
            lambda: self._wrapped_executor.execute(block, time_ms),
            lambda: self.transactions_to_calls(decoded.transactions),
            undo=lambda executed: self._wrapped_executor.discard(executed.digest),
        )

    def edit(self, changes: Mapping[Address, AccountOverride]) -> None:
        view = self._wrapped_executor.view(self._wrapped_executor.head[1])

        def fetch_old_values() -> None:
            """Fetch the old account values, which are needed to undo the edit."""
            view.accounts(list(changes))
            for address, change in changes.items():
                for slot in change.state_diff:
                    view.slot(address, slot)

        self.run_and_fetch_missing_state(fetch_old_values)
        self._wrapped_executor.edit(changes)

    def dump(self) -> Any:
        """Return the accounts that have changed since the fork."""
        return self.run_and_fetch_missing_state(self._wrapped_executor.dump)
