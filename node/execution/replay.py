"""The state in the middle of a block, for calls that are traced there."""

from collections.abc import Mapping
from typing import Any

from chandlery.node.chain.block import PARENT_BEACON_BLOCK_ROOT, Block, Header
from chandlery.node.execution.executor import (
    BEACON_ROOTS_CONTRACT,
    BLOCK_HASH_HISTORY_CONTRACT,
    TOUCHED_STATE_TRACER,
    AccountOverride,
    BlockEnv,
    StateOverrides,
    StateView,
    TracerConfig,
    WritableStateCopy,
)
from chandlery.node.primitives.types import Address

HISTORY_RING_BUFFER_SLOTS = 8_191
"""The length of the ring buffers of the system contracts (EIP-2935 and EIP-4788)."""


def state_before_transaction(
    parent: StateView, block: Block, index: int, env: BlockEnv
) -> WritableStateCopy:
    """Return a writable copy of the state just before transaction `index` of `block`.

    `parent` is the state after the parent block. Calls on the copy see `env`, which may
    differ from the block's own environment. The earlier transactions therefore run in
    their real block, and only their changes are applied to the copy. Raises TraceError
    and BlockInvalid.
    """
    block_prefix = Block(block.header, block.transactions[:index])
    scratch = parent.scratch(env)
    scratch.edit(_system_call_state_changes(parent, block.header))
    for touched in parent.trace_block(
        block_prefix.encode(), TracerConfig(TOUCHED_STATE_TRACER)
    ):
        scratch.edit(_touched_state_to_overrides(touched["accounts"]))
    return scratch


def _system_call_state_changes(parent: StateView, header: Header) -> StateOverrides:
    """Return the changes of the system calls that precede a block's transactions."""
    env = BlockEnv.from_header(header)
    scratch = parent.scratch(env)
    scratch.begin_block(env, header.parent_hash, PARENT_BEACON_BLOCK_ROOT)
    ring_index = header.timestamp % HISTORY_RING_BUFFER_SLOTS
    written_slots = {
        BEACON_ROOTS_CONTRACT: (ring_index, ring_index + HISTORY_RING_BUFFER_SLOTS),
        BLOCK_HASH_HISTORY_CONTRACT: ((header.number - 1) % HISTORY_RING_BUFFER_SLOTS,),
    }
    return {
        address: AccountOverride(
            state_diff={slot: scratch.slot(address, slot) for slot in slots}
        )
        for address, slots in written_slots.items()
        if scratch.code(address)
    }


def _touched_state_to_overrides(accounts: Mapping[str, Any]) -> StateOverrides:
    """Convert one transaction's output of TOUCHED_STATE_TRACER to state overrides."""
    changes = {}
    for address_hex, entry in accounts.items():
        address, before, after = (
            bytes.fromhex(address_hex[2:]),
            entry["before"],
            entry["after"],
        )
        slots = {
            int(slot, 16): int(new, 16)
            for slot, (old, new) in entry["slots"].items()
            if old != new
        }
        if after is None:
            if any(value not in ("0x", "0x0") for value in before.values()):
                changes[Address(address)] = AccountOverride(0, 0, b"", state={})
        elif after != before or slots:
            has_new_code = after["code"] != before["code"]
            changes[Address(address)] = AccountOverride(
                balance=int(after["balance"], 16),
                nonce=int(after["nonce"], 16),
                code=bytes.fromhex(after["code"][2:]) if has_new_code else None,
                state_diff=slots,
            )
    return changes
