r"""Stateful tests that compare the deployed bytecode with the rules.

Each random operation must give the same result on both, and money must be conserved to
the wei after every step. At the end of a sequence, everyone withdraws what they are
owed, and the shop must be empty. The vectors define what the correct results are.

For a much longer run, with 40 steps per sequence and the total printed:

    SHOP_EXAMPLES=1400 pytest -s --timeout=0 --hypothesis-profile=fresh \
        tests/shop_contract/test_machine.py

SHOP_SHRINK=0 stops at the first failure, without shrinking it.
"""

import os
from dataclasses import dataclass, field, replace
from typing import Any

import pytest
from eth_utils.address import to_checksum_address
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
)

from chandlery.shop_contract.artifact import encode_call
from chandlery.shop_contract.conformance import ContractAdapter, ModelAdapter, OrderView
from chandlery.shop_contract.conformance.runner import run_setup_steps
from chandlery.shop_contract.rules import (
    Design,
    OrderAction,
    OrderRequest,
    Rejection,
    RejectionReason,
    ShopRole,
    Sku,
)
from chandlery.shop_contract.rules.catalogue import OptionKind
from tests.shop_contract.chain_shop import PURSE, opened_shop
from tests.shop_contract.hostile import Mode

DAY = 86_400
EXAMPLES = int(os.environ.get("SHOP_EXAMPLES", "20"))
PHASES = [phase for phase in Phase if phase is not Phase.explain]
if os.environ.get("SHOP_SHRINK") == "0":
    PHASES = [Phase.generate]
STEPS = int(os.environ.get("SHOP_STEPS", "40"))
LOOK_ROUND_EVERY = 8  # steps

PEOPLE = ("owner", "moulder", "courier", "alice", "bob", "hostile")
BUYERS = ("alice", "bob", "hostile", "owner")
KINDS = ((0, 0, 0), (0, 1, 1), (1, 0, 0))
ODD_KINDS = ((1, 1, 1), (2, 0, 0), (0, 0, 2), (0, 0, 256), (0, 256, 0), (256, 0, 0))
VERBS = ("cancel", "mould", "ship", "deliver", "refund", "expire", "release")
NEXT = {
    "paid": ("mould", "mould", "cancel", "refund", "expire"),
    "moulding": ("ship", "ship", "refund", "expire"),
    "shipped": ("deliver", "deliver", "refund", "expire", "release"),
}

people = st.sampled_from(PEOPLE)
buyers = st.sampled_from(BUYERS)
owners = st.sampled_from(("owner", "owner", "owner", *PEOPLE))
picks = st.integers(0, 10**6)
kinds = st.sampled_from(KINDS * 4 + ODD_KINDS)
quantities = st.integers(1, 12) | st.sampled_from(
    (0, 1000, 1001, 2**24 + 1, 2**256 - 1)
)
lengths = st.sampled_from((64, 64, 64, 0, 1, 512, 513))
references = st.integers(0, 60)


def wish_of(
    kind: tuple[int, ...], quantity: int, margin: int, number: int, length: int
) -> dict[str, Any]:
    return {
        "kind": kind,
        "quantity": quantity,
        "margin": margin,
        "reference": number.to_bytes(32, "big"),
        "delivery": b"\x5e" * length,
    }


wishes = st.builds(
    wish_of, kinds, quantities, st.sampled_from((0, 0, 0, 1, -1)), references, lengths
)
offsets = st.sampled_from((0, 0, 0, 0, 0, 1, -1))


@dataclass
class Known:
    """The contract's last observed state."""

    owed: dict[str, int] = field(default_factory=dict)
    shelf: dict[Design, Sku | None] = field(default_factory=dict)
    orders: dict[int, OrderView] = field(default_factory=dict)


class Taken:
    """A counter of the steps taken in all sequences."""

    steps = 0


