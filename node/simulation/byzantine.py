"""Byzantine validators: real nodes whose outgoing messages are tampered with.

Each runs the same code as an honest node and has its own key. It therefore takes part
in consensus, and its false messages carry valid signatures. It never has another
validator's key.
"""

from collections import deque
from dataclasses import dataclass, field, replace
from random import Random

from chandlery.node.chain.block import Block, Header, HeaderRules
from chandlery.node.chain.validators import CommitCertificate, SigningDomain
from chandlery.node.consensus.codec import sign_draft_message
from chandlery.node.consensus.messages import (
    BlockReference,
    Commit,
    CommitDraft,
    Message,
    MessageDraft,
    Prepare,
    PrepareDraft,
    Proposal,
    ProposalDraft,
    ProposalMessage,
    RoundChange,
    RoundChangeDraft,
    RoundChangeMessage,
    Signed,
)
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.ports import WireMessage
from chandlery.node.execution.executor import BlockEnv, BuildLimits, UnknownState
from chandlery.node.gossip.messages import (
    BlockByDigest,
    Blocks,
    Status,
    TransactionBatch,
    Transactions,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32, Signature
from chandlery.node.simulation.history import CONSENSUS_MESSAGE_TYPES
from chandlery.node.simulation.machine.keys import SimulatedSigner
from chandlery.node.simulation.machine.ledger import LedgerExecutor
from chandlery.node.simulation.plan import Misbehaviour, quorum_size

MIN_FAR_FUTURE_ROUND = 1 << 40
NON_VALIDATOR_HOST_NAMES = "PQRSTUV"
"""Names of the signers of invalid signatures, in networks of up to 15 validators."""
MAX_REMEMBERED_MESSAGES = 64


@dataclass(slots=True)
class ByzantineNode:
    """Tampers with the messages that one simulated node sends.

    `misbehaviours` lists its misbehaviours. `driver` is the running node, and `ledger`
    is that node's transaction executor.
    """

    misbehaviours: tuple[Misbehaviour, ...]
    random: Random
    signing_domain: SigningDomain
    signer: SimulatedSigner
    header_rules: HeaderRules
    driver: Driver
    ledger: LedgerExecutor
    _seen_messages: deque[Message] = field(
        default_factory=lambda: deque(maxlen=MAX_REMEMBERED_MESSAGES)
    )
    _proposed_blocks: dict[tuple[int, Hash32], BlockReference] = field(
        default_factory=dict
    )
    _conflicting_proposals: dict[tuple[int, int], Message] = field(default_factory=dict)

    @property
    def head(self) -> Header:
        """The header of the node's latest final block."""
        return self.driver.head.header

    def incoming(self, _: Address, message: WireMessage) -> None:
        """Remember received consensus messages, for later replay or misuse."""
        if isinstance(message, CONSENSUS_MESSAGE_TYPES):
            self._seen_messages.append(message)
            self._record_proposed_block(message)

    def outgoing(self, peer: Address, message: WireMessage) -> list[WireMessage]:
        """Return the messages to send to `peer` in place of `message`."""
        if Misbehaviour.SILENT in self.misbehaviours and self.random.random() < 0.9:
            return []
        if isinstance(message, CONSENSUS_MESSAGE_TYPES):
            self._record_proposed_block(message)
            return [
                *self._tamper_with_consensus_message(peer, message),
                *self._extra_malicious_messages(message),
            ]
        if Misbehaviour.WITHHOLD_BLOCK_BODIES in self.misbehaviours and isinstance(
            message, TransactionBatch | Transactions | BlockByDigest
        ):
            return []
        if Misbehaviour.FORGED_SYNC_BLOCKS in self.misbehaviours:
            if isinstance(message, Status) and self.random.random() < 0.3:
                return [replace(message, height=message.height + 2)]
            if isinstance(message, Blocks):
                return [
                    Blocks(
                        message.request_id, self._corrupt_sync_response(message.blocks)
                    )
                ]
            if isinstance(message, BlockByDigest) and message.block:
                return [
                    BlockByDigest(
                        message.request_id, self._corrupt_block(message.block)
                    )
                ]
        return [message]

    # --- consensus ---

    def _tamper_with_consensus_message(
        self, peer: Address, message: Message
    ) -> list[WireMessage]:
        if (
            isinstance(message, RoundChangeMessage)
            and Misbehaviour.UNJUSTIFIED_PROPOSAL in self.misbehaviours
        ):
            return [self._maybe_falsify_round_change(message)]
        if not isinstance(message, ProposalMessage):
            return [message]
        if message.signed.author != self.signer.address:
            return [message]
        if Misbehaviour.EQUIVOCATE in self.misbehaviours and peer[0] % 2:
            return [self._equivocating_proposal(message)]
        proposal: Message = message
        for behaviour in self.misbehaviours:
            proposal = self._tampered_proposal(behaviour, message, proposal)
        return [proposal]

    def _tampered_proposal(
        self, behaviour: Misbehaviour, message: ProposalMessage, current: Message
    ) -> Message:
        header = message.block.header
        reference = message.block
        match behaviour:
            case Misbehaviour.BAD_STATE_ROOT:
                forged_header = replace(header, state_root=keccak256(header.state_root))
            case Misbehaviour.BAD_GAS:
                forged_header = replace(header, gas_used=header.gas_used + 1)
            case Misbehaviour.BAD_VALIDATOR_SET_HASH:
                forged_header = replace(header, extra_data=keccak256(header.extra_data))
            case Misbehaviour.FUTURE_TIMESTAMP:
                drift_s = self.header_rules.max_clock_drift_s
                forged_header = replace(
                    header, timestamp=header.timestamp + 100 + drift_s
                )
            case Misbehaviour.BAD_PROPOSER:
                forged_header = replace(header, coinbase=Address(b"\xa0" * 20))
            case Misbehaviour.BAD_BODY:
                hashes = (*reference.transaction_hashes[:-1], keccak256(b"nothing"))
                return self._proposal_with_block(
                    message, BlockReference(header, hashes)
                )
            case Misbehaviour.UNJUSTIFIED_PROPOSAL:
                return self._unjustified_proposal(message)
            case _:
                return current
        return self._proposal_with_block(
            message, BlockReference(forged_header, reference.transaction_hashes)
        )

    def _proposal_with_block(
        self, message: ProposalMessage, block: BlockReference
    ) -> Message:
        payload = replace(message.signed.payload, digest=block.digest)
        draft = ProposalDraft(payload, block, message.round_changes, message.prepares)
        return self._sign_message(draft)

    def _equivocating_proposal(self, message: ProposalMessage) -> Message:
        """Return a second valid proposal for the same round, with another block."""
        payload = message.signed.payload
        key = (payload.height, payload.round)
        if key not in self._conflicting_proposals:
            block = self._conflicting_block(message.block.header)
            conflicting = (
                self._proposal_with_block(message, block) if block else message
            )
            self._conflicting_proposals = {key: conflicting}
            self._record_proposed_block(conflicting)
        return self._conflicting_proposals[key]

    def _conflicting_block(self, header: Header) -> BlockReference | None:
        if header.parent_hash != self.head.digest:
            return None
        block = self._build_empty_block(self.signer.address, header.timestamp + 1)
        return BlockReference(block.header, ()) if block else None

    def _unjustified_proposal(self, message: ProposalMessage) -> Message:
        """Return a proposal whose justification has a randomly chosen flaw.

        The justification is the ROUND_CHANGE and PREPARE messages attached to a
        proposal. The possible flaws are:

        - It has too few messages, or duplicate messages.
        - A message is from a non-validator or from the wrong round.
        - The block was never prepared, or not in the highest prepared round.
        - The block is new, although a prepared block should be proposed again.
        """
        payload = message.signed.payload
        changes = message.round_changes
        block = message.block
        prepares = message.prepares
        variant = self.random.choice(
            (0, 1, 2, 3, 4, 5, 6, 7, 4, 7) if prepares else (0, 1, 3, 4, 5, 6)
        )
        if variant == 0:
            changes = changes[:-1]
        elif variant == 1:
            changes = (*changes[:-1], *changes[:1])
        elif variant == 2:
            prepares = prepares[:-1]
        elif variant == 3:
            changes = self._substitute_vote_from_wrong_round(changes)
        elif variant == 6:
            changes = self._substitute_vote_by_non_validator(changes, payload)
        elif variant == 7:
            block, changes, prepares = self._forge_stale_justification(message)
        else:
            block = self._conflicting_block(block.header) or block
            prepares = ()
            if variant == 5 and payload.round > 0:
                changes = self._substitute_false_round_change(
                    changes, payload, block.digest
                )
                prepares = self._sign_previous_round_prepare(payload, block.digest)
        if payload.round == 0 and self.random.random() < 0.7:
            payload = replace(payload, round=len(self.misbehaviours))
        payload = replace(payload, digest=block.digest)
        return self._sign_message(ProposalDraft(payload, block, changes, prepares))

    def _maybe_falsify_round_change(self, message: RoundChangeMessage) -> Message:
        """With 50 % probability, replace a ROUND_CHANGE message with a false one.

        The false message claims that a block was prepared, but has no PREPARE messages
        as proof.
        """
        change = message.signed.payload
        known_digests = [
            digest
            for height, digest in self._proposed_blocks
            if height == change.height
        ]
        if not known_digests or self.random.random() < 0.5:
            return message
        claim = RoundChange(
            change.height,
            change.round,
            change.round - 1,
            self.random.choice(known_digests),
        )
        return self._sign_message(RoundChangeDraft(claim))

    def _non_validator_signers(self) -> list[SimulatedSigner]:
        """Return signers that are not in the validator set."""
        signers = [SimulatedSigner(name) for name in NON_VALIDATOR_HOST_NAMES]
        if any(signer.address in self.driver.head.validators for signer in signers):
            # No host has a lowercase name.
            return [SimulatedSigner(name) for name in NON_VALIDATOR_HOST_NAMES.lower()]
        return signers

    def _substitute_vote_by_non_validator(
        self, changes: tuple[Signed[RoundChange], ...], payload: Proposal
    ) -> tuple[Signed[RoundChange], ...]:
        """Replace the last ROUND_CHANGE with one signed by a non-validator."""
        draft = RoundChangeDraft(RoundChange(payload.height, payload.round))
        outsider_vote = sign_draft_message(
            draft, self.signing_domain, self._non_validator_signers()[0]
        ).signed
        return (*changes[: max(0, len(changes) - 1)], outsider_vote)  # type: ignore[arg-type]

    def _forge_stale_justification(
        self, message: ProposalMessage
    ) -> tuple[
        BlockReference, tuple[Signed[RoundChange], ...], tuple[Signed[Prepare], ...]
    ]:
        """Return the parts of an invalid proposal: (block, ROUND_CHANGEs, PREPAREs).

        A valid proposal must use the block from the highest prepared round. This
        proposal uses a block from an earlier round.
        """
        payload = message.signed.payload
        changes = message.round_changes
        prepared_rounds = [s.payload.prepared_round or 0 for s in changes]
        for seen_message in self._seen_messages:
            if (
                not isinstance(seen_message, RoundChangeMessage)
                or not seen_message.prepares
            ):
                continue
            prepared = seen_message.prepares[0].payload
            block = self._proposed_blocks.get((payload.height, prepared.digest))
            if block is None or prepared.round >= max(prepared_rounds, default=0):
                continue
            own_change = RoundChange(
                payload.height, payload.round, prepared.round, prepared.digest
            )
            signed = self._sign_message(RoundChangeDraft(own_change)).signed
            highest = max(changes, key=lambda s: s.payload.prepared_round or 0)
            others = [s for s in changes if s.author != signed.author]
            others.sort(key=lambda s: s.author != highest.author)
            other_changes = others[: max(0, len(changes) - 1)]
            return block, (*other_changes, signed), seen_message.prepares  # type: ignore[arg-type]
        return message.block, changes, message.prepares[:-1]

    def _substitute_vote_from_wrong_round(
        self, changes: tuple[Signed[RoundChange], ...]
    ) -> tuple[Signed[RoundChange], ...]:
        """Replace one ROUND_CHANGE with one from a different round."""
        candidates = [
            signed
            for signed in (message.signed for message in self._seen_messages)
            if isinstance(signed.payload, RoundChange)
            and changes
            and signed.payload.height == changes[0].payload.height
            and signed.payload.round != changes[0].payload.round
        ]
        if not candidates:
            return changes[1:]
        other = self.random.choice(candidates)
        rest = [signed for signed in changes if signed.author != other.author]
        return (*rest[: len(changes) - 1], other)

    def _substitute_false_round_change(
        self,
        changes: tuple[Signed[RoundChange], ...],
        payload: Proposal,
        digest: Hash32,
    ) -> tuple[Signed[RoundChange], ...]:
        """Return the ROUND_CHANGE messages `changes`, with one replaced by a false
        message.

        The false message is signed by this node. It claims that the block `digest` was
        prepared.
        """
        claim = RoundChange(payload.height, payload.round, payload.round - 1, digest)
        own_change = self._sign_message(RoundChangeDraft(claim)).signed
        others = [signed for signed in changes if signed.author != own_change.author]
        return (*others[: max(0, len(changes) - 1)], own_change)  # type: ignore[arg-type]

    def _sign_previous_round_prepare(
        self, payload: Proposal, digest: Hash32
    ) -> tuple[Signed[Prepare], ...]:
        prepare = Prepare(payload.height, payload.round - 1, digest)
        return (self._sign_message(PrepareDraft(prepare)).signed,)  # type: ignore[return-value]

    def _extra_malicious_messages(self, message: Message) -> list[WireMessage]:
        """Return the malicious messages to send in addition to `message`."""
        extras = list[WireMessage]()
        payload = message.signed.payload
        height = payload.height
        round_ = payload.round
        if Misbehaviour.DOUBLE_SIGN in self.misbehaviours:
            for block_height, digest in list(self._proposed_blocks):
                if block_height == height and not isinstance(payload, RoundChange):
                    extras += self._sign_prepare_and_commit(
                        Proposal(height, round_, digest)
                    )
        if (
            Misbehaviour.EQUIVOCATE in self.misbehaviours
            and (height, round_) in self._conflicting_proposals
        ):
            extras += self._sign_prepare_and_commit(
                self._conflicting_proposals[height, round_].signed.payload
            )
        if (
            Misbehaviour.FAR_FUTURE_ROUND in self.misbehaviours
            and self.random.random() < 0.2
        ):
            far_round = MIN_FAR_FUTURE_ROUND + self.random.randrange(1_000)
            extras.append(
                self._sign_message(RoundChangeDraft(RoundChange(height, far_round)))
            )
        if (
            Misbehaviour.REPLAY in self.misbehaviours
            and self._seen_messages
            and self.random.random() < 0.5
        ):
            extras.append(self.random.choice(self._seen_messages))
        if (
            Misbehaviour.WRONG_CHAIN_SIGNATURE in self.misbehaviours
            and self.random.random() < 0.2
        ):
            other_domain = SigningDomain(
                self.signing_domain.chain_id + 1, self.signing_domain.genesis_hash
            )
            draft = CommitDraft(Commit(height, round_, keccak256(b"elsewhere")))
            extras.append(sign_draft_message(draft, other_domain, self.signer))
        return extras

    def _sign_prepare_and_commit(self, proposal: object) -> list[WireMessage]:
        """Sign a PREPARE and a COMMIT for a proposal, regardless of earlier votes."""
        if not isinstance(proposal, Proposal):
            return []
        vote_key = (proposal.height, proposal.round, proposal.digest)
        drafts = PrepareDraft(Prepare(*vote_key)), CommitDraft(Commit(*vote_key))
        return [self._sign_message(draft) for draft in drafts]

    def _record_proposed_block(self, message: Message) -> None:
        payload = message.signed.payload
        if isinstance(message, ProposalMessage):
            self._proposed_blocks[payload.height, message.block.digest] = message.block
            while len(self._proposed_blocks) > MAX_REMEMBERED_MESSAGES:
                del self._proposed_blocks[next(iter(self._proposed_blocks))]

    def _corrupt_sync_response(
        self, blocks: tuple[tuple[bytes, bytes], ...]
    ) -> tuple[tuple[bytes, bytes], ...]:
        """Corrupt the (block, certificate) pairs that are sent to a syncing peer.

        At random, remove commit signatures, alter the bodies or headers, or append a
        forged block.
        """
        variant = self.random.randrange(5)
        if blocks and variant == 0:
            return tuple((self._corrupt_block(block), seals) for block, seals in blocks)
        if blocks and variant < 3:
            return tuple(
                (block, self._certificate_without_quorum(seals))
                for block, seals in blocks
            )
        if blocks and variant == 3:
            return tuple(
                (self._corrupt_block(block, 1), seals) for block, seals in blocks
            )
        forged = self._forge_next_block(blocks)
        return (*blocks, forged) if forged else blocks

    def _certificate_without_quorum(self, raw: bytes) -> bytes:
        """Return a commit certificate with too few valid signatures for a quorum.

        Sometimes a duplicate signature or a non-validator's signature is added.
        """
        genuine = CommitCertificate.decode(raw)
        partial_seals = genuine.seals[
            : max(1, quorum_size(len(self.driver.head.validators)) - 1)
        ]
        outsider_seal = self._sign_commit_seal(
            self._non_validator_signers()[0], genuine.height, genuine.digest
        )
        extra_seals = self.random.choice(((), (), partial_seals[:1], (outsider_seal,)))
        return replace(genuine, seals=(*partial_seals, *extra_seals)).encode()

    def _corrupt_block(self, raw: bytes, offset_s: int = 0) -> bytes:
        """Return a corrupted copy of the encoded block `raw`.

        If `offset_s` is not 0, it is added to the timestamp. Otherwise the last
        transaction is removed. If there is no transaction to remove, a different block
        is returned.
        """
        block = Block.decode(raw)
        if offset_s:
            header = replace(block.header, timestamp=block.header.timestamp + offset_s)
            return Block(header, block.transactions).encode()
        if block.transactions:
            return Block(block.header, block.transactions[:-1]).encode()
        other = self._build_empty_block(self.signer.address, self.head.timestamp + 1)
        return other.encode() if other else raw

    def _forge_next_block(
        self, blocks: tuple[tuple[bytes, bytes], ...]
    ) -> tuple[bytes, bytes] | None:
        """Return a forged next block with a false certificate."""
        block = self._build_empty_block(self.signer.address, self.head.timestamp)
        if block is None:
            return None
        return block.encode(), self._invalid_certificate(block, blocks).encode()

    def _invalid_certificate(
        self, block: Block, blocks: tuple[tuple[bytes, bytes], ...]
    ) -> CommitCertificate:
        """Return an invalid commit certificate for `block`.

        Its signatures are too few, duplicated, from non-validators or for another
        block.
        """
        number = block.header.number
        digest = block.digest
        variant = self.random.randrange(5)
        own_seal = self._sign_commit_seal(self.signer, number, digest)
        seals: tuple[Signature, ...] = (own_seal,)
        if variant == 1:
            seals = (own_seal,) * len(self.driver.head.validators)
        elif variant == 2:
            others = [
                self._sign_commit_seal(signer, number, digest)
                for signer in self._non_validator_signers()
            ]
            seals = (own_seal, *others)[: len(self.driver.head.validators)]
        elif variant > 2:
            genuine = [CommitCertificate.decode(raw) for _, raw in blocks]
            if not genuine:
                return CommitCertificate(number, 0, digest, (own_seal,))
            retargeted = replace(genuine[-1], height=number, digest=digest)
            return genuine[-1] if variant == 3 else retargeted
        return CommitCertificate(number, 0, digest, seals)

    def _sign_commit_seal(
        self, signer: SimulatedSigner, number: int, digest: Hash32
    ) -> Signature:
        draft = CommitDraft(Commit(number, 0, digest))
        return sign_draft_message(draft, self.signing_domain, signer).signed.signature

    def _build_empty_block(self, coinbase: Address, timestamp: int) -> Block | None:
        """Build an empty block on the chain head; return None if that fails."""
        env = BlockEnv.for_next_block(
            self.head, self.driver.header_rules, timestamp=timestamp, coinbase=coinbase
        )
        try:
            built = self.ledger.build(self.head, env, (), BuildLimits(0, 0, 1))
        except UnknownState:
            return None
        self.ledger.discard(built.execution_result.digest)
        return Block.decode(built.block)

    def _sign_message(self, draft: MessageDraft) -> Message:
        return sign_draft_message(draft, self.signing_domain, self.signer)
