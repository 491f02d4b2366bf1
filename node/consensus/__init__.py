"""QBFT consensus as a pure state machine: `QbftEngine.step(event)` returns effects.

The reference is the QBFT specification of the Enterprise Ethereum Alliance (its Dafny
model). This implementation differs from it as follows:

1. A validator jumps to a later round once f+1 other validators have reached it (the
   f+1 rule; f is the number of tolerated faults). Here it jumps to the highest such
   round. The model jumps to the lowest, which lets one Byzantine validator hold the
   others back. Any message shows a validator's round, not only a ROUND_CHANGE.
2. Round timeouts are capped, and the messages of a stalled round are retransmitted. In
   the model, timeouts double without limit and the network loses no messages. The
   driver extends a round beyond the cap for a heavy transaction (`node.driver.heavy`).
3. The round timer restarts once a quorum is present in the round. Only failed rounds
   with a live quorum double the timeout, and it is not doubled for an absent proposer.
   After an outage, a missing proposer therefore costs the base timeout, not the cap.
   A PROPOSAL also restarts the timer. All timeouts double from block to block until
   they are twice the time that the last block took; otherwise every round would fail
   on an overloaded machine or a slow network. That time counts from the PROPOSAL of the
   deciding round, even if this node has left that round. Blocks therefore return to
   round 0 under any constant one-way delay of up to a quarter of the cap. If only some
   validators are delayed and the others form a quorum, that quorum keeps its pace and
   may skip the turns of the delayed ones.
4. A round cannot get a quorum if too many validators are already in later rounds. The
   f+1 rule does not always help, because a single validator may be far ahead. Such a
   round times out early if it has no PROPOSAL. On the timeout, the node jumps a bounded
   number of rounds toward the validators that are ahead
   (`RoundManager._choose_round_after_timeout`). A Byzantine validator could abuse these
   jumps: it lures one validator ahead, and then joins the other validators' rounds
   without voting. So nobody jumps from round 0, and a node broadcasts the messages that
   made it jump. Also, after two failed proposer rotations, validators jump to the
   highest round of any live validator. With capped timeouts, they would otherwise never
   catch up. For the same reason, a round that cannot get a quorum lasts at most three
   quarters of the cap, even with a PROPOSAL.
5. A block is identified by its hash alone, which covers neither the round nor the
   seals, so a block that is proposed again keeps its hash and coinbase. The coinbase
   rule replaces the model's check of the proposer field in the block.
6. The safety log (`safety`) prevents conflicting signatures even across a crash, which
   the model does not consider. A ROUND_CHANGE carries the prepared certificate from
   before the crash. A COMMIT is sent only after the block body is durable.
7. A ROUND_CHANGE carries no block. The next proposer fetches the block by its digest,
   and leaves out a ROUND_CHANGE that would require a block that has not arrived.
8. A quorum of COMMITs from any round finalizes a block, not only one from the current
   round. A node fetches and commits a decided block even if it did not vote for it.
9. Round 0 begins when a transaction arrives or the empty block period ends. Its
   timeout is shorter if the proposer missed its recent turns.
10. Message storage is bounded (`round_state`). If a validator sends two conflicting
    messages, the first counts and both are kept as evidence.
11. The network need not be a full mesh. Each message is relayed once to the peers that
    have no link to its author (`round_state.RelayPeerSelector`), even by a node that
    has already left the message's round.
"""

from chandlery.node.consensus.engine import EngineStatus, QbftEngine
from chandlery.node.consensus.timers import EngineConfig

__all__ = ["EngineConfig", "EngineStatus", "QbftEngine"]
