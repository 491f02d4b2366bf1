"""Finds the storage behind a token's getter, to set balances and allowances."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from chandlery.node.execution.executor import AccountOverride, BlockEnv, Call, StateView
from chandlery.node.primitives.keccak import keccak256, to_checksum_address
from chandlery.node.primitives.types import ZERO_ADDRESS, Address

WORD_BITS = 256
SlotWrite = tuple[Address, int, int]
"""An address, one of its storage slots, and the slot's new word."""
Slot = tuple[Address, int]
STRANGER = Address(keccak256(b"an address that holds no token")[-20:])
TOTAL_SUPPLY_CALLDATA = keccak256(b"totalSupply()")[:4]
FUNDED_READ_GAS = 200_000
"""Ends a read that takes an invented word for the length of an array. On a fork, every
item would cost a request.
"""


class UnsupportedToken(Exception):
    """A token's balance or supply cannot be set by writing to its storage."""


def plan_balance_change(
    view: StateView,
    env: BlockEnv,
    token: Address,
    holder: Address,
    balance: int,
    adjust_supply: bool,
    other_holders: Collection[Address] = (),
) -> list[SlotWrite]:
    """Return the writes that set an ERC-20 balance. Raises UnsupportedToken.

    Together, the writes give the balance and the expected supply. They leave alone
    every slot that the balance of `other_holders`, or of an arbitrary holder, reads.
    """
    name = to_checksum_address(token)
    original = _TokenState(view, env, token, {})
    balance_of = _balance_of(holder)
    if (previous := original.read(balance_of)) is None:
        raise UnsupportedToken(f"{name} is not an ERC-20 token: it has no balanceOf")
    shared = _slots_of_other_holders(original, holder, other_holders)
    dealt = original.with_result(balance_of, balance, shared)
    if dealt is None:
        raise UnsupportedToken(
            f"no storage slot of {name} can hold the balance {balance}: the amount is "
            "too large, or the token computes its balances"
        )
    supply = original.read(TOTAL_SUPPLY_CALLDATA)
    # The supply of WETH, for example, is its ether balance and not a variable.
    if supply is None or not original.slots_read_by(TOTAL_SUPPLY_CALLDATA):
        return dealt.writes()
    if not adjust_supply:
        if dealt.read(TOTAL_SUPPLY_CALLDATA) != supply:
            raise UnsupportedToken(
                f"the totalSupply of {name} depends on this balance, so it cannot "
                "stay unchanged"
            )
        return dealt.writes()
    supply += balance - previous
    # Other balances are computed from the same slots as this one.
    shared.update(original.slots_read_by(balance_of), dealt.slots_read_by(balance_of))
    dealt = dealt.with_result(TOTAL_SUPPLY_CALLDATA, supply, shared)
    if dealt is None or dealt.read(balance_of) != balance:
        raise UnsupportedToken(
            f"the totalSupply of {name} cannot be set to {supply}: it does not fit, or "
            "balances depend on it; pass adjust_supply=False to leave it unchanged"
        )
    return dealt.writes()


def override_for_getter(
    view: StateView, env: BlockEnv, token: Address, calldata: bytes, value: int
) -> dict[Address, AccountOverride] | None:
    """Return the change to one slot after which a getter returns `value`, or None.

    Other variables that are packed into the slot keep their values. Blocks on a fork.
    """
    original = _TokenState(view, env, token, {})
    shared: Collection[Slot] = ()
    holder = Address(calldata[-20:])
    if calldata == _balance_of(holder):
        shared = _slots_of_other_holders(original, holder, ())
    changed = original.with_result(calldata, value, shared)
    return None if changed is None else changed.overrides()


def _balance_of(holder: Address) -> bytes:
    return keccak256(b"balanceOf(address)")[:4] + holder.rjust(32, b"\0")


def _slots_of_other_holders(
    state: _TokenState, holder: Address, others: Collection[Address]
) -> set[Slot]:
    """Return the slots that other balances depend on, such as the price of a share.

    A token's holders cannot be listed, so a stranger stands in for the unknown ones.
    """
    strangers_slots = state.slots_read_by(_balance_of(STRANGER))
    holders_slots = state.slots_read_by(_balance_of(holder))
    slots = {*strangers_slots}
    own_slots = slots.difference(holders_slots)
    # A token may skip its computation for an account that holds nothing, so give the
    # stranger something: one unit, or what the holder has if that takes more slots.
    words = {1}
    if len(holders_slots) > len(strangers_slots):
        words |= {state.view.slot(*slot) for slot in {*holders_slots} - slots}

    def read_if_funded(word: int) -> set[Slot]:
        funded = state.with_words(dict.fromkeys(own_slots, word % 2**WORD_BITS))
        return {*funded.slots_read_by(_balance_of(STRANGER), FUNDED_READ_GAS)}

    for word in words:
        # If the word is an index, the slot to which it leads is not shared.
        slots |= read_if_funded(word) & read_if_funded(word + 1)
    for other in {*others, state.token} - {holder}:
        slots.update(state.slots_read_by(_balance_of(other)))
    return slots


@dataclass(frozen=True)
class _TokenState:
    """A token as it would be if some storage slots had other words."""

    view: StateView
    env: BlockEnv
    token: Address
    words: Mapping[Slot, int]

    def writes(self) -> list[SlotWrite]:
        return [(address, slot, word) for (address, slot), word in self.words.items()]

    def overrides(self) -> dict[Address, AccountOverride]:
        diffs: dict[Address, dict[int, int]] = {}
        for address, slot, word in self.writes():
            diffs.setdefault(address, {})[slot] = word
        return {
            address: AccountOverride(state_diff=diff) for address, diff in diffs.items()
        }

    def read(self, calldata: bytes) -> int | None:
        """Return a getter's result, or None if it fails."""
        call = Call(ZERO_ADDRESS, self.token, calldata)
        result = self.view.call(call, self.env, self.overrides())
        if result.error or len(result.output) < WORD_BITS // 8:
            return None
        # The proxies of early Vyper releases pad the result.
        return int.from_bytes(result.output[: WORD_BITS // 8])

    def slots_read_by(self, calldata: bytes, gas: int | None = None) -> list[Slot]:
        call = Call(ZERO_ADDRESS, self.token, calldata)
        if gas is not None:
            call = replace(call, gas=gas)
        _, touched = self.view.access_list(call, self.env, self.overrides())
        return [(address, slot) for address, slots in touched for slot in slots]

    def with_words(self, words: Mapping[Slot, int]) -> _TokenState:
        return replace(self, words={**self.words, **words})

    def with_result(
        self, calldata: bytes, value: int, protected: Collection[Slot]
    ) -> _TokenState | None:
        """Change one unprotected slot so that a getter returns `value`, if possible."""
        current = self.read(calldata)
        if current is None or not 0 <= value < 2**WORD_BITS:
            return None
        if current == value:
            return self
        candidates = {
            slot: self.words.get(slot, self.view.slot(*slot))
            for slot in self.slots_read_by(calldata)
            if slot not in protected
        }
        for shift in range(0, WORD_BITS, 8):
            for slot, old_word in candidates.items():
                word = old_word + ((value - current) << shift)
                if 0 <= word < 2**WORD_BITS:
                    changed = self.with_words({slot: word})
                    if changed.read(calldata) == value:
                        return changed
        return None
