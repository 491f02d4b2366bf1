"""The types of consensus messages, and their wire format.

After `decode_message`, a message is typed, its fields are within their limits, and
`Signed.author` has been recovered from the signature. The engine decides whether the
author is a validator and whether a justification holds, since both depend on height.

A signature covers keccak(rlp([domain, chain id, genesis hash, code, payload])); see
`node.chain.validators.SigningDomain`. Each payload is a canonical RLP list:

    PROPOSAL      [height, round, digest]
    PREPARE       [height, round, digest]
    COMMIT        [height, round, digest]        its signature is the commit seal
    ROUND_CHANGE  [height, round, []] or [height, round, [prepared round, digest]]

A PROPOSAL also carries the block's header, its transaction hashes and a justification.
A ROUND_CHANGE also carries the PREPAREs of its prepared round.
"""

from dataclasses import dataclass
from typing import ClassVar, TypeAlias

from chandlery.node.chain.block import Header
from chandlery.node.chain.validators import MessageCode
from chandlery.node.primitives.types import Address, Hash32, Signature


@dataclass(frozen=True, slots=True)
class Proposal:
    """The payload with which a round's proposer proposes the block `digest`."""

    height: int
    round: int
    digest: Hash32
    code: ClassVar[MessageCode] = MessageCode.PROPOSAL


@dataclass(frozen=True, slots=True)
class Prepare:
    """A PREPARE vote. It states that the block `digest` is the first valid proposal
    that the sender saw in this round.
    """

    height: int
    round: int
    digest: Hash32
    code: ClassVar[MessageCode] = MessageCode.PREPARE


@dataclass(frozen=True, slots=True)
class Commit:
    """A vote stating that a quorum prepared the block and the sender has stored it."""

    height: int
    round: int
    digest: Hash32
    code: ClassVar[MessageCode] = MessageCode.COMMIT


@dataclass(frozen=True, slots=True)
class RoundChange:
    """The payload by which a validator announces that it has moved to `round`. It names
    the block that the validator last prepared, if any.
    """

    height: int
    round: int
    prepared_round: int | None = None
    prepared_digest: Hash32 | None = None
    code: ClassVar[MessageCode] = MessageCode.ROUND_CHANGE


ConsensusPayload: TypeAlias = Proposal | Prepare | Commit | RoundChange


@dataclass(frozen=True, slots=True)
class Signed[PayloadT: (Proposal, Prepare, Commit, RoundChange)]:
    """A message payload with its signature and the address of its signer."""

    payload: PayloadT
    author: Address
    signature: Signature


AnySigned: TypeAlias = (
    Signed[Proposal] | Signed[Prepare] | Signed[Commit] | Signed[RoundChange]
)


@dataclass(frozen=True, slots=True)
class BlockReference:
    """A block without its body: the header and the ordered transaction hashes."""

    header: Header
    transaction_hashes: tuple[Hash32, ...]

    @property
    def digest(self) -> Hash32:
        """The block hash."""
        return self.header.digest


@dataclass(frozen=True, slots=True)
class ProposalMessage:
    """A signed PROPOSAL with its block. After round 0, it also includes the
    ROUND_CHANGEs and PREPAREs that justify proposing that block.
    """

    signed: Signed[Proposal]
    block: BlockReference
    round_changes: tuple[Signed[RoundChange], ...] = ()
    prepares: tuple[Signed[Prepare], ...] = ()


@dataclass(frozen=True, slots=True)
class PrepareMessage:
    """A signed PREPARE."""

    signed: Signed[Prepare]


@dataclass(frozen=True, slots=True)
class CommitMessage:
    """A signed COMMIT."""

    signed: Signed[Commit]


@dataclass(frozen=True, slots=True)
class RoundChangeMessage:
    """A ROUND_CHANGE with the quorum of PREPAREs that proves its prepared block."""

    signed: Signed[RoundChange]
    prepares: tuple[Signed[Prepare], ...] = ()


Message: TypeAlias = (
    ProposalMessage | PrepareMessage | CommitMessage | RoundChangeMessage
)


@dataclass(frozen=True, slots=True)
class ProposalDraft:
    """A PROPOSAL before it is signed."""

    payload: Proposal
    block: BlockReference
    round_changes: tuple[Signed[RoundChange], ...] = ()
    prepares: tuple[Signed[Prepare], ...] = ()


@dataclass(frozen=True, slots=True)
class PrepareDraft:
    """A PREPARE before it is signed."""

    payload: Prepare


@dataclass(frozen=True, slots=True)
class CommitDraft:
    """A COMMIT before it is signed."""

    payload: Commit


@dataclass(frozen=True, slots=True)
class RoundChangeDraft:
    """A ROUND_CHANGE before it is signed."""

    payload: RoundChange
    prepares: tuple[Signed[Prepare], ...] = ()


MessageDraft: TypeAlias = ProposalDraft | PrepareDraft | CommitDraft | RoundChangeDraft


@dataclass(frozen=True, slots=True)
class PreparedCertificate:
    """A quorum of PREPAREs for the same height, round and block digest."""

    height: int
    round: int
    digest: Hash32
    prepares: tuple[Signed[Prepare], ...]


@dataclass(frozen=True, slots=True)
class Evidence:
    """Proof of equivocation: two different payloads of the same type that one author
    signed for the same height and round.

    It can be verified offline, because both signatures recover to the author.
    """

    first: AnySigned
    second: AnySigned
