"""Finds the storage behind a token's getter, to set balances and allowances."""

from chandlery.node.execution.executor import AccountOverride, BlockEnv, Call, StateView
from chandlery.node.primitives.keccak import keccak256, to_checksum_address
from chandlery.node.primitives.types import ZERO_ADDRESS, Address

WORD_BITS = 256
SlotWrite = tuple[Address, int, int]
"""An address, one of its storage slots, and the slot's new word."""


class UnsupportedToken(Exception):
    """A token's balance or supply cannot be set by writing to its storage."""


def plan_balance_change(
    view: StateView,
    env: BlockEnv,
    token: Address,
    holder: Address,
    balance: int,
    adjust_supply: bool,
) -> list[SlotWrite]:
    """Return the writes that set an ERC-20 balance. Raises UnsupportedToken."""
    name = to_checksum_address(token)
    balance_of = keccak256(b"balanceOf(address)")[:4] + holder.rjust(32, b"\0")
    previous = view.call(Call(ZERO_ADDRESS, token, balance_of), env, {})
    if previous.error or not previous.output:
        raise UnsupportedToken(f"{name} is not an ERC-20 token: it has no balanceOf")
    changes = override_for_getter(view, env, token, balance_of, balance)
    if changes is None:
        raise UnsupportedToken(
            f"no storage slot of {name} can hold the balance {balance}: the amount is "
            "too large, or the token computes its balances"
        )
    total_supply = keccak256(b"totalSupply()")[:4]
    result, touched = view.access_list(Call(ZERO_ADDRESS, token, total_supply), env, {})
    # The supply of WETH, for example, is its ether balance and not a variable.
    is_stored = not result.error and any(slots for _, slots in touched)
    if not (adjust_supply and is_stored):
        return _slot_writes(changes)
    supply = _first_word(result.output) + balance - _first_word(previous.output)
    supply_changes = override_for_getter(view, env, token, total_supply, supply)
    if supply_changes is None:
        raise UnsupportedToken(
            f"the totalSupply of {name} cannot be set to {supply}: pass "
            "adjust_supply=False"
        )
    return _slot_writes(changes) + _slot_writes(supply_changes)


def _slot_writes(changes: dict[Address, AccountOverride]) -> list[SlotWrite]:
    return [
        (address, slot, word)
        for address, change in changes.items()
        for slot, word in change.state_diff.items()
    ]


def _first_word(output: bytes) -> int:
    """Decode a getter's result. The proxies of early Vyper releases pad it."""
    return int.from_bytes(output[: WORD_BITS // 8])


def override_for_getter(
    view: StateView, env: BlockEnv, token: Address, calldata: bytes, value: int
) -> dict[Address, AccountOverride] | None:
    """Return the change to one slot after which a getter returns `value`, or None.

    Other variables that are packed into the slot keep their values. Blocks on a fork.
    """
    if not 0 <= value < 2**WORD_BITS:
        return None
    call = Call(ZERO_ADDRESS, token, calldata)
    expected = value.to_bytes(WORD_BITS // 8)
    result, touched = view.access_list(call, env, {})
    if result.output.startswith(expected):
        return {}
    difference = value - _first_word(result.output)
    slots = [(address, slot) for address, slots in touched for slot in slots]
    for shift in range(0, WORD_BITS, 8):
        for address, slot in slots:
            word = view.slot(address, slot) + (difference << shift)
            if not 0 <= word < 2**WORD_BITS:
                continue
            change = {address: AccountOverride(state_diff={slot: word})}
            if view.call(call, env, change).output.startswith(expected):
                return change
    return None
