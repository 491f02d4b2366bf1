"""The engine's timeouts: for the start of a height, for rounds, for resending.

Round timeouts double from round to round up to a cap. The number of doublings is
limited before shifting, because an overflowing timeout would expire at once and cause a
storm of ROUND_CHANGEs.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.chain.validators import ValidatorSet
from chandlery.node.primitives.types import Address

UNCHOSEN_INTERVAL_MS = 100
"""The time between blocks of a chain whose founders and voters chose none."""
MAX_MISSED_TURNS = 3
"""The wait for a proposer that missed its last turns is halved at most so often."""
PROMPT_MARGIN_MS = 25
"""What a silent proposer gets beyond one and a half times the wait for the others."""
MAX_HALVINGS = 4
"""How small blocks of later rounds become: a sixteenth."""
ALIVE_TIMEOUTS = 2
"""A validator heard within so many round timeouts counts as present."""
RESENDS_PER_TIMEOUT = 2
HASTE = 4
"""A round that needs validators above it has this part of its time left."""
MAX_ROUNDS_A_STEP = 1_000
"""How far one timeout may move up to validators ahead: a liar's claim of a round near
the end of its range must not carry others there."""
TURNS_IN_VAIN = 2
"""So often everybody may propose in vain before validators move up to the foremost."""


@dataclass(frozen=True, slots=True)
class EngineConfig:
    """What the engine is told at start; the timers are those of the genesis file."""

    own: Address | None
    """This node's validator; None for an observer."""
    gathering_ms: int = 40
    min_block_interval_ms: int = 100
    empty_block_period_ms: int = 5_000
    round_timeout_ms: int = 2_000
    round_timeout_cap_factor: int = 8
    proposal_floor_ms: int = 0
    """Round 0 waits at least so long for its PROPOSAL, also where the driver decides
    when it begins."""

    @classmethod
    def of(cls, own: Address | None, consensus: ConsensusConfig) -> "EngineConfig":
        """The engine's part of the genesis configuration."""
        return cls(
            own=own,
            gathering_ms=consensus.gathering_ms,
            min_block_interval_ms=consensus.min_block_interval_ms,
            empty_block_period_ms=consensus.empty_block_period_ms,
            round_timeout_ms=consensus.round_timeout_ms,
            round_timeout_cap_factor=consensus.round_timeout_cap_factor,
        )

    @classmethod
    @lru_cache(16)  # asked at every height
    def following_need(
        cls, own: Address | None, consensus: ConsensusConfig
    ) -> "EngineConfig":
        """As `of`; but where nobody chose the time between blocks, round 0 begins as
        soon as the engine hears of transactions: its driver knows what they need."""
        config = cls.of(own, consensus)
        if not follows_need(consensus):
            return config
        return replace(
            config,
            gathering_ms=0,
            min_block_interval_ms=0,
            proposal_floor_ms=config.gathering_ms + config.min_block_interval_ms,
        )

    def timeout_ms(self, doublings: int) -> int:
        """The base timeout, doubled so often, never above the cap."""
        factor = self.round_timeout_cap_factor
        if doublings >= factor.bit_length():
            return self.round_timeout_ms * factor
        return self.round_timeout_ms * min(1 << doublings, factor)

    def proposal_timeout_ms(self, missed_turns: int, patience: int = 0) -> int:
        """How long round 0 waits for the PROPOSAL; from there on the timer is full."""
        gathered_ms = self.gathering_ms + self.min_block_interval_ms
        floor_ms = max(self.proposal_floor_ms, gathered_ms)
        full_ms = self.timeout_ms(patience)
        short_ms = full_ms >> min(missed_turns, MAX_MISSED_TURNS)
        return min(full_ms, max(short_ms, floor_ms))

    def patience_after(self, needed_ms: int) -> int:
        """How often to double the timers after a block that needed so long from its
        PROPOSAL to being final: its like shall fit in twice over."""
        doublings = 0
        while self.timeout_ms(doublings) < min(2 * needed_ms, self.timeout_cap_ms):
            doublings += 1
        return doublings

    @property
    def timeout_cap_ms(self) -> int:
        """No round waits longer."""
        return self.round_timeout_ms * self.round_timeout_cap_factor

    @property
    def resend_ms(self) -> int:
        """From one sending of a waiting round's messages to the next."""
        return max(1, self.round_timeout_ms // RESENDS_PER_TIMEOUT)

    @property
    def alive_ms(self) -> int:
        """For how long a validator that was heard counts as present."""
        return self.round_timeout_ms * ALIVE_TIMEOUTS


def follows_need(consensus: ConsensusConfig) -> bool:
    """True if neither founders nor voters chose the time between blocks."""
    return consensus.min_block_interval_ms == UNCHOSEN_INTERVAL_MS


def missed_turns(
    recent_coinbases: Sequence[Address], validators: ValidatorSet, proposer: Address
) -> int:
    """How many of its newest turns in a row this proposer let pass.

    A turn is a height whose round 0 was its own; passed, when another's block became
    final there. Counted up to MAX_MISSED_TURNS; the coinbases are oldest first.
    """
    missed = 0
    for position in range(len(recent_coinbases) - 1, 0, -1):
        if missed == MAX_MISSED_TURNS:
            break
        if validators.proposer(recent_coinbases[position - 1], 0) != proposer:
            continue
        if recent_coinbases[position] == proposer:
            break
        missed += 1
    return missed


class Turns:
    """How long to wait for a proposer in round 0, by what this validator saw of earlier
    turns.

    Whoever let a turn pass and took no part since is taken for dead: it gets what the
    PROPOSALs of the others took to come here, way and work together, and some more. If
    it takes part again, it has the full time in its next turn. One that is there and
    lets turns pass gets half the time after each.
    """

    def __init__(self) -> None:
        """Nothing seen."""
        self._took_ms: dict[Address, int] = {}
        """From the beginning of a round 0 to its PROPOSAL, by proposer."""
        self._signed_at: dict[Address, int] = {}
        """The newest height that each validator signed something for."""
        self._passed: dict[Address, int] = {}
        """The newest turn that each let pass."""
        self._ignored: dict[Address, int] = {}
        """Turns in a row that each let pass although it was there."""

    def on_signed(self, author: Address, height: int) -> None:
        """A validator is there, perhaps too late to be counted."""
        self._signed_at[author] = max(height, self._signed_at.get(author, 0))

    def on_taken(self, proposer: Address, took_ms: int | None) -> None:
        """Its block of round 0 is final; the PROPOSAL came so long after the round
        began here, if it did before."""
        self._ignored.pop(proposer, None)
        if took_ms is not None:
            least_ms = self._took_ms.get(proposer, 0) * 7 // 8
            self._took_ms[proposer] = max(least_ms, took_ms)

    def on_passed(self, proposer: Address, height: int) -> None:
        """Another's block became final in its turn."""
        self._passed[proposer] = height
        self._took_ms[proposer] = self._took_ms.get(proposer, 0) // 2
        if self._signed_at.get(proposer, 0) >= height:
            self._ignored[proposer] = self._ignored.get(proposer, 0) + 1

    def keep(self, validators: ValidatorSet) -> None:
        """Forget all others."""
        for known in (self._took_ms, self._signed_at, self._passed, self._ignored):
            for address in [a for a in known if a not in validators.members]:
                del known[address]

    def wait_ms(
        self, config: EngineConfig, proposer: Address, missed: int, patience: int
    ) -> int:
        """How long round 0 waits for the PROPOSAL of who `missed` its newest turns."""
        full_ms = config.proposal_timeout_ms(0, patience)
        longest_ms = max(self._took_ms.values(), default=0)
        prompt_ms = min(full_ms, 3 * longest_ms // 2 + PROMPT_MARGIN_MS)
        if not missed:
            return full_ms
        if self._signed_at.get(proposer, 0) > self._passed.get(proposer, 0):
            missed = self._ignored.get(proposer, 0)
        elif longest_ms:
            return prompt_ms
        return max(prompt_ms, config.proposal_timeout_ms(missed, patience))


def block_halvings(round_: int, missed: int) -> int:
    """How often to halve the limits of a fresh block.

    Round 0 of a proposer whose turn is expected to be short, and rounds after the
    first change: what did not get through must become smaller.
    """
    return min(missed if round_ == 0 else round_ - 1, MAX_HALVINGS)
