"""Finds the storage behind a token's getter, to set balances and allowances."""

from chandlery.node.execution.executor import AccountOverride, BlockEnv, Call, StateView
from chandlery.node.primitives.types import ZERO_ADDRESS, Address

WORD_BITS = 256


def override_for_getter(
    view: StateView, env: BlockEnv, token: Address, calldata: bytes, value: int
) -> dict[Address, AccountOverride] | None:
    """Return the change to one slot after which a getter returns `value`, or None.

    Other variables that are packed into the slot keep their values. Blocks on a fork.
    """
    call = Call(ZERO_ADDRESS, token, calldata)
    expected = value.to_bytes(WORD_BITS // 8)
    result, touched = view.access_list(call, env, {})
    if result.output == expected:
        return {}
    difference = value - int.from_bytes(result.output)
    slots = [(address, slot) for address, slots in touched for slot in slots]
    for shift in range(0, WORD_BITS, 8):
        for address, slot in slots:
            word = view.slot(address, slot) + (difference << shift)
            if not 0 <= word < 2**WORD_BITS:
                continue
            change = {address: AccountOverride(state_diff={slot: word})}
            if view.call(call, env, change).output == expected:
                return change
    return None
