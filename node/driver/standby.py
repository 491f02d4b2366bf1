"""Lets validators whose votes a block does not need spare them.

Of four validators three decide. The fourth one's votes cost it two signatures and three
fsyncs, and wake each of the others twice, for nothing. So in round 0 every third
validator after the proposer, `faulty_max` in all, stands by: it executes the block, and
keeps its verdict from the engine. If a quorum's COMMITs come, it stores the block as
anyone does; if not, it votes after `DriverSettings.standby_ms`.

Neither the engine nor other nodes can tell it from a validator with a slower executor,
so nothing that is safe with those depends on this module.
"""

from dataclasses import replace

from chandlery.node.consensus.effects import ValidateBlock
from chandlery.node.consensus.events import BlockValidated
from chandlery.node.driver.context import Context

EVERY = 3
"""Proposers take turns, so nobody stands by for two blocks in a row."""
WAITS_PER_ROUND = 10
"""Where rounds are short, so is the wait."""
NEAR_MS = 4
"""To a validator and back. With a farther one all vote, and the quickest decide."""
MAX_SKIPPED = 63
"""Turns in which a validator votes at once after it had to step in: 1, 3, 7 and so on
while that goes on. A slow validator then costs few blocks the wait."""


class Standby:
    """Tells the engine verdicts on blocks, at once or when they are needed."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._alarm = context.alarm(self._step_in)
        self._held: BlockValidated | None = None
        self._to_skip = self._last_skipped = 0

    def tell(self, asked: ValidateBlock, verdict: BlockValidated) -> None:
        """The verdict on a block that was just executed."""
        context = self._context
        is_open = verdict.valid and not asked.certified and asked.round == 0
        if not (is_open and context.settings.standby_ms and self._is_spare()):
            context.post(verdict)
        elif self._to_skip:
            self._to_skip -= 1
            context.post(verdict)
        else:
            self._held = verdict
            most_ms = context.consensus.round_timeout_ms // WAITS_PER_ROUND
            self._alarm.set(context.now_ms + min(context.settings.standby_ms, most_ms))

    def on_head(self) -> None:
        """A block is final."""
        if self._held is not None:
            self._held = None
            self._alarm.set(None)
            self._last_skipped //= 2
            self._context.measures.standby["spared"] += 1

    def _step_in(self) -> None:
        context, verdict, self._held = self._context, self._held, None
        if verdict is not None:
            self._last_skipped = min(MAX_SKIPPED, 2 * self._last_skipped + 1)
            self._to_skip = self._last_skipped
            context.measures.standby["stepped_in"] += 1
            context.post(replace(verdict, at_ms=context.now_ms))

    def _is_spare(self) -> bool:
        """Whether it is this validator's turn, and all others are linked and near."""
        head, ports = self._context.head, self._context.ports
        validators, coinbase = head.validators, head.header.coinbase
        places = range(EVERY, len(validators), EVERY)
        spare = [validators.proposer(coinbase, place) for place in places]
        if ports.signer.address not in spare:
            return False
        trips_ms = [
            p.round_trip_ms for p in ports.network.peers() if p.address in validators
        ]
        near = sum(ms is not None and ms <= NEAR_MS for ms in trips_ms)
        return near == len(validators) - 1