class ShopMachine(RuleBasedStateMachine):
    @initialize()
    def open(self) -> None:
        self.chain = opened_shop()
        self.contract = ContractAdapter(self.chain)
        self.model = ModelAdapter(self.chain.now_s())
        self.rules = self.model.shop
        run_setup_steps(self.model)
        self.forced = 0
        self.steps = 0
        self.known = Known()
        for name in PEOPLE:
            self.chain.address(name)

    def both(self, operation: str, *arguments: Any) -> str | None:
        """Run an operation on the contract and the rules, asserting equal results."""
        answers = [
            getattr(shop, operation)(*arguments) for shop in (self.contract, self.model)
        ]
        assert answers[0] == answers[1], operation
        answer = answers[0]
        return str(answer.reason) if isinstance(answer, Rejection) else None

    # Customers

    @rule(who=buyers, several=st.lists(wishes, min_size=1, max_size=3), offset=offsets)
    def place(self, who: str, several: list[dict[str, Any]], offset: int) -> None:
        requests, due = [], 0
        for wish in several:
            design = Design(*wish["kind"])
            price = self.price_of(design)
            due += price * wish["quantity"]
            requests.append(
                OrderRequest(
                    design,
                    wish["quantity"],
                    max(price + wish["margin"], 0),
                    wish["reference"],
                    wish["delivery"],
                )
            )
        payment = max(due + offset, 0) if due < PURSE // 1000 else 0
        if len(requests) == 1:
            self.both("place", who, requests[0], payment)
        else:
            self.both("place_batch", who, requests, payment)

    def price_of(self, design: Design) -> int:
        sku = self.model.sku(design)
        return sku.price if sku else 0

    @rule(
        who=buyers,
        kind=st.sampled_from(KINDS[:2]),
        pick=picks,
        steps=st.integers(0, 3),
    )
    def buy(self, who: str, kind: tuple[int, ...], pick: int, steps: int) -> None:
        """Place a normal order and take it through its first steps."""
        wish = wish_of(kind, 1 + pick % 3, 0, 1000 + pick, 64)
        before = len(self.rules.orders)
        self.place(who, [wish], 0)
        for _ in range(steps * (len(self.rules.orders) - before)):
            self.move_on(-1, 0)

    @rule(who=people, verb=st.sampled_from(VERBS), pick=picks)
    def act(self, who: str, verb: str, pick: int) -> None:
        self.both("act", who, OrderAction(verb), pick % (len(self.rules.orders) + 2))

    @precondition(lambda self: self.waiting())
    @rule(pick=picks, choice=st.integers(0, 5))
    def move_on(self, pick: int, choice: int) -> None:
        """Take a plausible next step for an order that is not final."""
        waiting = self.waiting()
        number = waiting[pick % len(waiting)]
        order = self.rules.orders[number - 1]
        verbs = NEXT[order.status]
        verb = verbs[choice % len(verbs)]
        owner = self.rules.owner
        doers = {
            "mould": ("moulder",),
            "ship": ("courier",),
            "deliver": ("courier", order.buyer),
            "cancel": (order.buyer,),
            "expire": (order.buyer, owner),
        }.get(verb, (owner,))
        self.both("act", doers[choice % len(doers)], OrderAction(verb), number)

    def waiting(self) -> list[int]:
        return [n for n, order in enumerate(self.rules.orders, 1) if order.deadline_s]

    def is_owed(self, *names: str) -> bool:
        return any(self.model.owed(name) for name in names)

    @rule(who=people, pick=picks, length=lengths)
    def redirect(self, who: str, pick: int, length: int) -> None:
        number = pick % (len(self.rules.orders) + 1)
        self.both("redirect", who, number, b"\x77" * length)

    @rule(who=buyers, length=lengths)
    def set_profile(self, who: str, length: int) -> None:
        self.both("set_profile", who, b"\x88" * length)

    @precondition(lambda self: self.is_owed(*PEOPLE))
    @rule(who=people)
    def withdraw(self, who: str) -> None:
        self.chain.hostile.arm(Mode.ACCEPT)
        self.both("withdraw", who)

    @precondition(lambda self: self.is_owed("hostile"))
    @rule(mode=st.sampled_from((Mode.REFUSE, Mode.SHOUT)))
    def withdraw_and_refuse(self, mode: Mode) -> None:
        self.chain.hostile.arm(mode)
        assert self.contract.withdraw("hostile") == Rejection(
            RejectionReason.PAYMENT_FAILED
        )

    @precondition(lambda self: self.is_owed("hostile"))
    @rule(
        again=st.sampled_from(("withdraw", "cancel", "expire", "deliver")), pick=picks
    )
    def withdraw_and_reenter(self, again: str, pick: int) -> None:
        number = (pick % (len(self.rules.orders) + 1),) if again != "withdraw" else ()
        payload = encode_call(again, *number)
        self.chain.hostile.arm(Mode.REENTER, self.chain.shop, payload)
        before = self.chain.hostile.reentered()
        answer = self.both("withdraw", "hostile")
        times, successes = self.chain.hostile.reentered()
        assert times - before[0] == (answer is None)
        assert successes == 0

    # The owner

    @rule(
        who=owners,
        kind=kinds,
        price=st.integers(0, 5000) | st.just(2**96 - 1) | st.just(2**96),
    )
    def set_price(self, who: str, kind: tuple[int, ...], price: int) -> None:
        self.both("set_prices", who, [(Design(*kind), price)])

    @rule(
        who=owners,
        kind=kinds,
        change=st.integers(-20, 20)
        | st.sampled_from((2**32 - 1, -(2**255), 2**255 - 1)),
    )
    def adjust_stock(self, who: str, kind: tuple[int, ...], change: int) -> None:
        pairs = [((0, 0, 0), 1), (kind, change)]
        self.both("adjust_stock", who, [(Design(*k), c) for k, c in pairs])

    @rule(
        who=owners, kind=st.integers(0, 2), name=st.sampled_from(("wax", "", "n" * 33))
    )
    def add_option(self, who: str, kind: int, name: str) -> None:
        self.both("add_option", who, list(OptionKind)[kind], name)

    @rule(who=owners, what=st.integers(0, 4), other=people, on=st.booleans())
    def run_shop(self, who: str, what: int, other: str, on: bool) -> None:
        match what:
            case 0:
                self.both("set_paused", who, on)
            case 1 | 2:
                party = (ShopRole.MOULDER, ShopRole.COURIER)[what - 1]
                self.both("set_role", who, party, other, on)
            case 3:
                self.both("transfer_ownership", who, other)
            case _:
                heir = self.rules.pending_owner
                self.both("accept_ownership", heir if on and heir else who)

    @precondition(lambda self: self.rules.paused)
    @rule()
    def reopen(self) -> None:
        """Unpause the shop, since otherwise almost nothing would be sold."""
        self.both("set_paused", self.rules.owner, False)

    # The environment

    @rule(pick=picks, extra=st.sampled_from((0, 1, 30 * DAY, 30 * DAY + 1)))
    def wait(self, pick: int, extra: int) -> None:
        """Advance time to an order's deadline, just past it, or past the
        claim window.
        """
        now_s = self.rules.now_s
        dues = [o.deadline_s for o in self.rules.orders if o.deadline_s >= now_s]
        if dues:
            self._wait(dues[pick % len(dues)] + extra - now_s)

    def _wait(self, seconds: int) -> None:
        self.contract.wait(seconds)
        self.model.wait(seconds)

    @rule(amount=st.integers(1, 1000))
    def force_money_in(self, amount: int) -> None:
        """Self-destruct to the shop, which is the only way to force money on it."""
        code = b"\x73" + self.chain.shop + b"\xff"
        self.chain.evm.transact(self.chain.address("bob"), b"", code, amount)
        self.forced += amount

    # Invariants

    @invariant()
    def everything_is_as_told(self) -> None:
        """Check the totals and the changed state after every step, and all state at
        every eighth step.
        """
        Taken.steps += self.steps > 0
        self.look(everything=self.steps % LOOK_ROUND_EVERY == 0)
        self.steps += 1

    def look(self, everything: bool) -> None:
        self._look_at_money(everything)
        self._look_at_shelf(everything)
        self._look_at_orders(everything)

    def _look_at_money(self, everything: bool) -> None:
        assert self.chain.wealth() == PURSE * len(self.chain.funded)
        escrowed = self.contract.escrowed()
        assert escrowed == self.model.escrowed()
        for name in PEOPLE:
            owed = self.model.owed(name)
            if everything or owed != self.known.owed.get(name, 0):
                assert self.contract.owed(name) == owed
            self.known.owed[name] = owed
        owed_total = self.contract.call_view("owed_total")
        assert owed_total == sum(self.known.owed.values())
        balance = self.chain.evm.balance(self.chain.shop)
        assert escrowed + owed_total + self.forced == balance
        if everything:
            assert self.contract.call_view("liabilities") == escrowed + owed_total

    def _look_at_shelf(self, everything: bool) -> None:
        for design in (Design(*kind) for kind in KINDS):
            ruled = self.model.sku(design)
            assert ruled is not None
            assert ruled.stock >= 0
            if everything or ruled != self.known.shelf.get(design):
                assert self.contract.sku(design) == ruled
            self.known.shelf[design] = ruled

    def _look_at_orders(self, everything: bool) -> None:
        for number in range(1, len(self.rules.orders) + 1):
            ruled = self.model.order(number)
            if everything or ruled != self.known.orders.get(number):
                buyer = to_checksum_address(self.chain.address(ruled.buyer))
                assert self.contract.order(number) == replace(ruled, buyer=buyer)
            self.known.orders[number] = ruled

    def teardown(self) -> None:
        """Check that all funds can be withdrawn, whatever the final state."""
        if not hasattr(self, "rules"):
            return
        self.look(everything=True)
        self._wait(200 * DAY)
        for number, order in enumerate(self.rules.orders, 1):
            if order.deadline_s:
                who = order.buyer if number % 2 else self.rules.owner
                assert self.both("act", who, OrderAction.EXPIRE, number) is None
        if self.forced:
            data = encode_call("claim_surplus")
            assert self.chain.transact(self.rules.owner, data).success
        self.chain.hostile.arm(Mode.REFUSE)
        for name in PEOPLE:
            if self.contract.owed(name):
                # An account that cannot receive funds can withdraw to another one.
                friend = encode_call("withdraw", self.chain.address("alice"))
                assert self.chain.transact(name, friend).success
        assert self.chain.evm.balance(self.chain.shop) == 0
        assert self.contract.call_view("liabilities") == 0
        assert self.chain.wealth() == PURSE * len(self.chain.funded)


@pytest.mark.slow
class TestShopMachine(ShopMachine.TestCase):  # type: ignore[name-defined,misc]
    settings = settings(
        max_examples=EXAMPLES,
        stateful_step_count=STEPS,
        phases=PHASES,
        print_blob=True,
        suppress_health_check=list(HealthCheck),
    )

    @classmethod
    def tearDownClass(cls) -> None:
        print(f"the shop took {Taken.steps} random steps in {EXAMPLES} sequences")
