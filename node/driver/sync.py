"""Runs block sync, and judges from the peers' claims whether this node is behind."""

import logging
from dataclasses import replace

from chandlery.node.chain.binding import BodyMismatch
from chandlery.node.chain.validators import max_faulty
from chandlery.node.driver.commits import BlockCommitter
from chandlery.node.driver.context import DriverContext
from chandlery.node.driver.forks import ForkDetector
from chandlery.node.gossip.block_sync import (
    ApplyBlock,
    BlockSync,
    BlockVerificationContext,
    CertifiedBlock,
    ReportFork,
    RequestBlocks,
    SyncEffect,
    SyncLimits,
)
from chandlery.node.gossip.messages import (
    Blocks,
    OldestBlock,
    Status,
)
from chandlery.node.primitives.types import Address

log = logging.getLogger(__name__)

INTERVALS_UNTIL_PEER_STATUS_EXPIRES = 5
"""Maximum age of a peer's status message, in status intervals. Older messages are
ignored when this node checks whether it has the network's newest block.
"""
MAX_HEAD_AGE_IN_BLOCK_PERIODS = 3
"""If this node's newest block is older than this number of empty block periods, the
network is assumed to have a newer block.
"""


class SyncRunner:
    """Runs the block sync state machine (`node.gossip.block_sync`): sends its block
    requests to peers and commits the downloaded blocks.
    """

    def __init__(
        self, context: DriverContext, commits: BlockCommitter, forks: ForkDetector
    ) -> None:
        self._forks = forks
        self._context = context
        self._committer = commits
        settings = context.settings
        self.state_machine = BlockSync(
            context.head.header,
            context.head.validators,
            BlockVerificationContext(
                context.signing_domain,
                context.ports.signature_verifier,
                context.header_rules,
                context.ports.fork_record.abandoned,
            ),
            SyncLimits(settings.sync_start_delay_ms, settings.sync_timeout_ms),
        )
        self._timer = context.create_timer(self._on_timer)
        self._last_height_report_by_peer: dict[Address, tuple[int, int]] = {}
        """For each connected peer, the block height in its last status message and the
        time at which that message arrived.
        """

    def is_at_network_head(self) -> bool:
        """Return whether this node has evidence that it holds the network's newest
        block.

        It is enough if a quorum of validators reports no newer block. Without such a
        quorum, three conditions must all hold:

        - This node's newest block has a recent timestamp.
        - At least one peer reports no newer block.
        - This node has received a block since it started, so its peers are not stale. A
          non-validator is exempt from this condition if a validator reports no newer
          block.
        """
        return not self._is_behind() and (
            self._is_in_sync_with_quorum()
            or (self._has_current_peer() and self._is_head_recent())
        )

    def is_head_confirmed(self) -> bool:
        """Return whether the peers confirm this node's newest block, however old it is.

        A validator needs a quorum for that. A follower may have only one peer, so it
        needs one validator. Other followers may be cut off together with it.
        """
        if self._is_behind():
            return False
        if self._context.is_validator:
            return self._is_in_sync_with_quorum()
        return self._is_head_confirmed_by_a_validator()

    def _is_behind(self) -> bool:
        return (
            self.is_syncing()
            or self.target_height() > self._max_height_considered_in_sync
        )

    def _has_current_peer(self) -> bool:
        context = self._context
        peers = self._in_sync_peers()
        has_validator = any(peer in context.head.validators for peer in peers)
        follows_validator = has_validator and not context.is_validator
        return bool(peers) and (context.has_committed_since_start or follows_validator)

    def target_height(self) -> int:
        """Return the highest plausible height of the network."""
        proven_height = self._context.head_height + int(
            self.state_machine.is_applying_block
        )
        return max([proven_height, *self._credible_peer_heights_above_head().values()])

    def is_syncing(self) -> bool:
        """Return whether this node downloads missing blocks, or cannot get them."""
        if self._is_next_block_unavailable():
            return self.needs_snapshot() or not self._is_head_confirmed_by_a_validator()
        return (
            self.state_machine.is_sync_in_progress
            and self.target_height() > self._context.head_height
        )

    def needs_snapshot(self) -> bool:
        """Return whether enough peers are ahead to believe them, and none of them has
        the next block.

        That takes more than f validators, or for a follower several peers that it has
        dialled and that no validator contradicts.
        """
        if not self._is_next_block_unavailable():
            return False
        context = self._context
        validators = context.head.validators
        ahead = self._credible_peer_heights_above_head()
        validator_count = sum(peer in validators for peer in ahead)
        if self._is_head_confirmed_by_a_validator():
            return validator_count > max(1, validators.max_faulty)
        dialled_count = sum(
            peer.address in ahead and not peer.inbound
            for peer in context.ports.network.peers()
        )
        return validator_count > validators.max_faulty or (
            dialled_count > 1 and not context.is_validator
        )

    def _is_head_confirmed_by_a_validator(self) -> bool:
        validators = self._context.head.validators
        return any(peer in validators for peer in self._in_sync_peers())

    def _is_next_block_unavailable(self) -> bool:
        """Return whether peers claim to be ahead, but none has the next block."""
        if (
            self.state_machine.is_applying_block
            or not self._credible_peer_heights_above_head()
        ):
            return False
        peers_ahead = [
            p
            for p, h in self._recent_peer_heights().items()
            if h > self._context.head_height
        ]
        return all(map(self.state_machine.peer_lacks_next_block, peers_ahead))

    def _credible_peer_heights_above_head(self) -> dict[Address, int]:
        """Return the heights above this node's that no better source contradicts.

        Blocks are requested from any peer that claims to have them. But the node's
        status ignores all claims if a quorum reports no newer block or if they are
        implausible, and those of inbound followers if a validator or a dialled peer
        reports a height.
        """
        context = self._context
        heights = self._recent_peer_heights()
        preferred = {
            peer.address: heights[peer.address]
            for peer in context.ports.network.peers()
            if peer.address in heights
            and (peer.address in context.head.validators or not peer.inbound)
        }
        if self._are_peer_heights_implausible(preferred):
            return {}
        if not self.state_machine.is_applying_block:
            if self._is_in_sync_with_quorum():
                return {}
            heights = preferred or heights
        return {
            peer: height
            for peer, height in heights.items()
            if height > context.head_height
        }

    def _are_peer_heights_implausible(self, heights: dict[Address, int]) -> bool:
        """Return whether this node receives current blocks, and all peers that claim to
        be far ahead may be Byzantine.

        That also takes a peer that reports no newer block. Only a validator's report
        counts against another validator's.
        """
        validators = self._context.head.validators
        in_sync = [
            peer
            for peer, height in heights.items()
            if height <= self._max_height_considered_in_sync
        ]
        ahead_count = sum(
            peer in validators and peer not in in_sync for peer in heights
        )
        is_contradicted = any(peer in validators or not ahead_count for peer in in_sync)
        gets_blocks = self._context.has_committed_since_start and self._is_head_recent()
        return (
            gets_blocks
            and is_contradicted
            and ahead_count <= max_faulty(len(validators))
        )

    def _is_in_sync_with_quorum(self) -> bool:
        """Return whether a quorum of validators reports no newer block."""
        context = self._context
        validators = self._context.head.validators
        peer_count = sum(peer in validators for peer in self._in_sync_peers())
        # A sole validator that has lost its data may not know of later validators.
        is_confirmed = peer_count > 0 or context.ports.safety_log.load().can_sign
        return (
            peer_count + int(context.is_validator and is_confirmed) >= validators.quorum
        )

    def _in_sync_peers(self) -> list[Address]:
        return [
            p
            for p, height in self._recent_peer_heights().items()
            if height <= self._max_height_considered_in_sync
        ]

    @property
    def _max_height_considered_in_sync(self) -> int:
        # Allow peers to be one block ahead while the chain is growing, because some
        # peer always commits each block a moment before this node does.
        return self._context.head_height + int(self._context.has_committed_since_start)

    def _recent_peer_heights(self) -> dict[Address, int]:
        """Return the heights that the connected peers have reported recently."""
        max_age_ms = (
            INTERVALS_UNTIL_PEER_STATUS_EXPIRES
            * self._context.settings.status_interval_ms
        )
        since_ms = self._context.now_ms - max_age_ms
        return {
            p: height
            for p, (height, at_ms) in self._last_height_report_by_peer.items()
            if at_ms >= since_ms
        }

    def _is_head_recent(self) -> bool:
        """Return whether this node's newest block is recent.

        The block's timestamp is used rather than its arrival time, because block sync
        may have just delivered an old block.
        """
        context = self._context
        consensus = self._context.consensus_config
        age_s = context.ports.clock.wall_s() - context.head.header.timestamp
        periods_s = (
            MAX_HEAD_AGE_IN_BLOCK_PERIODS * consensus.empty_block_period_ms / 1000
        )
        return age_s <= periods_s + consensus.max_clock_drift_s

    def resume_sync_from_head(self) -> None:
        """Continue block sync from the current chain head, using the validation rules
        that apply to the next block.
        """
        head = self._context.head
        now_ms = self._context.now_ms
        if self.state_machine.verification_context.header_rules is not (
            rules := self._context.header_rules
        ):
            self.state_machine.verification_context = replace(
                self.state_machine.verification_context, header_rules=rules
            )
        self.state_machine.limits = self._current_sync_timeouts()
        self._perform_effects(
            self.state_machine.on_head(head.header, head.validators, now_ms)
        )

    def _current_sync_timeouts(self) -> SyncLimits:
        """Return the timeouts for block sync.

        A node that receives the validators' votes normally commits each block by
        itself, a moment after its peers. It therefore waits for a grace period before
        requesting a block. Any other node requests new blocks immediately.
        """
        settings = self._context.settings
        receives_votes = (
            self._context.is_validator or self._is_linked_to_all_validators()
        )
        grace_ms = settings.sync_start_delay_ms if receives_votes else 0
        return SyncLimits(grace_ms, settings.sync_timeout_ms)

    def _is_linked_to_all_validators(self) -> bool:
        """Return whether this non-validator is connected to every validator.

        Only then does it receive every PROPOSAL, because the validators take turns to
        propose.
        """
        validators = self._context.head.validators
        peers = self._context.ports.network.peers()
        return sum(p.address in validators for p in peers) == len(validators)

    def on_peer_status(self, peer: Address, status: Status) -> None:
        """Handle the height that a peer reports."""
        now_ms = self._context.now_ms
        self._last_height_report_by_peer[peer] = status.height, now_ms
        if self.state_machine.should_process_peer_status(peer, status.height):
            self._perform_effects(
                self.state_machine.on_status(peer, status.height, now_ms)
            )

    def on_oldest_block_announced(self, peer: Address, oldest: OldestBlock) -> None:
        """Handle a peer's announcement of its oldest block."""
        self._perform_effects(
            self.state_machine.on_oldest_block(
                peer, oldest.height, self._context.now_ms
            )
        )

    def on_blocks(self, peer: Address, answer: Blocks) -> None:
        """Handle a peer's response to a block request."""
        self._forks.requests.on_response(peer, answer)
        self._perform_effects(
            self.state_machine.on_blocks(peer, answer, self._context.now_ms)
        )

    def on_disconnected(self, peer: Address) -> None:
        """Forget a disconnected peer, and send its unanswered block request to another
        peer.
        """
        self._last_height_report_by_peer.pop(peer, None)
        self._perform_effects(
            self.state_machine.on_disconnected(peer, self._context.now_ms)
        )

    def _on_timer(self) -> None:
        self._perform_effects(self.state_machine.on_tick(self._context.now_ms))

    def _perform_effects(self, effects: list[SyncEffect]) -> None:
        network = self._context.ports.network
        for effect in effects:
            if isinstance(effect, RequestBlocks):
                network.send(effect.peer, effect.request)
            elif isinstance(effect, ApplyBlock):
                self._context.tasks.spawn(self._apply_block(effect.certified_block))
            elif isinstance(effect, ReportFork):
                self._forks.on_next_block(effect.block)
            else:
                log.warning("peer 0x%s: %s", effect.peer.hex(), effect.reason)
                network.report(effect.peer, effect.reason)
                # The certificate may be that of a branch with other validators.
                self._forks.search(effect.peer, self._context.head_height)
        self._timer.set(self.state_machine.next_tick_at_ms())

    async def _apply_block(self, certified: CertifiedBlock) -> None:
        try:
            await self._committer.commit_synced_block(certified)
        except BodyMismatch as error:
            # If the head has moved meanwhile, the machine is applying another block,
            # which may be from an honest peer.
            if certified.block.header.number == self._context.head_height + 1:
                now_ms = self._context.now_ms
                self._perform_effects(
                    self.state_machine.on_apply_block_failed(str(error), now_ms)
                )
