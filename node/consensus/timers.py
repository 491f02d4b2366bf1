"""The engine's timeouts: for the start of a height, for rounds and for retransmission.

Round timeouts double from round to round, up to a cap. The number of doublings is
limited before the shift, because a timeout that overflowed would expire immediately and
cause a storm of ROUND_CHANGEs.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.chain.validators import ValidatorSet
from chandlery.node.primitives.types import Address

ON_DEMAND_BLOCK_INTERVAL_MS = 100
"""The `min_block_interval_ms` that selects on-demand blocks where `gathering_ms` is not
zero, as in networks created by earlier releases or by `genesis agree`.
"""
MIN_PROPOSAL_WAIT_MS = 140
"""Minimum time to wait for a PROPOSAL on a chain without a gathering delay."""
MAX_MISSED_PROPOSER_TURNS = 3
"""Maximum number of times that the timeout for a PROPOSAL is halved. It is halved once
for each turn that the proposer has recently missed.
"""
OFFLINE_PROPOSER_GRACE_MS = 25
"""Safety margin in the timeout for a PROPOSAL from a validator that seems to be
offline. The timeout is this margin plus 1.5 times the longest observed wait for a
PROPOSAL.
"""
MAX_BLOCK_SIZE_HALVINGS = 4
"""Maximum number of times that a new block's gas, size and build time limits are
halved. The smallest limits are therefore a sixteenth of the normal ones.
"""
ROUND_TIMEOUTS_UNTIL_OFFLINE = 2
"""A validator is considered live for this number of round timeouts after its last
message.
"""
RESENDS_PER_ROUND_TIMEOUT = 2
ABANDONED_ROUND_TIMEOUT_DIVISOR = 4
"""Divisor that shortens the timeout of a round that can no longer get a quorum. That
happens when too many validators have moved on to later rounds.
"""
MAX_ROUNDS_SKIPPED_PER_TIMEOUT = 1_000
"""Maximum number of rounds that a validator skips after one timeout. The limit stops a
Byzantine validator from leading the others to the largest possible round number.
"""
FAILED_ROTATIONS_BEFORE_ROUND_SKIP = 2
"""A validator jumps to the highest round of any live validator after this number of
failed proposer rotations. A rotation is one round per validator. Only rounds that
failed although a quorum was live are counted.
"""


@dataclass(frozen=True, slots=True)
class EngineConfig:
    """The engine's settings. The timer values come from the genesis file."""

    own: Address | None
    """This node's validator address, or None for an observer."""
    gathering_ms: int = 40
    min_block_interval_ms: int = 100
    empty_block_period_ms: int = 5_000
    round_timeout_ms: int = 2_000
    round_timeout_cap_factor: int = 8
    proposal_floor_ms: int = 0
    """Minimum time to wait for a PROPOSAL in round 0.

    Normally `gathering_ms` and `min_block_interval_ms` provide this minimum. On a
    chain that produces blocks on demand, this field takes their place.
    """

    @classmethod
    def from_consensus_config(
        cls, own: Address | None, consensus: ConsensusConfig
    ) -> EngineConfig:
        """Return the engine settings for a chain's consensus configuration."""
        return cls(
            own=own,
            gathering_ms=consensus.gathering_ms,
            min_block_interval_ms=consensus.min_block_interval_ms,
            empty_block_period_ms=consensus.empty_block_period_ms,
            round_timeout_ms=consensus.round_timeout_ms,
            round_timeout_cap_factor=consensus.round_timeout_cap_factor,
        )

    @classmethod
    # The result is cached because this method is called at every height.
    @lru_cache(16)
    def for_on_demand_blocks(
        cls, own: Address | None, consensus: ConsensusConfig
    ) -> EngineConfig:
        """Return the engine settings for a chain, adjusted for on-demand block
        production.

        On such a chain, the engine starts a block as soon as it is told that
        transactions are pending and the minimum block interval has passed. Batching is
        left to `node.driver.pacing`, which delays telling the engine.
        """
        config = cls.from_consensus_config(own, consensus)
        if not produces_blocks_on_demand(consensus):
            return config
        if not consensus.gathering_ms:
            return replace(config, proposal_floor_ms=MIN_PROPOSAL_WAIT_MS)
        return replace(
            config,
            gathering_ms=0,
            min_block_interval_ms=0,
            proposal_floor_ms=config.gathering_ms + config.min_block_interval_ms,
        )

    def round_timeout_with_backoff_ms(self, doublings: int) -> int:
        """Return the base round timeout doubled `doublings` times, up to the cap."""
        factor = self.round_timeout_cap_factor
        if doublings >= factor.bit_length():
            return self.round_timeout_ms * factor
        return self.round_timeout_ms * min(1 << doublings, factor)

    def proposal_timeout_ms(self, missed_turns: int, patience: int = 0) -> int:
        """Return how long round 0 waits for its PROPOSAL.

        Once the PROPOSAL arrives, the round timer restarts with the full timeout.
        """
        linger_ms = self.gathering_ms + self.min_block_interval_ms
        floor_ms = max(self.proposal_floor_ms, linger_ms)
        full_ms = self.round_timeout_with_backoff_ms(patience)
        short_ms = full_ms >> min(missed_turns, MAX_MISSED_PROPOSER_TURNS)
        return min(full_ms, max(short_ms, floor_ms))

    def timeout_doublings_needed(self, needed_ms: int) -> int:
        """Return how many times to double the round timeouts after a slow block.

        `needed_ms` is the time that the last block took from its PROPOSAL to finality.
        The base timeout is doubled until it is at least twice that time, or reaches the
        maximum round timeout.
        """
        doublings = 0
        while self.round_timeout_with_backoff_ms(doublings) < min(
            2 * needed_ms, self.max_round_timeout_ms
        ):
            doublings += 1
        return doublings

    @property
    def max_round_timeout_ms(self) -> int:
        """The maximum round timeout."""
        return self.round_timeout_ms * self.round_timeout_cap_factor

    @property
    def message_resend_interval_ms(self) -> int:
        """The interval between retransmissions of a stalled round's messages."""
        return max(1, self.round_timeout_ms // RESENDS_PER_ROUND_TIMEOUT)

    @property
    def validator_liveness_window_ms(self) -> int:
        """The time for which a validator is considered live after its last message."""
        return self.round_timeout_ms * ROUND_TIMEOUTS_UNTIL_OFFLINE


def produces_blocks_on_demand(consensus: ConsensusConfig) -> bool:
    """Return whether the chain produces blocks on demand, without a fixed delay after
    the first transaction.
    """
    is_legacy = consensus.min_block_interval_ms == ON_DEMAND_BLOCK_INTERVAL_MS
    return is_legacy or not consensus.gathering_ms


def count_missed_proposer_turns(
    recent_coinbases: Sequence[Address], validators: ValidatorSet, proposer: Address
) -> int:
    """Return how many consecutive recent turns the validator `proposer` has missed.

    A validator has a turn when it is first in line to propose a block. It misses the
    turn if another validator's block becomes final. The count stops at
    MAX_MISSED_PROPOSER_TURNS. `recent_coinbases` lists the proposers of recent blocks,
    oldest first.
    """
    missed_turns = 0
    for position in range(len(recent_coinbases) - 1, 0, -1):
        if missed_turns == MAX_MISSED_PROPOSER_TURNS:
            break
        if validators.proposer(recent_coinbases[position - 1], 0) != proposer:
            continue
        if recent_coinbases[position] == proposer:
            break
        missed_turns += 1
    return missed_turns


class ProposerTimeouts:
    """Chooses how long to wait for each validator's PROPOSAL in round 0.

    A validator that missed its turn to propose and has sent nothing since is presumed
    to be offline. It gets only a little more time than the other validators have needed
    to propose. It gets the full timeout again once it resumes sending messages.

    If a validator is online but misses turns anyway, each missed turn halves its
    timeout. The timeout stays above the duration of the last block, because a PROPOSAL
    crosses the same links as the votes.
    """

    def __init__(self) -> None:
        self._proposal_delays_ms: dict[Address, int] = {}
        """The delay from the start of round 0 to the PROPOSAL, by proposer."""
        self._last_signed_height_by_validator: dict[Address, int] = {}
        """The latest height at which each validator signed a message."""
        self._last_missed_height_by_proposer: dict[Address, int] = {}
        """The latest height at which each validator missed its turn to propose a block.
        """
        self._turns_missed_while_online: dict[Address, int] = {}
        """For each validator, how many times in a row it failed to propose a block
        despite being online.
        """

    def on_validator_signed(self, author: Address, height: int) -> None:
        """Record that the validator `author` signed a message at `height`. Votes that
        arrived too late to be counted are recorded too.
        """
        self._last_signed_height_by_validator[author] = max(
            height, self._last_signed_height_by_validator.get(author, 0)
        )

    def on_proposer_turn_completed(
        self, proposer: Address, took_ms: int | None
    ) -> None:
        """Record that the round 0 block of `proposer` became final.

        `took_ms` is the time from the start of round 0 on this node to the arrival of
        the PROPOSAL. It is None if the PROPOSAL arrived before the round started here.
        """
        self._turns_missed_while_online.pop(proposer, None)
        if took_ms is not None:
            floor_ms = self._proposal_delays_ms.get(proposer, 0) * 7 // 8
            self._proposal_delays_ms[proposer] = max(floor_ms, took_ms)

    def on_proposer_turn_missed(self, proposer: Address, height: int) -> None:
        """Record that `proposer` missed its turn at `height`."""
        self._last_missed_height_by_proposer[proposer] = height
        self._proposal_delays_ms[proposer] = (
            self._proposal_delays_ms.get(proposer, 0) // 2
        )
        if self._last_signed_height_by_validator.get(proposer, 0) >= height:
            self._turns_missed_while_online[proposer] = (
                self._turns_missed_while_online.get(proposer, 0) + 1
            )

    def forget_former_validators(self, validators: ValidatorSet) -> None:
        """Forget every address that is not in `validators`."""
        for table in (
            self._proposal_delays_ms,
            self._last_signed_height_by_validator,
            self._last_missed_height_by_proposer,
            self._turns_missed_while_online,
        ):
            for address in [a for a in table if a not in validators.members]:
                del table[address]

    def proposal_wait_ms(
        self,
        config: EngineConfig,
        proposer: Address,
        missed: int,
        patience: int,
        block_duration_ms: int = 0,
    ) -> int:
        """Return how many milliseconds to wait for the PROPOSAL of `proposer` in round
        0.

        `missed` is the number of turns in a row that this proposer has recently missed.
        `block_duration_ms` is the time from the last block's PROPOSAL to its finality.
        """
        full_ms = config.proposal_timeout_ms(0, patience)
        longest_ms = max(self._proposal_delays_ms.values(), default=0)
        shortened_ms = min(full_ms, 3 * longest_ms // 2 + OFFLINE_PROPOSER_GRACE_MS)
        if not missed:
            return full_ms
        signed_height = self._last_signed_height_by_validator.get(proposer, -1)
        missed_height = self._last_missed_height_by_proposer.get(proposer, 0)
        if signed_height >= missed_height:
            shortened_ms = max(shortened_ms, min(full_ms, 2 * block_duration_ms))
        if signed_height > missed_height:
            missed = self._turns_missed_while_online.get(proposer, 0)
        elif longest_ms:
            return shortened_ms
        return max(shortened_ms, config.proposal_timeout_ms(missed, patience))


def times_to_halve_block_limits(round_: int, missed: int) -> int:
    """Return how many times to halve the gas, size and build time limits of a new
    block.

    In round 0, the limits are halved once for each recently missed turn of the
    proposer. Such a proposer gets a shorter timeout, so it must build its block faster.
    From round 2 on, the limits are halved in every round, in case the earlier blocks
    were too large.
    """
    return min(missed if round_ == 0 else round_ - 1, MAX_BLOCK_SIZE_HALVINGS)
