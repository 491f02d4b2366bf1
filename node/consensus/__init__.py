"""QBFT consensus as a pure state machine: `Engine.step(event)` returns effects.

The reference is the QBFT specification of the Enterprise Ethereum Alliance (its Dafny
model). This implementation differs from it as follows:

1. The f+1 rule jumps to the (f+1)-th largest of the other validators' latest rounds,
   not to the smallest higher round, so one Byzantine validator cannot hold the target
   down. Any message counts toward a validator's latest round, not only a ROUND_CHANGE.
2. Round timeouts are capped, and the messages of a stalled round are retransmitted. In
   the model, timeouts double without limit and the network loses no messages.
3. The round timer restarts once a quorum is present in the round. Only failed rounds
   that had a quorum double the timeout, and it is not doubled for an absent proposer.
   After an outage, a missing proposer therefore costs the base timeout, not the cap.
   A PROPOSAL also restarts the timer. All timeouts double from block to block until
   they are twice the time that the last block took; otherwise every round would fail
   on an overloaded machine.
4. If a quorum is possible only with validators in later rounds, a round that times out
   jumps to their round (`Rounds._next_round`), and a round without a PROPOSAL times
   out early. The f+1 rule does not cover this case: a single validator may have gone
   through forty rounds alone. Jumps are bounded and happen only on a timeout. A
   Byzantine validator could use them to lure one validator ahead and then attend the
   other validators' rounds without voting. After two failed proposer rotations,
   validators therefore jump to the highest round of any live validator; with capped
   timeouts they would never catch up otherwise. For the same reason, such a round
   lasts at most three quarters of the cap, even if it has a PROPOSAL.
5. A block is identified by its hash alone, which covers neither the round nor the
   seals, so a block that is proposed again keeps its hash and coinbase. The coinbase
   rule replaces the model's check of the proposer field in the block.
6. The safety log (`safety`) prevents conflicting signatures even across a crash, which
   the model does not consider. A ROUND_CHANGE carries the prepared certificate from
   before the crash. A COMMIT is sent only after the block body is durable.
7. A ROUND_CHANGE carries no block. The next proposer fetches the block by its digest.
8. Stored COMMITs of every round count, not only those of the current round. A node
   fetches and commits a decided block even if it did not vote for it.
9. Round 0 begins when a transaction arrives or the empty block period ends. Its
   timeout is shorter if the proposer missed its recent turns.
10. Message storage is bounded (`round_state`). If a validator sends two conflicting
    messages, the first counts and both are kept as evidence.
11. The network need not be a full mesh. Each message is relayed once to the peers that
    have no link to its author (`round_state.Relay`), even by a node that has already
    left the message's round.
"""

from chandlery.node.consensus.engine import Engine, EngineStatus
from chandlery.node.consensus.timers import EngineConfig

__all__ = ["Engine", "EngineConfig", "EngineStatus"]
